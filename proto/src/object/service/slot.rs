//! Slots. Each replica occupies one, which outlives its tasks and records their restart history and the node that holds
//! their volumes.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::id::{NodeId, RevisionId, ServiceId};
use crate::object::Meta;
use crate::object::reason::Reason;
use crate::object::release::CHECK_SLOT;
use crate::time::Timestamp;

/// The identifier of a slot within its service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum SlotKey {
    /// A slot of a replicated service, numbered from 1.
    Number(u64),
    /// The slot of a global service on this node.
    Node(NodeId),
}

/// The state of a slot that outlives its tasks. It is replicated, so it survives a leader failover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot {
    /// The service that owns the slot.
    pub service: ServiceId,
    /// The slot's identifier within the service.
    pub key: SlotKey,
    /// The version and the cause of the last change.
    pub meta: Meta,
    /// The revision for which attempts are counted.
    pub revision: RevisionId,
    /// The end times of this revision's attempts, oldest first. Only ends caused by the task itself count.
    /// Holds at most [`SLOT_ATTEMPTS_MAX`] entries.
    pub attempts: Vec<Timestamp>,
    /// The total number of attempts with this revision.
    pub attempts_total: u64,
    /// The reason why the slot gets no more tasks. It applies until the revision or the restart policy
    /// changes.
    #[serde(rename = "spent")]
    pub exhausted: Option<Reason>,
    /// The node that holds the slot's named local volumes. The slot's tasks are pinned to this node.
    #[serde(rename = "home")]
    pub volume_node: Option<NodeId>,
    /// The last time that a new task failed in this slot early enough to count as a failure of the update.
    pub update_failed_at: Option<Timestamp>,
    /// The current streak of crashes. `None` if the last task completed or ran long enough to count as
    /// stable.
    #[serde(default)]
    pub crashes: Option<CrashStreak>,
    /// The templates that have crashed in this slot, the most recent last.
    #[serde(default)]
    pub crash_records: Vec<CrashRecord>,
    /// The number of this revision's first attempts in which no container started.
    #[serde(default)]
    pub failed_starts: u64,
}

impl Slot {
    /// Creates a slot that has had no task.
    pub fn new(service: ServiceId, key: SlotKey, revision: RevisionId) -> Self {
        Self {
            service,
            key,
            meta: Meta::default(),
            revision,
            attempts: Vec::new(),
            attempts_total: 0,
            exhausted: None,
            volume_node: None,
            update_failed_at: None,
            crashes: None,
            crash_records: Vec::new(),
            failed_starts: 0,
        }
    }
}

/// Consecutive tasks of one slot that failed before they had run long enough to count as stable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Crashes")]
pub struct CrashStreak {
    /// The number of crashes.
    #[serde(rename = "ends")]
    pub count: u64,
    /// The time of the first crash.
    pub since: Timestamp,
}

/// The crashes of one template in a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrashRecord {
    pub template: Digest,
    /// Whether a container of the template has started in the slot.
    pub has_started: bool,
    /// The time of the last crash, or of the first failed start if no container has started.
    pub at: Timestamp,
    /// The longest run that ended in a crash. Zero if no task has run.
    pub longest_run_ms: u64,
    /// The number of consecutive crashes after a short run.
    pub short_runs: u64,
    /// The longest of those runs, until a task has outlasted it.
    pub short_run_ms: Option<u64>,
}

/// Maximum number of attempt timestamps that a slot stores.
pub const SLOT_ATTEMPTS_MAX: usize = 100;

impl fmt::Display for SlotKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            &CHECK_SLOT => f.write_str("check"),
            Self::Number(number) => write!(f, "{number}"),
            Self::Node(node) => write!(f, "{node}"),
        }
    }
}
