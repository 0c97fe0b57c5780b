//! The effect of a lease on its task's state machine. `crate::lease` keeps the leases and enforces them.
//!
//! A task with a lease starts only while that is valid, and is stopped once it has run out. Such an end is not the
//! task's fault. The status holds the lease that the node enforces, on which the leader relies for a failover.

use shoal_proto::time::Timestamp;

use super::assignments::AssignedTask;
use super::{Impairment, StopCause, TaskRecord};
use crate::engine::{ContainerState, ObservedContainer};

/// A lease that the leader has granted for a task's current container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeldLease {
    pub length_ms: u64,
    pub state: LeaseState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseState {
    /// The lease has not run out, but its guard does not run.
    Unguarded,
    Valid,
    Expired,
    /// The guard has killed the container.
    Killed,
}

/// Returns a status message while a task must not start for want of a lease.
pub(super) fn wait_message(assigned: &AssignedTask, held: Option<&HeldLease>) -> Option<String> {
    let message = match held.map(|held| held.state) {
        _ if assigned.lease_ms == 0 => return None,
        Some(LeaseState::Valid) => return None,
        Some(LeaseState::Unguarded) => {
            "waiting for the guard of its lease to start; see `journalctl -u shoal-agent`"
        }
        Some(LeaseState::Expired | LeaseState::Killed) | None => "waiting for its lease",
    };
    Some(message.to_owned())
}

impl TaskRecord {
    /// Records the enforced lease in the status, and begins the stop of a task whose lease has run out.
    pub(super) fn observe_lease(
        &mut self,
        assigned: &AssignedTask,
        held: Option<&HeldLease>,
        container: Option<&ObservedContainer>,
        now: Timestamp,
    ) {
        if self.status.state.is_terminal() {
            return;
        }
        let is_running = container.is_some_and(|seen| seen.state == ContainerState::Running);
        let enforced_ms = match held {
            _ if self.started.is_none() && !is_running => assigned.lease_ms,
            Some(held) if held.state != LeaseState::Unguarded => held.length_ms,
            _ => 0,
        };
        if self.status.lease_ms != enforced_ms {
            self.status.lease_ms = enforced_ms;
            self.status.version += 1;
        }
        // A container that exited by itself keeps its own result.
        let has_run_out = held.is_some_and(|held| {
            held.state == LeaseState::Killed || (held.state == LeaseState::Expired && is_running)
        });
        if has_run_out
            && assigned.desired.wants_to_run()
            && matches!(self.stop_cause, None | Some(StopCause::Interrupted))
        {
            self.impairment = Some((Impairment::LeaseExpired, now));
            self.stop_cause = Some(StopCause::Interrupted);
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::task::{DesiredState, Fault, TaskState};

    use super::{HeldLease, Impairment, LeaseState};
    use crate::testing::{SimulatedNode, assigned, task_id};

    fn assign(node: &mut SimulatedNode, lease_ms: u64) {
        let mut task = assigned(1, DesiredState::Running);
        task.lease_ms = lease_ms;
        node.assign(vec![task]);
        node.settle();
    }

    fn hold(node: &mut SimulatedNode, state: LeaseState) {
        let length_ms = 30_000;
        node.local
            .leases
            .insert(task_id(1), HeldLease { length_ms, state });
        node.settle();
    }

    fn running_node() -> SimulatedNode {
        let mut node = SimulatedNode::new();
        assign(&mut node, 30_000);
        hold(&mut node, LeaseState::Valid);
        assert_eq!(node.status(1).state, TaskState::Running);
        node
    }

    fn assert_blameless(node: &SimulatedNode) {
        let status = node.status(1);
        assert_eq!((status.state, status.fault), (TaskState::Failed, Fault::None));
        assert_eq!(status.message, Impairment::LeaseExpired.message());
    }

    #[test]
    fn task_starts_only_with_a_valid_and_guarded_lease_also_from_cached_assignments() {
        let mut node = SimulatedNode::new();
        assign(&mut node, 30_000);
        node.restart_agent();
        node.boot = "boot-2".to_owned();
        node.settle();
        assert_eq!(node.status(1).message, "waiting for its lease");
        for state in [LeaseState::Unguarded, LeaseState::Expired] {
            hold(&mut node, state);
            assert_eq!(
                (node.status(1).state, node.status(1).lease_ms),
                (TaskState::Ready, 30_000)
            );
        }
        hold(&mut node, LeaseState::Valid);
        assert_eq!(node.status(1).state, TaskState::Running);
    }

    #[test]
    fn expiry_stops_the_task_without_blame() {
        let mut node = running_node();
        hold(&mut node, LeaseState::Expired);
        assert_blameless(&node);
    }

    #[test]
    fn kill_in_the_absence_of_the_agent_is_no_crash() {
        let mut node = running_node();
        let container = node.container_of(1);
        node.engine.exit(&container, 137);
        node.restart_agent();
        hold(&mut node, LeaseState::Killed);
        assert_blameless(&node);
    }

    #[test]
    fn task_that_completed_before_the_expiry_stays_complete() {
        let mut node = running_node();
        let container = node.container_of(1);
        node.engine.exit(&container, 0);
        hold(&mut node, LeaseState::Expired);
        assert_eq!(node.status(1).state, TaskState::Complete);
    }

    #[test]
    fn added_lease_is_reported_only_once_it_is_enforced() {
        let mut node = SimulatedNode::new();
        assign(&mut node, 0);
        assign(&mut node, 30_000);
        hold(&mut node, LeaseState::Unguarded);
        assert_eq!(
            (node.status(1).state, node.status(1).lease_ms),
            (TaskState::Running, 0)
        );
        hold(&mut node, LeaseState::Valid);
        // The shorter lease has not been granted yet.
        assign(&mut node, 15_000);
        assert_eq!(node.status(1).lease_ms, 30_000);
    }
}
