//! Plans operators' requests. The leader's own work is in [`crate::controllers`].
//!
//! Planning validates a request against the current state and produces a transaction to
//! propose through Raft. It never modifies the state. A rejected request yields a message for the operator
//! and an error kind for programs.

pub mod access;
pub mod backup;
pub mod content;
pub mod host_path;
pub mod ingress;
pub mod network;
pub mod notifier;
pub mod operator;
pub mod registry;
pub mod required_grant;
pub mod route;
pub mod service;
pub mod stack;
pub mod standalone;
pub mod volume_copy;
pub mod volume_move;
pub mod volume_pin;

use std::fmt;

use shoal_proto::time::Timestamp;

use self::service::resolve::ResolveError;
use self::service::revise::{ReviseError, ReviseRequest};
use crate::allocator::port::PortError;
use crate::allocator::subnet::SubnetError;
use crate::ids::IdSource;
use crate::state::{Conflict, State};

/// The inputs for planning a write.
#[derive(Debug)]
pub struct PlanContext<'a> {
    /// The state to plan against.
    pub state: &'a State,
    /// Source of ids for new objects.
    pub ids: &'a mut IdSource,
    /// Cluster time.
    pub now: Timestamp,
}

/// The effect of a request on one object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// The object already matched the request.
    Unchanged,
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
    Removed,
}

/// A rejected request. No part of it is applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct PlanError {
    /// The error category, for programs.
    pub kind: ErrorKind,
    /// The problem and its remedy, for the operator.
    pub message: String,
}

/// The category of a rejected request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    Invalid,
    /// The request refers to an object that does not exist.
    NotFound,
    /// A name, port or address is already in use.
    AlreadyInUse,
    /// The current state does not allow the request.
    FailedPrecondition,
    /// The request conflicts with a concurrent change and can be retried.
    Transient,
    /// A limit would be exceeded.
    LimitExceeded,
    /// The stored state is inconsistent.
    Internal,
}

impl PlanContext<'_> {
    /// Returns a request context for changing one service on behalf of `writer`.
    pub const fn revise_as<'p>(&'p mut self, writer: &'p str) -> ReviseRequest<'p> {
        ReviseRequest {
            state: self.state,
            ids: self.ids,
            now: self.now,
            writer,
        }
    }
}

impl ErrorKind {
    pub(crate) const fn error(self, message: String) -> PlanError {
        PlanError { kind: self, message }
    }
}

impl fmt::Display for ChangeKind {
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

impl From<&Conflict> for PlanError {
    fn from(conflict: &Conflict) -> Self {
        let kind = match conflict {
            Conflict::Version { .. } | Conflict::Status { .. } | Conflict::BlobGap { .. } => {
                ErrorKind::Transient
            }
            Conflict::Missing(_) => ErrorKind::NotFound,
            Conflict::Exists(_)
            | Conflict::NameTaken { .. }
            | Conflict::PortTaken { .. }
            | Conflict::AddressTaken { .. }
            | Conflict::SubnetTaken { .. } => ErrorKind::AlreadyInUse,
            Conflict::Referenced { .. } | Conflict::BlobMissing(_) | Conflict::BlobUsed { .. } => {
                ErrorKind::FailedPrecondition
            }
            Conflict::BlobDigest(_) | Conflict::ChangedTwice(_) => ErrorKind::Invalid,
            Conflict::Limit { .. } => ErrorKind::LimitExceeded,
        };
        kind.error(conflict.to_string())
    }
}

impl From<ReviseError> for PlanError {
    fn from(error: ReviseError) -> Self {
        let kind = match error {
            ReviseError::Spec(_)
            | ReviseError::Dependency(_)
            | ReviseError::UnknownPartner { .. }
            | ReviseError::Resolve(ResolveError::Ingress) => ErrorKind::Invalid,
            ReviseError::Resolve(_) | ReviseError::NotFound(_) | ReviseError::RevisionNotFound { .. } => {
                ErrorKind::NotFound
            }
            ReviseError::NameInUse(_)
            | ReviseError::Port(PortError::InUse { .. } | PortError::ModeConflict { .. }) => {
                ErrorKind::AlreadyInUse
            }
            ReviseError::Port(_) | ReviseError::Network(_) => ErrorKind::LimitExceeded,
            ReviseError::Privileged { .. }
            | ReviseError::PinnedTogether { .. }
            | ReviseError::PinnedWithoutLabel { .. }
            | ReviseError::NoPreviousRevision(_)
            | ReviseError::SameTemplate { .. }
            | ReviseError::OnlyRestarted(_)
            | ReviseError::NeverWorked { .. }
            | ReviseError::RolloutAction(_)
            | ReviseError::Release(_)
            | ReviseError::Job(_)
            | ReviseError::NotReplicated(_) => ErrorKind::FailedPrecondition,
        };
        kind.error(error.to_string())
    }
}

impl From<SubnetError> for PlanError {
    fn from(error: SubnetError) -> Self {
        let kind = match error {
            SubnetError::Overlap { .. } => ErrorKind::AlreadyInUse,
            SubnetError::Exhausted { .. } | SubnetError::NoIngressSubnet => ErrorKind::LimitExceeded,
            SubnetError::Invalid { .. }
            | SubnetError::Ipv6 { .. }
            | SubnetError::OutOfRange { .. }
            | SubnetError::GatewayOutsideSubnet { .. }
            | SubnetError::GatewayWithoutSubnet { .. } => ErrorKind::Invalid,
        };
        kind.error(error.to_string())
    }
}
