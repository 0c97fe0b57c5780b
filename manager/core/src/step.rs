//! The output of one reconcile pass. The core only returns this value; the caller proposes the changes and
//! schedules the next pass.

use std::collections::BTreeSet;

use shoal_proto::id::NodeId;
use shoal_proto::object::reason::Reason;
use shoal_proto::time::Timestamp;

use crate::state::{ObjectKey, Transaction};

/// The result of one reconcile pass.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReconcileStep {
    /// The changes to propose. Each transaction is applied atomically.
    pub transactions: Vec<Transaction>,
    /// The time of the next pass if the state does not change. `None` if no timer is needed.
    pub wake_at: Option<Timestamp>,
    /// Whether to also run a pass as soon as a node sends a heartbeat or acknowledges newer assignments.
    pub awaits_acks: bool,
    /// The nodes that should send their next heartbeat now, because a decision waits for it.
    pub heartbeat_requests: BTreeSet<NodeId>,
    /// Diagnostics for operators. Reasons that must persist are stored on the objects instead.
    pub notes: Vec<StepNote>,
}

/// A diagnostic about an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepNote {
    pub object: ObjectKey,
    pub reason: Reason,
}

impl ReconcileStep {
    /// Adds a transaction unless it has no changes.
    pub fn push(&mut self, transaction: Transaction) {
        if !transaction.is_empty() {
            self.transactions.push(transaction);
        }
    }

    /// Requests another pass no later than `at`.
    pub fn wake_by(&mut self, at: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Adds a diagnostic.
    pub fn note(&mut self, object: ObjectKey, reason: Reason) {
        self.notes.push(StepNote { object, reason });
    }
}
