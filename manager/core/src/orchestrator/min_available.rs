//! Enforces `min_available`: updates, drains and moves must leave that many slots (replicas) of a service
//! running.
//!
//! The count is derived from the stored tasks and from the `Draft`, which holds the changes of the current
//! reconcile pass. It covers only the live replica set, not the extra tasks of a canary or blue-green
//! release.

use std::collections::BTreeSet;

use shoal_proto::id::TaskId;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::SchedulingMode;
use shoal_proto::object::task::Task;

use super::moves::is_move;
use crate::draft::Draft;
use crate::state::predicates::{is_lost, is_running, node_of};

impl Draft<'_> {
    /// Returns whether stopping a task for an update or a move would violate `min_available`. If so, records
    /// that as the task's pending reason, and cancels its connection drain.
    pub(crate) fn min_available_blocks_stop(&mut self, id: TaskId, reason: &Reason) -> bool {
        let is_voluntary = *reason == Reason::Updated || is_move(reason);
        let shortage = self
            .task(id)
            .filter(|_| is_voluntary)
            .and_then(|task| shortage(self, task));
        let is_blocked = shortage.is_some();
        if is_blocked {
            self.set_pending(id, shortage);
            // The task may already be draining, and must receive connections again.
            self.cancel_drain(id);
        }
        is_blocked
    }
}

/// Returns a `MinAvailable` reason if too few other slots would be running without `task`.
fn shortage(draft: &Draft<'_>, task: &Task) -> Option<Reason> {
    let service = draft.state.service(task.plan.service)?;
    let min_available = service.settings.min_available;
    if min_available == 0 || !is_available(draft, task) {
        return None;
    }
    let tasks = draft.state.tasks_of_service(service.id);
    let tasks = tasks.filter(|other| service.role_of(&other.plan) == TaskRole::Live);
    let tasks: Vec<&Task> = tasks.filter_map(|other| draft.task(other.id)).collect();
    let slots_where = |predicate: &dyn Fn(&Task) -> bool| {
        let matching = tasks.iter().filter(|other| predicate(other));
        matching.map(|other| other.plan.slot).collect::<BTreeSet<_>>()
    };
    let available_slots = slots_where(&|other| {
        other.id != task.id && other.plan.connection_drain.is_none() && is_available(draft, other)
    });
    // If the task's replacement is already running, stopping the task does not reduce availability.
    if available_slots.contains(&task.plan.slot) {
        return None;
    }
    let running = available_slots.len() as u64;
    let is_on_down_node = |task: &Task| node_of(draft.state, task).is_some_and(|node| is_lost(node));
    let desired_slots = match service.settings.mode {
        SchedulingMode::Replicated { replicas } => replicas,
        // Exclude global tasks on down nodes. They cannot be replaced, so the other tasks must not wait for
        // them.
        _ => slots_where(&|other| other.plan.desired.wants_to_run() && !is_on_down_node(other)).len() as u64,
    };
    // Always allow one slot to be down, or no task could ever be replaced.
    let required = min_available.min(desired_slots.saturating_sub(1));
    (running < required).then_some(Reason::MinAvailable { running, required })
}

fn is_available(draft: &Draft<'_>, task: &Task) -> bool {
    task.plan.desired.wants_to_run() && is_running(draft.state, task)
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::{NodeId, TaskId};
    use shoal_proto::object::node::NodeState;
    use shoal_proto::object::reason::Reason;
    use shoal_proto::object::service::{SchedulingMode, SlotKey, TaskTemplate};
    use shoal_proto::object::task::{ConnectionDrain, Task, TaskState};

    use super::Draft;
    use crate::fixture::Fixture;
    use crate::ids::IdSource;
    use crate::state::Change;

    /// Creates a global service on three nodes with `min_available` set to 2.
    fn global_service() -> (Fixture, [NodeId; 3], [TaskId; 3]) {
        let mut fixture = Fixture::new();
        let nodes = [fixture.node(), fixture.node(), fixture.node()];
        let log = fixture.service_with("log", SchedulingMode::Global, TaskTemplate::default());
        fixture.edit_service(log.id, |log| log.settings.min_available = 2);
        let tasks = nodes.map(|node| {
            fixture.task_with(log, 1, Some(node), |task: &mut Task| {
                task.plan.slot = SlotKey::Node(node);
                task.status.state = TaskState::Running;
            })
        });
        (fixture, nodes, tasks)
    }

    #[test]
    fn down_node_does_not_block_draining_another_node() {
        let (mut fixture, [lost, drained, _], tasks) = global_service();
        let mut status = fixture.state.node(lost).unwrap().status.clone();
        status.state = NodeState::Down;
        fixture.change(Change::NodeStatus {
            node: lost,
            status: Box::new(status),
        });
        let mut ids = IdSource::from_seed(7);
        let mut draft = Draft::new(&fixture.state, &mut ids, fixture.now);
        // The down node leaves two desired slots. One may always be down, so the third node's task is enough.
        assert!(!draft.min_available_blocks_stop(tasks[1], &Reason::NodeDrained(drained)));
    }

    #[test]
    fn cancels_a_connection_drain_when_min_available_needs_the_task() {
        let (mut fixture, [_, drained, _], tasks) = global_service();
        let since = fixture.now;
        fixture.edit_task(tasks[1], |task| {
            task.plan.connection_drain = Some(Box::new(ConnectionDrain {
                since,
                acked_at: None,
                unacked: Vec::new(),
            }));
        });
        let mut ids = IdSource::from_seed(7);
        let mut draft = Draft::new(&fixture.state, &mut ids, fixture.now);
        // The other two tasks satisfy the minimum.
        assert!(!draft.min_available_blocks_stop(tasks[1], &Reason::NodeDrained(drained)));
        // Another task fails in the meantime.
        draft.task_mut(tasks[2]).unwrap().status.state = TaskState::Failed;
        assert!(draft.min_available_blocks_stop(tasks[1], &Reason::NodeDrained(drained)));
        assert_eq!(draft.task(tasks[1]).unwrap().plan.connection_drain, None);
    }
}
