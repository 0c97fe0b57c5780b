//! Lifecycle hooks: commands that the agent runs in a task's container after it starts and before it stops.

use serde::{Deserialize, Serialize};

use crate::spec::command::CommandSpec;

/// The lifecycle hooks of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hooks {
    /// Run in order after the container starts. The task counts as running once the last one finishes.
    pub post_start: Vec<Hook>,
    /// Run in order before the container is stopped. Skipped if the container exits by itself.
    pub pre_stop: Vec<Hook>,
}

/// A hook command. It must finish before the next hook starts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hook {
    /// The program and its arguments. Never empty.
    #[serde(rename = "words")]
    pub argv: Vec<String>,
    /// Additional environment variables, as `NAME=value`.
    pub env: Vec<String>,
    /// The user to run as. Empty selects the container's user.
    pub user: String,
    /// The working directory. Empty selects the container's.
    pub directory: String,
    /// Whether to run with extended privileges.
    pub privileged: bool,
}

impl Hook {
    /// Converts the hook to a command spec.
    pub fn command(&self) -> CommandSpec {
        CommandSpec {
            argv: self.argv.clone(),
            env: self.env.clone(),
            user: self.user.clone(),
            directory: self.directory.clone(),
            privileged: self.privileged,
            ..CommandSpec::default()
        }
    }
}
