//! The errors of Engine calls.

use super::API_MIN;

/// An error from an Engine call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EngineError {
    /// The Engine did not respond. This implies no change in any container's state.
    #[error("the Docker Engine is unreachable: {0}")]
    Unreachable(String),
    /// The object does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The request conflicts with an existing object or its state.
    #[error("{0}")]
    Conflict(String),
    /// Any other failure, with the message from the Engine or the registry.
    #[error("{0}")]
    Rejected(String),
    /// The Engine's API is older than `API_MIN`.
    #[error(
        "Docker Engine {version} (API {api}) is too old: upgrade to API {}.{} (Docker 20.10) or newer, then restart \
         shoal-agent", API_MIN.0, API_MIN.1
    )]
    UnsupportedVersion {
        version: String,
        /// The Engine's API version.
        api: String,
    },
    /// The Engine runs in rootless mode, where the agent cannot reach its networks or share secret files with
    /// it.
    #[error(
        "the Docker Engine is rootless, which Shoal does not support: run the Engine as root, then restart shoal-agent"
    )]
    Rootless,
    /// The Engine is too old for a feature that the task uses.
    #[error("{feature} requires Docker Engine API {required_api}, but this node has API {api}")]
    UnsupportedFeature {
        feature: String,
        /// The Engine's API version.
        api: String,
        /// The first API version that supports the feature.
        required_api: String,
    },
}

/// A reason for a refusal that the agent acts on. The Engine gives it only in its message.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Refusal {
    /// The container has an endpoint in the network.
    AlreadyConnected,
    ImageMissing,
    /// The log driver keeps no output on the node.
    LogUnreadable,
    NetworkExists,
    NetworkInUse,
    /// `docker network prune` deletes a network if its containers have not started yet.
    NetworkMissing,
    /// The systemd cgroup driver does not accept the parent cgroup.
    NotASlice,
    PortTaken,
    RemovalUnderWay,
    /// runc lost its connection to the helper process that sets up a container. That happens sporadically, and the
    /// container's command has not run yet.
    RuntimeCrashed,
    SubnetTaken,
}

impl EngineError {
    /// Returns whether the Engine did not respond, in which case a later retry may succeed without
    /// intervention.
    pub fn is_unreachable(&self) -> bool {
        matches!(self, Self::Unreachable(_))
    }

    /// Returns whether the Engine refused the request for this reason.
    pub(crate) fn is(&self, refusal: Refusal) -> bool {
        let (Self::NotFound(message) | Self::Conflict(message) | Self::Rejected(message)) = self else {
            return false;
        };
        let has = |text| message.contains(text);
        match refusal {
            Refusal::AlreadyConnected => has("already exists in network"),
            Refusal::ImageMissing => has("No such image"),
            Refusal::LogUnreadable => has("does not support reading"),
            Refusal::NetworkExists => has("already exists"),
            Refusal::NetworkInUse => has("active endpoints"),
            Refusal::NetworkMissing => has("network") && has("not found"),
            Refusal::NotASlice => has("should be a valid slice"),
            Refusal::PortTaken => has("already in use") || has("already allocated"),
            Refusal::RemovalUnderWay => has("already in progress"),
            Refusal::RuntimeCrashed => {
                has("read init-p: connection reset by peer") || has("write init-p: broken pipe")
            }
            Refusal::SubnetTaken => has("Pool overlaps"),
        }
    }

    /// Returns whether the agent cannot work with this Engine at all.
    pub fn is_unsupported(&self) -> bool {
        matches!(self, Self::UnsupportedVersion { .. } | Self::Rootless)
    }
}

/// The result of an Engine call.
pub type EngineResult<T> = Result<T, EngineError>;
