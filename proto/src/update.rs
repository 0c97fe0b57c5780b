//! How a service changes: the rules an operator gives, and how far a change has come.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::id::RevisionId;
use crate::reason::Reason;
use crate::time::Timestamp;

/// Rules of an update or of a rollback. Defaults are Swarm's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdatePolicy {
    /// Slots replaced at once; zero means all.
    pub parallelism: u64,
    /// Wait between two batches.
    pub delay_ms: u64,
    /// What to do when too many tasks fail.
    pub failure_action: FailureAction,
    /// How long a new task is watched after it runs; zero means not at all.
    pub monitor_ms: u64,
    /// Share of failed slots that is still accepted, in millionths: 250,000 is a quarter.
    pub max_failure_ratio_ppm: u32,
    /// Which of the two tasks of a slot goes first.
    pub order: UpdateOrder,
    /// How long a new task may take until it runs; one that takes longer counts as failed. Zero: as long as it likes.
    #[serde(default = "progress_deadline")]
    pub progress_deadline_ms: u64,
    /// When it waits for an operator although nothing failed.
    #[serde(default)]
    pub pause_after: PauseAfter,
}

/// How long a new task may take until it runs, where nobody says.
pub const PROGRESS_DEADLINE_MS: u64 = 600_000;

const fn progress_deadline() -> u64 {
    PROGRESS_DEADLINE_MS
}

impl Default for UpdatePolicy {
    fn default() -> Self {
        Self {
            parallelism: 1,
            delay_ms: 0,
            failure_action: FailureAction::Pause,
            monitor_ms: 5_000,
            max_failure_ratio_ppm: 0,
            order: UpdateOrder::StopFirst,
            progress_deadline_ms: PROGRESS_DEADLINE_MS,
            pause_after: PauseAfter::Never,
        }
    }
}

/// What an update does when more than the accepted share of its slots failed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureAction {
    /// Stop here and wait for the operator.
    #[default]
    Pause,
    /// Go on.
    Continue,
    /// Go back to the revision before. Not valid for a rollback.
    Rollback,
}

/// When a rollout waits for an operator although nothing failed. It never does after its last batch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PauseAfter {
    /// It goes through.
    #[default]
    Never,
    /// Once: the first batch is the canary.
    FirstBatch,
    /// Step by step.
    EachBatch,
}

impl PauseAfter {
    /// As files and flags say it.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Never => "never",
            Self::FirstBatch => "first-batch",
            Self::EachBatch => "each-batch",
        }
    }
}

impl FromStr for PauseAfter {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = [Self::Never, Self::FirstBatch, Self::EachBatch]
            .into_iter()
            .find(|one| one.as_str() == text);
        known
            .ok_or_else(|| format!("{text:?} is no time to pause; expected first-batch, each-batch or never"))
    }
}

/// Which task of a slot goes first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpdateOrder {
    /// The old task stops before the new one starts.
    #[default]
    StopFirst,
    /// The new task runs before the old one stops.
    StartFirst,
}

/// An update or rollback under way, or the last one that ended. Everything a new leader needs to go on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// Forward or back.
    pub direction: Direction,
    /// Where it stands.
    pub state: RolloutState,
    /// The revision it started from.
    pub from: RevisionId,
    /// The revision it leads to.
    pub to: RevisionId,
    /// When it began.
    pub started_at: Timestamp,
    /// When it ended, paused, or turned back.
    pub ended_at: Option<Timestamp>,
    /// When the last batch was complete; the delay counts from here.
    pub batch_done_at: Option<Timestamp>,
    /// Slots whose new task failed since the start.
    pub failed_slots: u64,
    /// Why it paused, turned back or waits.
    pub reason: Option<Reason>,
    /// While an operator has it paused: the reason before that.
    #[serde(default)]
    pub reason_before_pause: Option<Reason>,
    /// When an operator last let it go on: the time that new tasks have until they run begins anew.
    #[serde(default)]
    pub resumed_at: Option<Timestamp>,
    /// Why new tasks take the places of old ones, although its order is start-first: what stands in the way of two at once.
    #[serde(default)]
    pub stop_first: Option<Reason>,
    /// Where it stands with the operator, if its rules pause it after a batch.
    #[serde(default)]
    pub approval: Approval,
}

/// An operator's word on a batch that has run. No other way of going on counts as that.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Approval {
    /// None was asked for yet.
    #[default]
    NotAsked,
    /// The rollout is paused for it, and in no trouble.
    Awaited,
    /// It was last given then.
    Given(Timestamp),
}

/// Whether a rollout leads to a new revision or back to an older one's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Direction {
    /// Asked for by an operator: an update.
    Update,
    /// Back, by an operator or by the failure action.
    Rollback,
}

/// Where a rollout stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutState {
    /// Replacing slots.
    Running,
    /// Stopped until the operator says go on.
    Paused,
    /// All slots run the new revision and were watched long enough.
    Completed,
}

/// What an operator may say to a rollout that is under way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Steering {
    /// Begin with no further slot. What has begun is finished, and old tasks go on.
    Pause,
    /// Go on after such a pause: failures so far count.
    Resume,
    /// Go on after any pause: failures so far no longer count.
    Continue,
    /// Go back to the last revision that was good.
    Abort,
}

impl fmt::Display for Steering {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Continue => "continue",
            Self::Abort => "abort",
        })
    }
}
