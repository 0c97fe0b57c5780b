//! Converts internal errors to gRPC statuses, so that all handlers use the same codes.
//!
//! | code | meaning |
//! | --- | --- |
//! | `NotFound` | The named object does not exist. |
//! | `AlreadyExists` | The name or port is in use. |
//! | `InvalidArgument` | The request itself is invalid. |
//! | `PermissionDenied` | The caller lacks the role or the grant. |
//! | `FailedPrecondition` | The current state does not allow the request. |
//! | `Aborted` | The object has changed since it was read. |
//! | `ResourceExhausted` | A limit is exceeded, or a disk is full. |
//! | `Unavailable` | There is no leader. The client should retry. |

use shoal_core::ops::{ErrorKind, PlanError};
use shoal_core::state::{Conflict, EncodeError};
use shoal_proto::level::{self, Addition};
use shoal_proto::wire::{NO_QUORUM_METADATA, OUTCOME_UNKNOWN_METADATA};
use tonic::{Code, Status};

use crate::ca::AdmissionError;
use crate::raft::{MembershipError, RequestError};

/// Converts the error of a request that the core rejected.
pub(crate) fn from_rejection(error: impl Into<PlanError>) -> Status {
    let PlanError { kind, message } = error.into();
    match kind {
        ErrorKind::Invalid => Status::invalid_argument(message),
        ErrorKind::NotFound => Status::not_found(message),
        ErrorKind::AlreadyInUse => Status::already_exists(message),
        ErrorKind::FailedPrecondition => Status::failed_precondition(message),
        ErrorKind::Transient => Status::aborted(message),
        ErrorKind::LimitExceeded => Status::resource_exhausted(message),
        ErrorKind::Internal => Status::internal(message),
    }
}

/// Converts a failed guard (a precondition of a write), with a remedy where there is one.
pub(crate) fn from_conflict(conflict: &Conflict) -> Status {
    match conflict {
        Conflict::Referenced { .. } => {
            Status::failed_precondition(format!("{conflict}: remove or change that first"))
        }
        Conflict::NameTaken { name, holder, .. } => {
            let text = format!(
                "name {name:?} is already in use by {holder}: choose another name, or remove that first"
            );
            Status::already_exists(text)
        }
        other => from_rejection(other),
    }
}

/// Converts an error that no request should cause.
pub(crate) fn internal(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}

impl From<RequestError> for Status {
    fn from(error: RequestError) -> Self {
        let code = match error {
            RequestError::NotLeader { .. }
            | RequestError::NoQuorum { .. }
            | RequestError::OutcomeUnknown { .. }
            | RequestError::LeaderUnconfirmed { .. }
            | RequestError::Stopped { .. } => Code::Unavailable,
            RequestError::DiskFull { .. }
            | RequestError::DisksFull { .. }
            | RequestError::TooLarge { .. } => Code::ResourceExhausted,
        };
        let status = Self::new(code, error.to_string());
        match error {
            RequestError::OutcomeUnknown { .. } => with_unknown_outcome(status),
            _ => status,
        }
    }
}

impl From<MembershipError> for Status {
    fn from(error: MembershipError) -> Self {
        let code = match error {
            MembershipError::NotLeader { .. } | MembershipError::Failed(_) => Code::Unavailable,
            MembershipError::WouldLoseQuorum(_)
            | MembershipError::NotCaughtUp { .. }
            | MembershipError::TooSlow(_) => Code::FailedPrecondition,
            // A joining manager does not retry after this code.
            MembershipError::Unreachable(_) => Code::InvalidArgument,
            MembershipError::Unknown(_) => Code::NotFound,
            MembershipError::Conflict(_) => Code::AlreadyExists,
        };
        Self::new(code, error.to_string())
    }
}

/// Marks the error of a request that may have reached the leader's log.
pub(crate) fn with_unknown_outcome(mut status: Status) -> Status {
    status.metadata_mut().insert(OUTCOME_UNKNOWN_METADATA, 1.into());
    status
}

/// Returns the status for a request that fails immediately, because quorum has been lost for longer than an
/// election takes.
pub(crate) fn quorum_lost(message: String) -> Status {
    let mut status = Status::unavailable(message);
    status.metadata_mut().insert(NO_QUORUM_METADATA, 1.into());
    status
}

/// Converts the error of a proposal that cannot be encoded as a log entry.
pub(crate) fn from_encode_error(error: EncodeError) -> Status {
    match &error {
        EncodeError::Limit(limit) => Status::resource_exhausted(format!(
            "the change is too large for one write: {limit}. Move large values from the environment and labels into \
             configs, or deploy a stack in parts with --only"
        )),
        EncodeError::Content(level::EncodeError::Level(addition)) => upgrade_required(addition),
        EncodeError::Content(_) | EncodeError::Io(_) => Status::internal(error.to_string()),
    }
}

/// Returns the status for a request that needs a feature above the cluster's level.
pub(crate) fn upgrade_required(addition: &Addition) -> Status {
    Status::failed_precondition(level::upgrade_needed(addition.feature, addition.level))
}

impl From<AdmissionError> for Status {
    fn from(error: AdmissionError) -> Self {
        let code = match error {
            AdmissionError::NoCluster => Code::Unavailable,
            AdmissionError::TokenRequired
            | AdmissionError::Token(_)
            | AdmissionError::OtherNode(_)
            | AdmissionError::OperatorToken { .. }
            | AdmissionError::OperatorKey
            | AdmissionError::UnknownOperator => Code::PermissionDenied,
            AdmissionError::NodeRemoved(_)
            | AdmissionError::StaleKey(_)
            | AdmissionError::AddressInCluster { .. }
            | AdmissionError::ClockBehind { .. }
            | AdmissionError::ManagerTooOld { .. }
            | AdmissionError::AgentTooOld
            | AdmissionError::NotReconnectable(_)
            | AdmissionError::ClonedHost(_)
            | AdmissionError::FormerManager => Code::FailedPrecondition,
            AdmissionError::ClusterFull(_) | AdmissionError::LimitExceeded { .. } => Code::ResourceExhausted,
        };
        Self::new(code, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_only_a_write_that_may_still_be_committed() {
        let is_marked = |error| {
            Status::from(error)
                .metadata()
                .contains_key(OUTCOME_UNKNOWN_METADATA)
        };
        let reason = "the leader changed".to_owned();
        assert!(is_marked(RequestError::OutcomeUnknown { reason }));
        assert!(!is_marked(RequestError::NotLeader { leader: None }));
    }
}
