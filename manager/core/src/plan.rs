//! Shared types for planning operator requests.
//!
//! Planning validates a request against the current state and produces the changes to propose through Raft.
//! It never modifies the state. A rejected request yields a message for the operator and an error kind for
//! programs.

use std::fmt;

use shoal_proto::time::Timestamp;

use crate::allocator::port::PortError;
use crate::allocator::subnet::SubnetError;
use crate::ids::IdSource;
use crate::service::resolve::ResolveError;
use crate::service::revise::{Request, ReviseError};
use crate::state::{Conflict, State};

/// The inputs for planning a write.
#[derive(Debug)]
pub struct Plan<'a> {
    /// The state to plan against.
    pub state: &'a State,
    /// Source of ids for new objects.
    pub ids: &'a mut IdSource,
    /// Cluster time.
    pub now: Timestamp,
}

/// The effect of a request on one object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Done {
    /// The object already matched the request.
    Unchanged,
    /// The object was created.
    Created,
    /// The object's settings, template or data changed.
    Updated,
    /// Only the labels of a secret or config changed, so it has no new version.
    Relabelled,
    /// The service was returned to an earlier template.
    RolledBack,
    /// The service's tasks are replaced with the same template.
    Restarted,
    /// The service was temporarily scaled to zero.
    Stopped,
    /// The service was scaled back to its previous replica count.
    Started,
    /// The object was removed.
    Removed,
}

/// A rejected request. No part of it is applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{words}")]
pub struct Refused {
    /// The error category, for programs.
    pub ground: Ground,
    /// The problem and its remedy, for the operator.
    pub words: String,
}

/// The category of a rejected request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ground {
    /// The request is invalid.
    Invalid,
    /// The request refers to an object that does not exist.
    Missing,
    /// A name, port or address is already in use.
    Taken,
    /// The current state does not allow the request.
    Unfit,
    /// The request conflicts with a concurrent change and can be retried.
    Passing,
    /// A limit would be exceeded.
    Limit,
    /// The stored state is inconsistent.
    Broken,
}

impl Plan<'_> {
    /// Returns a request context for changing one service on behalf of `writer`.
    pub const fn by<'p>(&'p mut self, writer: &'p str) -> Request<'p> {
        Request {
            state: self.state,
            ids: self.ids,
            now: self.now,
            writer,
        }
    }
}

impl Ground {
    pub(crate) const fn refuse(self, words: String) -> Refused {
        Refused { ground: self, words }
    }
}

impl fmt::Display for Done {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unchanged => "unchanged",
            Self::Created => "created",
            Self::Updated => "updated",
            Self::Relabelled => "relabelled",
            Self::RolledBack => "rolled back",
            Self::Restarted => "restarted",
            Self::Stopped => "stopped",
            Self::Started => "started",
            Self::Removed => "removed",
        })
    }
}

impl From<&Conflict> for Refused {
    fn from(conflict: &Conflict) -> Self {
        let ground = match conflict {
            Conflict::Version { .. } | Conflict::Status { .. } | Conflict::BlobGap { .. } => Ground::Passing,
            Conflict::Missing(_) => Ground::Missing,
            Conflict::Exists(_)
            | Conflict::NameTaken { .. }
            | Conflict::PortTaken { .. }
            | Conflict::AddressTaken { .. }
            | Conflict::SubnetTaken { .. } => Ground::Taken,
            Conflict::Referenced { .. } | Conflict::BlobMissing(_) | Conflict::BlobUsed { .. } => {
                Ground::Unfit
            }
            Conflict::BlobDigest(_) | Conflict::ChangedTwice(_) => Ground::Invalid,
            Conflict::Limit { .. } => Ground::Limit,
        };
        ground.refuse(conflict.to_string())
    }
}

impl From<ReviseError> for Refused {
    fn from(error: ReviseError) -> Self {
        let ground = match error {
            ReviseError::Spec(_)
            | ReviseError::Dependency(_)
            | ReviseError::Resolve(ResolveError::Ingress) => Ground::Invalid,
            ReviseError::Resolve(_) | ReviseError::Gone(_) | ReviseError::NoRevision { .. } => {
                Ground::Missing
            }
            ReviseError::NameUsed(_)
            | ReviseError::Port(PortError::Taken { .. } | PortError::OnNodes { .. }) => Ground::Taken,
            ReviseError::Port(_) | ReviseError::Network(_) => Ground::Limit,
            ReviseError::Privileged { .. }
            | ReviseError::NoPrevious(_)
            | ReviseError::SameContent { .. }
            | ReviseError::Steer(_)
            | ReviseError::NotReplicated(_) => Ground::Unfit,
        };
        ground.refuse(error.to_string())
    }
}

impl From<SubnetError> for Refused {
    fn from(error: SubnetError) -> Self {
        let ground = match error {
            SubnetError::Taken { .. } => Ground::Taken,
            SubnetError::Exhausted { .. } => Ground::Limit,
            SubnetError::Invalid { .. }
            | SubnetError::Six { .. }
            | SubnetError::Size { .. }
            | SubnetError::Gateway { .. }
            | SubnetError::GatewayAlone { .. } => Ground::Invalid,
        };
        ground.refuse(error.to_string())
    }
}
