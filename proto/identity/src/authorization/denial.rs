//! Describes a denied call to the client and to the audit log.

use std::time::Duration;

use http_body_util::BodyExt as _;
use shoal_proto::limits::{CALL_BYTES_MAX, FRAME_HEADER_BYTES};
use shoal_proto::wire::schema::object_name;
use tonic::body::Body;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::call_table::{AccessDenied, find_rule};
use crate::caller::{Caller, Principal};
use crate::subject::Role;

/// The gRPC metadata key for the machine-readable reason of a denial, such as `removed`, `expired` or
/// `superseded`.
pub const DENIED_METADATA: &str = "shoal-denied";

/// Maximum number of characters that a denial quotes from the request.
const QUOTED_CHARS_MAX: usize = 200;
/// How long a denial waits for the request's first message.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// A call that the authorization layer denied.
#[derive(Debug, Clone)]
pub struct DeniedCall {
    /// The sender.
    pub caller: Caller,
    /// The call in command-line form, such as `service rm web`, or the method's path.
    pub action: String,
    /// The name of the object in the request. Empty if it has none.
    pub object: String,
    /// Why the call is denied.
    pub reason: String,
}

impl DeniedCall {
    pub(super) fn new(caller: &Caller, method: &str, reason: &str) -> Self {
        let action = find_rule(method).map_or(method, |rule| rule.action);
        Self {
            caller: caller.clone(),
            action: action.chars().take(QUOTED_CHARS_MAX).collect(),
            object: String::new(),
            reason: reason.to_owned(),
        }
    }

    /// Describes a denial by the call table. An operator gets its own remedy, because it cannot simply join
    /// again.
    pub(super) fn for_denial(caller: &Caller, method: &str, denied: AccessDenied) -> Self {
        let reason = match (caller.role(), denied) {
            (Some(Role::Operator), AccessDenied::Removed) => {
                "its access was revoked; ask an admin for a new token"
            }
            (Some(Role::Operator), AccessDenied::Superseded) => {
                "its certificate is not on record, because it was replaced or is newer than a restored backup; ask an \
                 admin for a new token"
            }
            (_, AccessDenied::Unconfirmed) if let Some(operator) = &caller.operator => {
                &denied.to_string().replace("NAME", &operator.display_name())
            }
            _ => &denied.to_string(),
        };
        Self::new(caller, method, reason)
    }

    /// Takes the object's name from the first message of the request, if that arrives in time.
    pub(super) async fn read_object(&mut self, method: &str, body: Body) {
        let message = tokio::time::timeout(READ_TIMEOUT, first_message(body)).await;
        if let Some(name) = message
            .ok()
            .flatten()
            .and_then(|message| object_name(method, &message))
        {
            self.object = name.chars().take(QUOTED_CHARS_MAX).collect();
            self.action = format!("{} {}", self.action, self.object);
        }
    }

    /// Returns the gRPC status for the client, with a label for the reason in its metadata.
    pub(super) fn to_status(&self, denied: AccessDenied) -> Status {
        let (code, label) = match denied {
            AccessDenied::Unlisted => (Code::PermissionDenied, "unlisted"),
            AccessDenied::Anonymous => (Code::Unauthenticated, "anonymous"),
            AccessDenied::Role
            | AccessDenied::NeedsRole(_)
            | AccessDenied::RightsReduced
            | AccessDenied::DockerSocket => (Code::PermissionDenied, "role"),
            AccessDenied::Expired => (Code::Unauthenticated, "expired"),
            AccessDenied::AccessExpired => (Code::PermissionDenied, "access-expired"),
            AccessDenied::Unconfirmed => (Code::PermissionDenied, "unconfirmed"),
            AccessDenied::Unknown => (Code::Unavailable, "unknown"),
            AccessDenied::Removed => (Code::PermissionDenied, "removed"),
            AccessDenied::Superseded => (Code::PermissionDenied, "superseded"),
        };
        let mut status = Status::new(code, denial_message(&self.caller, &self.action, &self.reason));
        status
            .metadata_mut()
            .insert(DENIED_METADATA, MetadataValue::from_static(label));
        status
    }
}

/// Reads the first gRPC message of a request body. Returns `None` if the body ends first or is too large.
async fn first_message(mut body: Body) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    while bytes.len() <= CALL_BYTES_MAX {
        bytes.extend_from_slice(body.frame().await?.ok()?.data_ref()?);
        // A message starts with a compression flag and its length as a big-endian `u32`.
        if let Some((&[_, length @ ..], rest)) = bytes.split_first_chunk::<FRAME_HEADER_BYTES>()
            && let Some(message) = rest.get(..u32::from_be_bytes(length) as usize)
        {
            return Some(message.to_vec());
        }
    }
    None
}

/// Returns the error message for a denied `action`, which names the caller and its role.
pub fn denial_message(caller: &Caller, action: &str, reason: &str) -> String {
    let caller = match (&caller.principal, &caller.operator) {
        (_, Some(socket)) if caller.docker_socket.is_some() => {
            format!(
                "the Docker API socket of {} ({})",
                socket.display_name(),
                socket.rights.role
            )
        }
        (_, Some(operator)) => format!("operator {} ({})", operator.display_name(), operator.rights.role),
        (Principal::Member(identity), None) => format!("{} {}", identity.role(), identity.subject.id()),
        (Principal::Local { .. }, None) => "a local process".to_owned(),
        (Principal::Anonymous, None) => "an anonymous caller".to_owned(),
    };
    format!("`{action}` is denied to {caller}: {reason}")
}

/// Returns whether a request was denied because the caller was removed from the cluster. A daemon then logs
/// this once and exits with a dedicated exit code.
pub fn is_removed(status: &Status) -> bool {
    has_label(status, "removed")
}

/// Returns whether a request was denied because the caller's certificate has expired. The caller must renew
/// it first.
pub fn is_expired(status: &Status) -> bool {
    has_label(status, "expired")
}

fn has_label(status: &Status, label: &str) -> bool {
    status
        .metadata()
        .get(DENIED_METADATA)
        .is_some_and(|found| found == label)
}
