//! Limits how many tasks move between nodes at once, for drains, unsuitable nodes and rebalancing.
//!
//! Each move pulls an image and starts a container, so many at once would overload the destination nodes.
//! Moves are counted from stored tasks, so the limit survives a leader change.
//!
//! The `Draft`, which buffers the changes of one reconcile pass, adds the moves that start in that pass.

use shoal_proto::id::TaskId;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::Task;
use shoal_proto::time::Timestamp;

use crate::draft::Draft;
use crate::state::predicates::is_starting;

/// Maximum number of concurrent moves in the cluster.
pub const MOVES_MAX: u64 = 20;

/// A replacement that is not running after this long stops counting against the limit.
const MOVE_TIMEOUT_MS: u64 = 3 * 60_000;

/// Pending reason of a task that the limit holds back.
const DEFERRED_MESSAGE: &str = "queued behind other task moves";

/// Interval at which a held-back task checks the limit again.
const RETRY_INTERVAL_MS: u64 = 1_000;

impl Draft<'_> {
    /// Counts one more move and returns `true`, or returns `false` if the limit is reached.
    pub(super) fn try_start_move(&mut self) -> bool {
        let (state, now) = (self.state, self.now);
        let count_moving = || state.tasks().filter(|task| is_moving(task, now)).count() as u64;
        let moving = self.moving.get_or_insert_with(count_moving);
        let allowed = *moving < MOVES_MAX;
        *moving += u64::from(allowed);
        allowed
    }

    /// Marks a task as waiting for its turn to move, and schedules a retry.
    pub(super) fn defer_move(&mut self, id: TaskId) {
        self.set_pending(id, Some(Reason::Other(DEFERRED_MESSAGE.to_owned())));
        self.wake_by(self.now + RETRY_INTERVAL_MS);
    }
}

/// Returns whether this replacement reason moves a task off a node that is still up.
pub(crate) const fn is_move(reason: &Reason) -> bool {
    matches!(
        reason,
        Reason::NodeDrained(_) | Reason::NodeUnsuitable(..) | Reason::Rebalanced(_)
    )
}

/// Returns whether a task counts against the limit: it replaces a moving task, has a node and is not running
/// yet. Tasks with a restart delay do not count.
fn is_moving(task: &Task, now: Timestamp) -> bool {
    let is_recent = task.plan.start_after.is_none() && now.ms_since(task.meta.created_at) < MOVE_TIMEOUT_MS;
    let replaces_moved_task = task.plan.replaces().is_some_and(|(_, reason)| is_move(reason));
    replaces_moved_task
        && is_starting(task)
        && is_recent
        && task.plan.node.is_some()
        && task.plan.desired.wants_to_run()
}
