//! The leader's one answer to "does this task serve, and is that news fresh?".
//!
//! The stored status lags behind the agents' reports, and after an election the leader has no reports at all. Decisions
//! that rely on a task, or that stop one, therefore ask for its [`Presence`] instead of reading the status.

use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::time::Timestamp;

use crate::draft::Draft;
use crate::seen::REPORT_POLL_MS;
use crate::state::predicates::{is_reachable, is_serving};

/// What the stored status and the agent's reports together show of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    /// The task served when its node last sent a heartbeat, at this time.
    Serving(Timestamp),
    /// The task is stored as serving, but its node has no session and could not report a crash.
    Silent,
    /// The task is stored as serving, but its agent has reported its end.
    Ending,
    /// The task is not stored as running, but it was allowed to start, and the news of that may be missing.
    MaybeStarted,
    /// The task has not started, has ended, is unhealthy or should stop, or its node is down.
    NotServing,
}

impl Draft<'_> {
    pub(crate) fn presence(&self, task: &Task) -> Presence {
        let source = self.seen.zip(task.plan.node);
        if is_serving(self.state, task) {
            return match source {
                None => Presence::Serving(self.now),
                Some((seen, _)) if seen.has_ended(task.id) => Presence::Ending,
                Some((seen, node)) => seen.reported_at(node).map_or(Presence::Silent, Presence::Serving),
            };
        }
        let may_start = matches!(task.plan.desired, DesiredState::Running | DesiredState::Complete)
            && task.status.state < TaskState::Running
            && is_reachable(self.state, task);
        match source {
            Some((seen, node)) if may_start && seen.may_have_started(task.id, node) => Presence::MaybeStarted,
            _ => Presence::NotServing,
        }
    }

    /// Returns whether a task is known not to run yet, so that it needs no handover.
    pub(super) fn is_unstarted(&self, task: &Task) -> bool {
        task.status.state < TaskState::Starting && self.presence(task) != Presence::MaybeStarted
    }

    /// Returns whether a task's node has confirmed that it served for `period_ms`. Requests a reconcile while it still can.
    pub(super) fn has_served_for(&mut self, task: &Task, period_ms: u64) -> bool {
        let since = task.status.running_since.filter(|_| is_serving(self.state, task));
        let Some(end) = since
            .map(|since| since + period_ms)
            .filter(|end| self.is_due(*end))
        else {
            return false;
        };
        // A node that is silent may have died, or may have yet to report another crash.
        let is_confirmed = matches!(self.presence(task), Presence::Serving(at) if at >= end);
        if !is_confirmed {
            self.await_report();
        }
        is_confirmed
    }

    /// Requests another reconcile for a decision that waits for a node's report.
    pub(super) fn await_report(&mut self) {
        self.wake_by(self.now + REPORT_POLL_MS);
    }
}
