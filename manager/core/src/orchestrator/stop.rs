//! Graceful stop of a task, subject to `min_available` and connection draining.

use shoal_proto::id::TaskId;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::DesiredState;

use crate::draft::Draft;

impl Draft<'_> {
    /// Stops a task gracefully by raising its desired state to `desired`, which is `Shutdown` or `Remove`.
    ///
    /// The task keeps running while `min_available` requires it and while its connections drain, so the
    /// caller must repeat the call in every reconcile pass. A task without a node becomes terminal
    /// immediately.
    pub(super) fn stop(&mut self, id: TaskId, desired: DesiredState, reason: Reason) {
        if !self.min_available_blocks_stop(id, &reason) && self.advance_drain(id) {
            self.stop_immediately(id, desired, reason);
        }
    }
}

#[cfg(test)]
mod tests;
