//! The health of a task, service, stack, node or cluster. `shoal_core::status` derives it, and it is never
//! stored.

use std::fmt;

use crate::object::overlap::TaskTraits;
use crate::time::Timestamp;

/// How well an object works, from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum HealthState {
    /// An operator has stopped the service or stack.
    Stopped,
    /// The object is in its desired state.
    Healthy,
    /// A requested change is in progress.
    Updating,
    /// A change is waiting for an operator.
    Paused,
    /// The object's state cannot be confirmed.
    #[default]
    Unknown,
    /// The object works with less capacity or redundancy than requested.
    Degraded,
    /// The object does not work.
    Down,
}

impl HealthState {
    /// Every state, from best to worst.
    pub const ALL: [Self; 7] = [
        Self::Stopped,
        Self::Healthy,
        Self::Updating,
        Self::Paused,
        Self::Unknown,
        Self::Degraded,
        Self::Down,
    ];

    /// Returns the name used in tables, JSON and metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Stopped => "stopped",
            Self::Healthy => "healthy",
            Self::Updating => "updating",
            Self::Paused => "paused",
            Self::Unknown => "unknown",
            Self::Degraded => "degraded",
            Self::Down => "down",
        }
    }

    /// Returns whether an operator should investigate.
    pub fn is_problem(self) -> bool {
        self > Self::Updating
    }

    /// Combines this state with its reason and start time.
    pub fn with_reason(self, reason: impl Into<String>, since: Timestamp) -> Health {
        Health {
            state: self,
            reason: reason.into(),
            since,
        }
    }
}

impl fmt::Display for HealthState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// A health state with its explanation. The default is `unknown`, which also stands for a manager that
/// reports no health.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Health {
    pub state: HealthState,
    /// The cause of the state. Empty if it needs no explanation.
    pub reason: String,
    /// When the state began.
    pub since: Timestamp,
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.reason.as_str() {
            "" => write!(f, "{}", self.state),
            reason => write!(f, "{}: {reason}", self.state),
        }
    }
}

/// The health of a service, and the counts behind it. A slot is the position of one replica.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceHealth {
    /// The health of the whole service.
    pub health: Health,
    /// Slots with a healthy task on a node that is up, or with a task that completed as intended.
    pub available: u64,
    /// Available slots that run the desired revision.
    pub updated: u64,
    /// Slots of the desired revision that are in a crash loop.
    pub crashing: u64,
    /// The traits that any running task has. They decide the default order of an update.
    pub traits: TaskTraits,
}

/// An object that needs attention.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// `cluster`, `manager`, `node`, `service`, `route` or `backup`.
    pub kind: String,
    /// The object's name.
    pub name: String,
    /// The object's health, with the reason.
    pub health: Health,
}
