//! The TLS certificates of the ingress proxy, and the progress of their ACME orders.
//!
//! All times here are wall-clock times, because CAs and browsers use those.

use serde::{Deserialize, Serialize};

use crate::object::Meta;
use crate::sensitive::Sensitive;
use crate::time::Timestamp;

/// A certificate that an operator supplied, or that the leader orders and renews for one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    pub meta: Meta,
    /// The first DNS name in the certificate, which may be a wildcard. See also [`Self::is_outgoing`].
    pub name: String,
    /// `None` until the first order succeeds.
    pub issued: Option<IssuedCertificate>,
    /// `None` for a supplied certificate.
    pub acme: Option<AcmeProgress>,
}

/// Ends the name of an outgoing certificate. No DNS name has a `+`.
const OUTGOING: &str = "+outgoing";

impl Certificate {
    /// Returns whether this supplied certificate serves its hosts only until ACME has replaced it.
    pub fn is_outgoing(&self) -> bool {
        self.name.ends_with(OUTGOING)
    }
}

/// Returns the name that a certificate gets when it becomes outgoing. Its own is then free for an order.
pub fn outgoing_name(name: &str) -> String {
    format!("{name}{OUTGOING}")
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuedCertificate {
    /// The DNS names in lower case, such as `example.com` and `*.example.com`.
    pub hosts: Vec<String>,
    pub issuer: String,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
    pub pem: CertificatePem,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificatePem {
    /// The server's certificate, followed by the intermediate ones.
    pub chain: String,
    pub key: Sensitive,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeProgress {
    /// The directory of the CA that issued the certificate.
    pub directory: String,
    pub renew_at: Timestamp,
    /// When to request the CA's renewal information (ARI) again.
    pub check_at: Timestamp,
    pub order: Option<AcmeOrder>,
    pub failure: Option<AcmeFailure>,
}

/// An order in progress. It holds all that a new leader needs to continue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeOrder {
    pub url: String,
    /// The key of the new certificate.
    pub key_pem: Sensitive,
    pub challenge: Option<AcmeChallenge>,
    pub deadline: Timestamp,
}

/// An HTTP-01 challenge, which every proxy serves at `/.well-known/acme-challenge/TOKEN`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeChallenge {
    pub token: String,
    pub response: String,
}

/// The failed attempts since the last success.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeFailure {
    pub count: u32,
    /// The attempts that counted against the limits of the CA. Only these lengthen the backoff.
    pub charged: u32,
    pub since: Timestamp,
    pub retry_at: Timestamp,
    pub cause: AcmeFailureCause,
    /// The error of the last attempt, in the words of the CA if it gave one.
    pub detail: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AcmeFailureCause {
    NoDnsRecord,
    /// The host resolves to these addresses, at which another server responds or no ingress node is known.
    PointsElsewhere(Vec<String>),
    /// The CA cannot connect to port 80.
    PortBlocked,
    RateLimited,
    CaUnreachable,
    /// No proxy confirmed that it serves the challenge.
    NoProxy,
    Other,
}

/// Returns the wildcard name that covers `host`.
pub fn wildcard_of(host: &str) -> Option<String> {
    host.split_once('.').map(|(_, parent)| format!("*.{parent}"))
}
