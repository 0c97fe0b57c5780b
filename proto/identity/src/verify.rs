//! The checks of a peer's certificate.
//!
//! Both sides check the chain and the cluster ID. Clients also check the server's role, node ID and validity period.
//! Addresses are never checked, because certificates contain none. Servers accept client certificates outside
//! their validity period, so that they can be renewed; `call_table.rs` decides which methods those may call.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error, OtherError, RootCertStore};

use super::certificate::{Certificate, MalformedCertificate, TrustedRoots};
use super::subject::{ExpectedPeer, ExpiryPolicy, Role};
use shoal_proto::digest::Digest;
use shoal_proto::id::{ClusterId, NodeId};
use shoal_proto::time::Timestamp;

/// The reason for rejecting a peer's certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    /// The certificate is not a well-formed Shoal certificate.
    #[error(transparent)]
    Malformed(#[from] MalformedCertificate),
    #[error(
        "the certificate of {0} was not signed by this cluster's certificate authority: it belongs to \
         another cluster, or a host missed a root rotation and must join again"
    )]
    UntrustedCa(String),
    #[error(
        "the manager's certificate authority does not match the join token (expected {0}): the token is \
         for another cluster, or the connection is being intercepted; the token was not sent"
    )]
    CaMismatch(Digest),
    /// The certificate was signed by a trusted CA, but for another cluster.
    #[error("the certificate is for cluster {found}, expected cluster {expected}")]
    WrongCluster {
        expected: ClusterId,
        /// The cluster in the certificate.
        found: ClusterId,
    },
    /// The server has an unexpected role.
    #[error("the certificate has role {found}, expected {expected}")]
    WrongRole {
        expected: Role,
        /// The role in the certificate.
        found: Role,
    },
    /// The server is an unexpected node.
    #[error(
        "connected to node {found}, expected node {expected}: check the address, and that no two hosts \
         share it"
    )]
    WrongNode {
        expected: NodeId,
        /// The ID in the certificate.
        found: String,
    },
    /// The certificate becomes valid in this many seconds.
    #[error(
        "the certificate is not valid for another {0} s: this host's clock is behind, or the managers' was ahead"
    )]
    NotYetValid(u64),
    #[error("the certificate of {identity} expired {ago_s} s ago: renew it, or check this host's clock")]
    Expired {
        /// The identity in the certificate.
        identity: String,
        /// Seconds since the expiry.
        ago_s: u64,
    },
}

impl From<VerifyError> for Error {
    fn from(error: VerifyError) -> Self {
        CertificateError::Other(OtherError(Arc::new(error))).into()
    }
}

/// Returns the crypto provider. It is passed explicitly to avoid depending on the process-wide default.
pub(super) fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    PROVIDER
        .get_or_init(|| Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .clone()
}

/// Verifies that one of the `trusted` roots signed the certificate. Callers check the validity period
/// separately.
pub(super) fn check_chain(
    trusted: &TrustedRoots,
    der: &CertificateDer<'_>,
) -> Result<Certificate, VerifyError> {
    let certificate = Certificate::from_der(der)?;
    let mut roots = RootCertStore::empty();
    let untrusted = || VerifyError::UntrustedCa(certificate.identity().to_string());
    roots.add_parsable_certificates(trusted.certificates());
    let parsed = ParsedCertificate::try_from(der).map_err(|_| MalformedCertificate::Encoding("DER"))?;
    // rustls also checks the validity period. Pass a time inside it, so that only the chain can fail.
    let verify_time = UnixTime::since_unix_epoch(Duration::from_millis(certificate.not_after().as_ms()));
    let algorithms = provider().signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], verify_time, algorithms)
        .map_err(|_| untrusted())?;
    Ok(certificate)
}

pub(super) fn check_not_before(certificate: &Certificate, now: Timestamp) -> Result<(), VerifyError> {
    match certificate.not_before().ms_since(now) {
        0 => Ok(()),
        early_ms => Err(VerifyError::NotYetValid(early_ms.div_ceil(1_000))),
    }
}

pub(super) fn check_cluster(certificate: &Certificate, expected: ClusterId) -> Result<(), VerifyError> {
    let found = certificate.identity().cluster;
    if found == expected {
        Ok(())
    } else {
        Err(VerifyError::WrongCluster { expected, found })
    }
}

pub(super) fn check_role(certificate: &Certificate, expected: Role) -> Result<(), VerifyError> {
    let found = certificate.identity().role();
    if found == expected {
        Ok(())
    } else {
        Err(VerifyError::WrongRole { expected, found })
    }
}

pub(super) fn check_not_expired(certificate: &Certificate, now: Timestamp) -> Result<(), VerifyError> {
    match now.ms_since(certificate.not_after()) {
        0 => Ok(()),
        ago_ms => Err(VerifyError::Expired {
            identity: certificate.identity().to_string(),
            ago_s: ago_ms.div_ceil(1_000),
        }),
    }
}

/// Checks a server certificate's cluster, role, node and validity period against `expect`.
pub(super) fn check_expected(
    certificate: &Certificate,
    expect: &ExpectedPeer,
    now: Timestamp,
) -> Result<(), VerifyError> {
    check_cluster(certificate, expect.cluster)?;
    check_role(certificate, expect.role)?;
    if let Some(expected) = expect.node
        && certificate.identity().node() != Some(expected)
    {
        let found = certificate.identity().subject.id().to_string();
        return Err(VerifyError::WrongNode { expected, found });
    }
    let key = certificate.key();
    match expect.expiry_policy {
        ExpiryPolicy::AcceptKey(recorded, next) if recorded == key || next == Some(key) => Ok(()),
        _ => check_not_before(certificate, now).and(check_not_expired(certificate, now)),
    }
}
