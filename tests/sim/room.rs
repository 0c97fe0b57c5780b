//! Checks that no pending task could be scheduled. Recomputes free capacity from the tasks, independently of
//! the scheduler. Covers only tasks that need no more than resource reservations and constraints.

use shoal_core::state::State;
use shoal_proto::constraint::parse;
use shoal_proto::node::{Availability, Node, NodeState};
use shoal_proto::reason::Reason;
use shoal_proto::service::{SlotKey, TaskTemplate};
use shoal_proto::task::Task;

use crate::world::World;

impl World {
    /// Checks invariant 23: in a settled cluster, no task is pending while a node can run it.
    pub(crate) fn check_waiting(&self) {
        let state = self.front();
        for task in state.tasks().filter(|task| waits(task)) {
            let template = state
                .template_of(task)
                .filter(|template| asks_for_amounts_alone(template));
            let has_room = |node: &Node| template.is_some_and(|template| fits(state, node, task, template));
            if let Some(node) = state.nodes().find(|node| has_room(node)) {
                let (task, node) = (task.id, node.name());
                self.fail(&format!(
                    "task {task} waits, and {node} has room for it\n{}",
                    self.picture()
                ));
            }
        }
    }
}

fn waits(task: &Task) -> bool {
    let plan = &task.plan;
    let for_a_node = matches!(plan.pending.as_deref(), Some(Reason::NoSuitableNode(_)));
    plan.node.is_none() && plan.desired.wants_to_run() && for_a_node && !task.status.state.is_terminal()
}

fn asks_for_amounts_alone(template: &TaskTemplate) -> bool {
    let placement = &template.placement;
    template.container.mounts.is_empty()
        && template.host_ports.is_empty()
        && template.generic.is_empty()
        && placement.platforms.is_empty()
        && placement.max_replicas_per_node == 0
        && placement.max_skew == 0
}

fn fits(state: &State, node: &Node, task: &Task, template: &TaskTemplate) -> bool {
    let holds = |text: &String| parse(text).is_ok_and(|constraint| constraint.holds(node));
    let may = match task.plan.slot {
        SlotKey::Node(only) => only == node.id,
        SlotKey::Number(_) => true,
    };
    let takes_tasks = node.status.state == NodeState::Ready
        && node.plan.availability == Availability::Active
        && node.plan.removing_since.is_none();
    let has = node.status.description.as_ref().map(|known| known.resources);
    let open = state
        .tasks_on_node(node.id)
        .filter(|task| !task.status.state.is_terminal());
    let reserved = open.filter_map(|task| state.template_of(task));
    let taken: u64 = reserved.map(|of| of.resources.reservations.memory_bytes).sum();
    // The simulation reserves only memory.
    let needed = node.plan.reserved.memory_bytes + taken + template.resources.reservations.memory_bytes;
    may && takes_tasks
        && template.placement.constraints.iter().all(holds)
        && has.is_some_and(|has| needed <= has.memory_bytes)
}
