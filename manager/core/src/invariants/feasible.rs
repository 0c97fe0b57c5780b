//! Invariant 23: a task is pending for lack of a node only if no node can take it, according to a naive
//! feasibility check.
//!
//! The check skips the cases that it cannot decide: tasks that use volumes or a log driver, and services with
//! `max_skew`.

use std::sync::Arc;

use shoal_proto::constraint::parse;
use shoal_proto::generic::{Portion, Quantity, Wish};
use shoal_proto::id::NodeId;
use shoal_proto::node::Node;
use shoal_proto::reason::Reason;
use shoal_proto::service::{HostPort, SlotKey, TaskTemplate};
use shoal_proto::task::Task;

use super::capacity::{AMOUNTS, Amount, limit, open_tasks, promised};
use super::placement::{runs, takes_tasks};
use crate::state::State;

pub(super) fn nowhere_to_go(state: &State, found: &mut Vec<String>) {
    let waits = |task: &&Arc<Task>| {
        let open = task.plan.desired.wants_to_run() && !task.status.state.is_terminal();
        open && task.plan.node.is_none()
            && matches!(task.plan.pending.as_deref(), Some(Reason::NoSuitableNode(_)))
    };
    for task in state.tasks().filter(waits) {
        if let Some(node) = state.nodes().find(|node| could_take(state, task, node)) {
            found.push(format!(
                "task {} waits for a place although node {} could take it",
                task.id, node.id
            ));
        }
    }
}

/// Returns whether `task` can certainly be placed on `node`.
pub(super) fn could_take(state: &State, task: &Task, node: &Node) -> bool {
    let may_be_there = match task.plan.slot {
        SlotKey::Node(its) => its == node.id,
        SlotKey::Number(_) => true,
    };
    state.template_of(task).is_some_and(|template| {
        let bounded = template.placement.max_skew > 0;
        may_be_there && !bounded && is_open(template, node) && has_room(state, task, template, node)
    })
}

/// Returns whether `node` is certainly eligible for `template`, ignoring the tasks that are already on it.
pub(super) fn is_open(template: &TaskTemplate, node: &Node) -> bool {
    let mut mounts = template.container.mounts.iter();
    let asks_for_drivers = template.log_driver.is_some() || mounts.any(|mount| mount.volume().is_some());
    let (constraints, platforms) = (&template.placement.constraints, &template.placement.platforms);
    let holds = |text: &String| parse(text).is_ok_and(|constraint| constraint.holds(node));
    let has_platform = platforms.is_empty() || platforms.iter().any(|platform| runs(platform, node));
    takes_tasks(node) && !asks_for_drivers && has_platform && constraints.iter().all(holds)
}

fn has_room(state: &State, task: &Task, template: &TaskTemplate, node: &Node) -> bool {
    let asked = template.resources.reservations;
    let taken = promised(state, node.id);
    let fits = |amount: Amount| {
        let all = amount(&taken) + amount(&asked);
        amount(&asked) == 0 || limit(node, amount).is_some_and(|limit| all <= limit)
    };
    let copies = open_tasks(state, node.id).filter(|other| other.plan.service == task.plan.service);
    let most = template.placement.max_replicas_per_node;
    let few = most == 0 || (copies.count() as u64) < most;
    let mut wishes = template.generic.iter();
    few && AMOUNTS.iter().all(|(_, amount)| fits(*amount))
        && wishes.all(|(kind, wish)| has_things(state, node, (kind, wish)))
        && template
            .host_ports
            .iter()
            .all(|port| is_free(state, node.id, port))
}

fn has_things(state: &State, node: &Node, (kind, wish): (&str, &Wish)) -> bool {
    let Quantity::Count(asked) = wish.quantity else {
        return false;
    };
    let known = node.status.description.as_ref();
    let lent = known.and_then(|known| known.generic.as_ref()?.get(kind));
    let given = open_tasks(state, node.id).filter_map(|other| other.plan.given.get(kind));
    given.map(Portion::size).sum::<u64>() + asked <= lent.map_or(0, Portion::size)
}

fn is_free(state: &State, node: NodeId, port: &HostPort) -> bool {
    let same = |other: &HostPort| {
        other.published_port == port.published_port
            && other.protocol == port.protocol
            && port.published_port != 0
    };
    let mut templates = open_tasks(state, node).filter_map(|other| state.template_of(other));
    !templates.any(|template| template.host_ports.iter().any(same))
}

#[cfg(test)]
mod tests {
    use shoal_proto::reason::{Obstacle, Reason};
    use shoal_proto::service::{Mode, TaskTemplate};
    use shoal_proto::task::TaskState;

    use super::super::check_settled;
    use crate::fixture::Fixture;

    #[test]
    fn a_task_that_waits_beside_a_node_with_room_is_found() {
        for (gib, expected) in [(9, None), (8, Some("feasible"))] {
            let mut fixture = Fixture::new();
            fixture.node();
            let mut template = TaskTemplate::default();
            template.resources.reservations.memory_bytes = gib << 30;
            let web = fixture.service_with("web", Mode::Replicated { replicas: 1 }, template);
            fixture.task_with(web, 1, None, |task| {
                task.status.state = TaskState::Pending;
                task.plan.pending = Some(Box::new(Reason::NoSuitableNode(vec![(Obstacle::NotReady, 1)])));
            });
            let found = check_settled(&fixture.state);
            assert_eq!(found.first().map(|violation| violation.property), expected);
        }
    }
}
