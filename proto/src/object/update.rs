//! Rolling updates and rollbacks: the policy that an operator configures, and the state of a rollout.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::id::RevisionId;
use crate::object::reason::Reason;
use crate::time::Timestamp;
use crate::value::InvalidValue;

/// The policy for an update or a rollback.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdatePolicy {
    /// The number of slots (replicas) replaced at once. Zero means all.
    pub parallelism: u64,
    /// The delay between batches.
    pub delay_ms: u64,
    /// The action to take when too many tasks fail.
    pub failure_action: FailureAction,
    /// The time for which a new task is monitored for failure after it starts running. Zero disables
    /// monitoring.
    pub monitor_ms: u64,
    /// The tolerated fraction of failed slots, in parts per million: 250,000 is a quarter.
    pub max_failure_ratio_ppm: u32,
    /// Whether the old task stops before or after the new task starts.
    pub order: UpdateOrder,
    /// The time within which a new task must be running, after which it counts as failed. Zero means no
    /// deadline.
    #[serde(default = "default_progress_deadline")]
    pub progress_deadline_ms: u64,
    /// The batches after which the rollout pauses for an operator's approval.
    #[serde(default)]
    pub pause_after: PauseAfter,
    /// Whether an update's first batch must outlast the monitor period before the second begins. It must unless the
    /// operator has set the delay.
    #[serde(default)]
    pub watches_first_batch: bool,
}

impl UpdatePolicy {
    /// Returns the nearest policy that level 4 can store, which has Swarm's defaults.
    #[must_use]
    pub const fn at_fourth_level(&self) -> Self {
        Self {
            failure_action: match self.failure_action {
                FailureAction::Auto => FailureAction::Pause,
                action => action,
            },
            order: match self.order {
                UpdateOrder::StartFirst => UpdateOrder::StartFirst,
                _ => UpdateOrder::StopFirstInUpdates,
            },
            watches_first_batch: false,
            ..*self
        }
    }

    /// Returns whether one batch covers all slots. `slots` counts them, and is called only if the parallelism is limited.
    pub fn replaces_at_once(&self, slots: impl FnOnce() -> u64) -> bool {
        self.parallelism == 0 || self.parallelism >= slots()
    }

    /// Sets the delay between batches, which replaces the default pace.
    pub const fn set_delay(&mut self, delay_ms: u64) {
        self.delay_ms = delay_ms;
        self.watches_first_batch = false;
    }
}

/// The default progress deadline, in milliseconds.
pub const DEFAULT_PROGRESS_DEADLINE_MS: u64 = 600_000;

const fn default_progress_deadline() -> u64 {
    DEFAULT_PROGRESS_DEADLINE_MS
}

impl Default for UpdatePolicy {
    fn default() -> Self {
        Self {
            parallelism: 1,
            delay_ms: 0,
            failure_action: FailureAction::Auto,
            monitor_ms: 5_000,
            max_failure_ratio_ppm: 0,
            order: UpdateOrder::Auto,
            progress_deadline_ms: DEFAULT_PROGRESS_DEADLINE_MS,
            pause_after: PauseAfter::Never,
            watches_first_batch: true,
        }
    }
}

/// The action to take when an update exceeds its maximum failure ratio.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureAction {
    /// Pause and wait for an operator.
    Pause,
    Continue,
    /// Roll back to the previous revision. Not valid in a rollback policy.
    Rollback,
    /// Not set. An update rolls back unless the old version may no longer work, and otherwise pauses. A rollback pauses.
    #[default]
    Auto,
}

impl FailureAction {
    /// Returns the name used in stack files and command-line flags.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pause => "pause",
            Self::Continue => "continue",
            Self::Rollback => "rollback",
            Self::Auto => "auto",
        }
    }

    /// Returns whether a failed update may be rolled back without an operator.
    pub const fn may_roll_back(self) -> bool {
        matches!(self, Self::Rollback | Self::Auto)
    }
}

/// The batches after which a healthy rollout pauses for an operator's approval. It never pauses after the
/// last batch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PauseAfter {
    #[default]
    Never,
    /// Pause once, after the first batch, which serves as a canary.
    FirstBatch,
    EachBatch,
}

impl PauseAfter {
    /// Returns the name used in stack files and command-line flags.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Never => "never",
            Self::FirstBatch => "first-batch",
            Self::EachBatch => "each-batch",
        }
    }
}

impl FromStr for PauseAfter {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let known = [Self::Never, Self::FirstBatch, Self::EachBatch]
            .into_iter()
            .find(|candidate| candidate.as_str() == text);
        known.ok_or_else(|| {
            InvalidValue(format!(
                "invalid pause point {text:?}; expected first-batch, each-batch or never"
            ))
        })
    }
}

/// The order in which a slot's old and new tasks stop and start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpdateOrder {
    /// The old task stops first in a rollout, but in a move only if it writes data. This is how level 4 stores both
    /// `stop-first` and an unset order.
    #[serde(rename = "StopFirst")]
    StopFirstInUpdates,
    /// The new task runs before the old one stops.
    StartFirst,
    /// Not set. [`crate::object::overlap`] chooses the order.
    #[default]
    Auto,
    /// The old task stops before the new one starts, in every planned replacement.
    #[serde(rename = "AlwaysStopFirst")]
    StopFirst,
}

impl UpdateOrder {
    /// Returns the name used in stack files and command-line flags.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::StopFirst | Self::StopFirstInUpdates => "stop-first",
            Self::StartFirst => "start-first",
            Self::Auto => "auto",
        }
    }
}

/// An update or rollback in progress, or the last one that ended. It holds all the state that a new leader
/// needs to continue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// Whether this is an update or a rollback.
    pub direction: RolloutDirection,
    pub state: RolloutState,
    /// The source revision.
    pub from: RevisionId,
    /// The target revision.
    pub to: RevisionId,
    /// The time at which the rollout started.
    pub started_at: Timestamp,
    /// The time at which the rollout completed, paused or began to roll back.
    pub ended_at: Option<Timestamp>,
    /// The time at which the last batch completed. The delay between batches starts then.
    pub batch_done_at: Option<Timestamp>,
    /// The number of slots in which the new task has failed since the start.
    pub failed_slots: u64,
    /// The reason why the rollout is paused, rolling back or waiting.
    pub reason: Option<Reason>,
    /// The previous `reason`, saved while an operator has the rollout paused.
    #[serde(default)]
    pub reason_before_pause: Option<Reason>,
    /// The time at which an operator last resumed the rollout. The progress deadline restarts then.
    #[serde(default)]
    pub resumed_at: Option<Timestamp>,
    /// The reason why a start-first rollout falls back to stop-first: the obstacle to running both tasks at
    /// once.
    #[serde(default)]
    pub stop_first: Option<Reason>,
    /// The approval state, if the policy pauses after a batch.
    #[serde(default)]
    pub approval: Approval,
}

/// An operator's approval of a completed batch. Resuming the rollout in any other way does not count as
/// approval.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Approval {
    /// No approval has been requested yet.
    #[default]
    #[serde(rename = "NotAsked")]
    NotRequested,
    /// The rollout is healthy and paused for approval.
    #[serde(rename = "Awaited")]
    Pending,
    /// The last approval was given at this time.
    #[serde(rename = "Given")]
    Approved(Timestamp),
}

/// Whether a rollout moves to a new revision or restores the template of an older one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Direction")]
pub enum RolloutDirection {
    /// An update requested by an operator.
    Update,
    /// A rollback, started by an operator or by the failure action.
    Rollback,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutState {
    /// Slots are being replaced.
    Running,
    /// The rollout is waiting for an operator to continue it.
    Paused,
    /// All slots run the new revision and have passed the monitoring period.
    Completed,
}

/// An operator's command for a rollout in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RolloutAction {
    /// Start no more slots. Replacements in progress finish, and the remaining old tasks keep running.
    Pause,
    /// Resume after an operator's pause. Earlier failures still count.
    Resume,
    /// Resume after any kind of pause, and disregard earlier failures.
    Continue,
    /// Roll back to the last good revision.
    Abort,
    /// Stop the tasks that wait for other replicas, even the last one that serves. Also applies without a rollout.
    Interrupt,
}

impl fmt::Display for RolloutAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Continue => "continue",
            Self::Abort => "abort",
            Self::Interrupt => "interrupt",
        })
    }
}
