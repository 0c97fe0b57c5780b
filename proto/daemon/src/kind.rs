//! Identifies the daemon that this crate runs in. All differences between the agent and the manager in this
//! crate depend on this value.

use shoal_identity::Role;

/// One of the two Shoal daemons.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DaemonKind {
    /// `shoal-agent`.
    Agent,
    /// `shoal-manager`.
    Manager,
}

impl DaemonKind {
    /// Returns the short name that `status` prints.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Agent => "agent",
            Self::Manager => "manager",
        }
    }

    /// Returns the name of the executable.
    pub const fn program(self) -> &'static str {
        match self {
            Self::Agent => "shoal-agent",
            Self::Manager => "shoal-manager",
        }
    }

    /// Returns the role of the daemon's certificate and join token.
    pub const fn role(self) -> Role {
        match self {
            Self::Agent => Role::Worker,
            Self::Manager => Role::Manager,
        }
    }

    /// Returns the other daemon on the same host.
    #[must_use]
    pub const fn sibling(self) -> Self {
        match self {
            Self::Agent => Self::Manager,
            Self::Manager => Self::Agent,
        }
    }
}
