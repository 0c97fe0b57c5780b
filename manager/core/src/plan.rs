//! What every order of an operator is planned with, and why one is refused: in words, and in a kind that a caller can act on.

use std::fmt;

use shoal_proto::time::Timestamp;

use crate::allocator::port::PortError;
use crate::allocator::subnet::SubnetError;
use crate::ids::IdSource;
use crate::service::resolve::ResolveError;
use crate::service::revise::{Request, ReviseError};
use crate::state::{Conflict, State};

/// What a write may use while it is planned.
#[derive(Debug)]
pub struct Plan<'a> {
    /// What it is planned against.
    pub state: &'a State,
    /// For what it makes.
    pub ids: &'a mut IdSource,
    /// Cluster time.
    pub now: Timestamp,
}

/// What an order does to one thing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Done {
    /// It is as asked for already.
    Unchanged,
    /// It was not there.
    Created,
    /// Other settings, or another content.
    Updated,
    /// A secret or config gets other labels, and no new version.
    Relabelled,
    /// A content of before.
    RolledBack,
    /// New tasks of the same content.
    Restarted,
    /// No replicas for a while.
    Stopped,
    /// The replicas that it had.
    Started,
    /// It goes.
    Removed,
}

/// An order that is not carried out, not even in part.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{words}")]
pub struct Refused {
    /// Of what kind.
    pub ground: Ground,
    /// What is wrong, and what would be right.
    pub words: String,
}

/// The kinds of refusals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ground {
    /// The order itself is wrong.
    Invalid,
    /// What it names is not there.
    Missing,
    /// Another has the name, port or address.
    Taken,
    /// Not in this state of things.
    Unfit,
    /// Something else is under way: it may be tried again.
    Passing,
    /// Over a limit.
    Limit,
    /// The state is not as it can be.
    Broken,
}

impl Plan<'_> {
    /// The same, for a change of one service in the name of `writer`.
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
