//! The header that carries the original caller when a manager forwards a request to the leader.
//!
//! The header is trusted only from a manager. The leader authorizes the original caller again, so forwarding
//! does not grant the manager's permissions.
//!
//! The value has six fields: `KIND ID KEY_DIGEST VALIDITY ADDRESS SIGNED_AT`. `KIND` is `anonymous`, `local`
//! or a role.

use std::fmt::Write as _;

use tonic::metadata::{Ascii, MetadataValue};

use super::caller::{Caller, Principal, Validity};
use super::signed_at::SignedAt;
use super::subject::{Identity, Subject};
use shoal_proto::digest::Digest;
use shoal_proto::id::ClusterId;

/// The name of the header.
pub const FORWARDED_FOR: &str = "shoal-forwarded-for";
/// The header with the user name of a caller on the follower's Unix socket.
pub const FORWARDED_USER: &str = "shoal-forwarded-user";

impl Caller {
    /// Encodes this caller as a [`FORWARDED_FOR`] value. Fields are separated by spaces, and absent fields
    /// are `-`.
    pub fn to_forwarded(&self) -> MetadataValue<Ascii> {
        let mut text = String::new();
        let written = match &self.principal {
            Principal::Anonymous => write!(text, "anonymous -"),
            Principal::Local { uid: Some(uid) } => write!(text, "local {uid}"),
            Principal::Local { uid: None } => write!(text, "local -"),
            Principal::Member(identity) => write!(text, "{}", identity.subject),
        };
        written.expect("writing to a string does not fail");
        let key = self.key.map_or_else(|| "-".to_owned(), |key| key.to_string());
        let validity = match self.validity {
            Validity::Valid => "valid",
            Validity::Expired => "expired",
        };
        let address = self
            .address
            .map_or_else(|| "-".to_owned(), |address| address.to_string());
        write!(text, " {key} {validity} {address} {}", self.signed_at)
            .expect("writing to a string does not fail");
        text.parse()
            .expect("ids, digests and addresses are visible ascii")
    }
}

/// Parses a header that the manager `forwarder` sent. Returns `None` if it is malformed.
pub(super) fn parse(text: &str, cluster: ClusterId, forwarder: &Identity) -> Option<Caller> {
    let fields: Vec<&str> = text.split(' ').collect();
    let &[kind, id, key, validity, address, signed_at] = fields.as_slice() else {
        return None;
    };
    let principal = match kind {
        "anonymous" => Principal::Anonymous,
        "local" if id == "-" => Principal::Local { uid: None },
        "local" => Principal::Local {
            uid: Some(id.parse().ok()?),
        },
        role => Principal::Member(Identity {
            cluster,
            subject: Subject::parse(role, id).ok()?,
        }),
    };
    let validity = match validity {
        "valid" => Validity::Valid,
        "expired" => Validity::Expired,
        _ => return None,
    };
    let optional = |text: &str| if text == "-" { None } else { Some(text.to_owned()) };
    let key: Option<Digest> = optional(key).map(|text| text.parse()).transpose().ok()?;
    let address = optional(address).map(|text| text.parse()).transpose().ok()?;
    Some(Caller {
        principal,
        key,
        signed_at: SignedAt::parse(signed_at)?,
        validity,
        address,
        forwarded_by: forwarder.node(),
        unix_user: None,
        docker_socket: None,
        operator: None,
    })
}
