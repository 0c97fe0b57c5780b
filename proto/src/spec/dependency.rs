//! Service dependencies (`depends_on`): conditions on other services that a deployment waits for.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A dependency on another service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Dependency {
    /// Full name of the other service.
    pub service: String,
    /// The condition that the other service must meet.
    pub condition: Condition,
    /// Whether the other service must exist. An optional dependency applies only while it does.
    pub required: bool,
    /// Whether this service's tasks are also replaced when a deployment replaces those of the other service.
    pub restart: bool,
}

/// Maximum number of dependencies per service.
pub const DEPENDENCIES_MAX: usize = 64;

/// The condition that a dependency must meet before dependent services start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Condition {
    /// Every task has reached the running state, which includes passing its health check if it has one.
    #[default]
    Started,
    /// Every task is currently running and passing its health check.
    Healthy,
    /// Every task exited with code 0.
    Completed,
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Started => "started",
            Self::Healthy => "healthy",
            Self::Completed => "completed",
        })
    }
}

impl Dependency {
    /// Creates a required dependency without `restart`.
    pub fn on(service: impl Into<String>, condition: Condition) -> Self {
        Self {
            service: service.into(),
            condition,
            required: true,
            restart: false,
        }
    }
}

impl fmt::Display for Dependency {
    /// Writes the condition and options without the service name, for example `healthy, optional`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.condition)?;
        f.write_str(if self.required { "" } else { ", optional" })?;
        f.write_str(if self.restart { ", restarts with it" } else { "" })
    }
}
