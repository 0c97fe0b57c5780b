//! Canary and blue-green releases: the policy that an operator configures, and the state of a release.
//!
//! A release runs a second *replica set* of a service beside the live one. Each task belongs to one set for life,
//! and the service names the set that is live. Switching traffic is therefore one write to the service, whatever
//! its replica count.
//!
//! The new set is the *preview* until *promotion* makes it live. Before that, the release goes through steps,
//! each with a traffic weight, a pause and an optional *check*: a one-shot task that tests the preview.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::id::{RevisionId, StackId};
use crate::object::service::{Service, SlotKey};
use crate::object::task::TaskPlan;
use crate::object::update::Approval;
use crate::time::Timestamp;
use crate::value::InvalidValue;

/// The slot of a release's check tasks. Replicas are numbered from 1.
pub const CHECK_SLOT: SlotKey = SlotKey::Number(0);

/// The number of a revision that holds the template of a check. It is not part of the service's history.
pub const CHECK_REVISION_NUMBER: u64 = 0;

/// The DNS label that selects the preview of a service, as in `preview.web`.
pub const PREVIEW_LABEL: &str = "preview";

/// The environment variable that gives a check the DNS name of the preview.
pub const PREVIEW_VARIABLE: &str = "SHOAL_PREVIEW_HOST";

/// The default time for which a blue-green release keeps the old set: five minutes.
const BLUE_GREEN_KEEP_OLD_MS: u64 = 300_000;

/// How an update replaces a service's tasks if it is not a rolling update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleasePolicy {
    /// Canary or blue-green.
    pub strategy: Strategy,
    /// The steps before promotion, by rising weight. A blue-green release has one step, of weight zero.
    pub steps: Vec<ReleaseStep>,
    /// The command that must succeed in each step.
    pub check: Option<ReleaseCheck>,
    /// The time for which the old set keeps running after promotion. It always stays for the monitor period.
    pub keep_old_ms: u64,
    #[serde(default)]
    pub error_rate: Option<ErrorRateLimit>,
}

/// Aborts a release whose new tasks return too many 5xx responses on the service's routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorRateLimit {
    /// The highest tolerated share, in millionths.
    pub max_ppm: u32,
    /// The number of responses below which the share is not judged.
    pub min_requests: u64,
}

impl ErrorRateLimit {
    pub const DEFAULT_MIN_REQUESTS: u64 = 20;
}

/// The kind of release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Strategy {
    /// The new set grows in steps, and gets a rising share of new connections.
    Canary,
    /// The new set starts in full without traffic, and gets all of it at promotion.
    BlueGreen,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseStep {
    /// The percentage of new connections that the new set gets.
    pub weight: u32,
    /// The time that the step lasts. `None` waits for an operator to promote it.
    pub pause_ms: Option<u64>,
}

/// A one-shot task that tests the new set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseCheck {
    /// The command, which replaces the image's entrypoint.
    pub command: Vec<String>,
    /// The image to run. `None` means the image that is being released.
    pub image: Option<String>,
    /// The time from the end of one run to the start of the next.
    pub interval_ms: u64,
    /// The time after which a running check counts as failed.
    pub timeout_ms: u64,
}

/// A release in progress, or one whose old set still stands by. The service's rollout names both revisions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// The policy at the start of the release. A later change applies to the next release.
    pub policy: ReleasePolicy,
    /// The replica set that is not live: the new one until promotion, and then the old one.
    pub other_set: u64,
    /// The index of the current step. It equals the number of steps once only promotion is left.
    pub step: u32,
    /// The percentage of new connections that the new set gets now.
    pub weight: u32,
    /// The phase within the step.
    pub phase: ReleasePhase,
    /// The time at which the phase began.
    pub since: Timestamp,
    /// The revision that holds the template of the check.
    pub check_revision: Option<RevisionId>,
    /// The time at which the check last passed in this step.
    pub check_passed_at: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReleasePhase {
    /// The step's tasks are starting. The weight is still that of the previous step.
    Starting,
    /// The step's weight applies, and its pause and checks run.
    Observing,
    /// The whole new set runs. It waits for the stack's other blue-green services.
    Ready,
    /// The new set is live, and the old one stands by.
    Promoted,
}

/// The part that a task plays in its service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum TaskRole {
    /// The task serves the service's traffic. Outside a release, every active task does.
    #[default]
    Live,
    /// The task belongs to the new set of a release that is not promoted yet.
    Preview,
    /// The task belongs to the old set of a promoted release. It runs, but gets no new connections.
    Standby,
    /// The task runs the check of a release.
    Check,
    /// The task's set was replaced or aborted.
    Retired,
}

/// An operator's command for a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReleaseAction {
    /// End the current step, as soon as its check and the monitor period have passed.
    Promote,
    /// Skip all remaining steps and checks.
    PromoteFull,
    /// Return all traffic to the old set, and stop the new one.
    Abort,
}

impl ReleasePolicy {
    /// Returns the default policy of a strategy. A canary has no default steps.
    pub fn new(strategy: Strategy) -> Self {
        let preview = ReleaseStep {
            weight: 0,
            pause_ms: None,
        };
        let (steps, keep_old_ms) = match strategy {
            Strategy::Canary => (Vec::new(), 0),
            Strategy::BlueGreen => (vec![preview], BLUE_GREEN_KEEP_OLD_MS),
        };
        Self {
            strategy,
            steps,
            check: None,
            keep_old_ms,
            error_rate: None,
        }
    }

    /// Returns the size of the new set in step number `step`, counted from zero.
    pub fn replicas_at(&self, step: u32, replicas: u64) -> u64 {
        match (self.strategy, self.steps.get(step as usize)) {
            (Strategy::Canary, Some(step)) => (replicas * u64::from(step.weight)).div_ceil(100),
            _ => replicas,
        }
    }
}

impl ReleaseCheck {
    /// Creates a check that runs every 30 seconds, for at most a minute.
    pub const fn new(command: Vec<String>) -> Self {
        Self {
            command,
            image: None,
            interval_ms: 30_000,
            timeout_ms: 60_000,
        }
    }
}

impl Release {
    /// Returns whether the new set is live.
    pub fn is_promoted(&self) -> bool {
        self.phase == ReleasePhase::Promoted
    }

    /// Returns the current step, or `None` after the last one.
    pub fn current_step(&self) -> Option<&ReleaseStep> {
        self.policy.steps.get(self.step as usize)
    }

    /// Describes the progress with the time left, such as `canary step 1/2, 5% of connections, 1m30s left`.
    pub fn describe(&self, left_ms: Option<u64>) -> String {
        match left_ms.map(|ms| ms.div_ceil(1_000)) {
            None | Some(0) => self.to_string(),
            Some(seconds @ 1..60) => format!("{self}, {seconds}s left"),
            Some(seconds @ 60..3_600) => format!("{self}, {}m{}s left", seconds / 60, seconds % 60),
            Some(seconds) => format!("{self}, {}h{}m left", seconds / 3_600, seconds / 60 % 60),
        }
    }

    /// Returns the end of a timed pause, or of the old set's standby. `monitor_ms` is the monitor period of
    /// the update policy, which is the shortest standby.
    pub fn deadline(&self, monitor_ms: u64) -> Option<Timestamp> {
        match self.phase {
            ReleasePhase::Observing => Some(self.since + self.current_step()?.pause_ms?),
            ReleasePhase::Promoted => Some(self.since + self.policy.keep_old_ms.max(monitor_ms)),
            ReleasePhase::Starting | ReleasePhase::Ready => None,
        }
    }
}

impl Service {
    /// Returns the service's release if it is not promoted yet.
    pub fn unpromoted_release(&self) -> Option<&Release> {
        self.release.as_deref().filter(|release| !release.is_promoted())
    }

    /// Returns whether a release is at a manual pause.
    pub fn awaits_promotion(&self) -> bool {
        let approval = self.rollout.as_ref().map(|rollout| rollout.approval);
        self.release.is_some() && approval == Some(Approval::Pending)
    }

    /// Returns the revision of a release's old set.
    pub fn old_set_revision(&self) -> Option<RevisionId> {
        let rollout = self.release.as_ref().and(self.rollout.as_ref());
        rollout.map(|rollout| rollout.from)
    }

    /// Returns the stack of a blue-green release, and the time of its promotion if it is promoted. Services with
    /// the same value switch together.
    pub fn switch_group(&self) -> Option<(StackId, Option<Timestamp>)> {
        let release = self.release.as_deref()?;
        let promoted_at = release.is_promoted().then_some(release.since);
        (release.policy.strategy == Strategy::BlueGreen).then_some((self.stack?, promoted_at))
    }

    /// Returns whether a promotion or an abort of this service applies to `other`.
    pub fn switches_with(&self, other: &Self) -> bool {
        let group = self.switch_group();
        self.id == other.id || (group.is_some() && group == other.switch_group())
    }

    pub fn role_of(&self, task: &TaskPlan) -> TaskRole {
        let release = self.release.as_deref();
        let release = release.filter(|release| release.other_set == task.replica_set);
        // `None` unless the task belongs to a release's `other_set`, the set that is not live.
        let is_promoted = release.map(Release::is_promoted);
        let is_check = task.slot == CHECK_SLOT;
        match (is_promoted, is_check) {
            (Some(false), true) => TaskRole::Check,
            (Some(false), false) => TaskRole::Preview,
            (Some(true), false) => TaskRole::Standby,
            (None, false) if task.replica_set == self.live_set => TaskRole::Live,
            _ => TaskRole::Retired,
        }
    }
}

/// Describes the progress without times, such as `canary step 1/2, 5% of connections`.
impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (strategy, weight) = (self.policy.strategy, self.weight);
        let (step, steps) = (self.step + 1, self.policy.steps.len());
        match (strategy, self.phase) {
            (_, ReleasePhase::Promoted) => write!(f, "{strategy} promoted, old tasks on standby"),
            (Strategy::BlueGreen, ReleasePhase::Starting) => write!(f, "blue-green preview starting"),
            (Strategy::BlueGreen, ReleasePhase::Observing) => write!(f, "blue-green preview running"),
            (Strategy::BlueGreen, ReleasePhase::Ready) => write!(f, "blue-green ready to switch"),
            (Strategy::Canary, _) if self.current_step().is_none() => {
                write!(f, "canary scaling up for promotion, {weight}% of connections")
            }
            (Strategy::Canary, ReleasePhase::Starting) => {
                write!(f, "canary step {step}/{steps} starting, {weight}% of connections")
            }
            (Strategy::Canary, _) => write!(f, "canary step {step}/{steps}, {weight}% of connections"),
        }
    }
}

impl fmt::Display for Strategy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Canary => "canary",
            Self::BlueGreen => "blue-green",
        })
    }
}

impl FromStr for Strategy {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        match text {
            "canary" => Ok(Self::Canary),
            "blue-green" => Ok(Self::BlueGreen),
            _ => Err(InvalidValue(format!(
                "invalid strategy {text:?}; expected rolling, canary or blue-green"
            ))),
        }
    }
}

impl fmt::Display for ReleasePhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Starting => "starting",
            Self::Observing => "observing",
            Self::Ready => "ready",
            Self::Promoted => "promoted",
        })
    }
}

impl fmt::Display for TaskRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Live => "live",
            Self::Preview => "preview",
            Self::Standby => "standby",
            Self::Check => "check",
            Self::Retired => "retired",
        })
    }
}
