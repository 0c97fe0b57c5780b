//! Custom rustls certificate verifiers.
//!
//! They check the chain and the cluster ID. Clients also check the server's role, node ID and validity period.
//! Addresses are never checked, because certificates contain none. Servers accept client certificates outside
//! their validity period, so that they can be renewed; `call_table.rs` decides which methods those may call.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::verify_tls13_signature;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};

use super::certificate::{Certificate, MalformedCertificate, RootCertificate, TrustedRoots};
use super::clock::from_unix;
use super::credentials::{LiveCredentials, provider};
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
    /// The certificate was signed by an untrusted CA.
    #[error(
        "the certificate of {0} was not signed by this cluster's certificate authority: it belongs to \
         another cluster, or a host missed a root rotation and must join again"
    )]
    UntrustedCa(String),
    /// The manager's CA does not match the digest in the join token.
    #[error(
        "the manager's certificate authority does not match the join token (expected {0}): the token is \
         for another cluster, or the connection is being intercepted; the token was not sent"
    )]
    CaMismatch(Digest),
    /// The certificate was signed by a trusted CA, but for another cluster.
    #[error("the certificate is for cluster {found}, expected cluster {expected}")]
    WrongCluster {
        /// The expected cluster.
        expected: ClusterId,
        /// The cluster in the certificate.
        found: ClusterId,
    },
    /// The server has an unexpected role.
    #[error("the certificate has role {found}, expected {expected}")]
    WrongRole {
        /// The expected role.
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
        /// The expected node.
        expected: NodeId,
        /// The ID in the certificate.
        found: String,
    },
    /// The certificate becomes valid in this many seconds.
    #[error(
        "the certificate is not valid for another {0} s: this host's clock is behind, or the managers' was ahead"
    )]
    NotYetValid(u64),
    /// The certificate has expired.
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

fn check_not_before(certificate: &Certificate, now: Timestamp) -> Result<(), VerifyError> {
    match certificate.not_before().ms_since(now) {
        0 => Ok(()),
        early_ms => Err(VerifyError::NotYetValid(early_ms.div_ceil(1_000))),
    }
}

fn check_cluster(certificate: &Certificate, expected: ClusterId) -> Result<(), VerifyError> {
    let found = certificate.identity().cluster;
    if found == expected {
        Ok(())
    } else {
        Err(VerifyError::WrongCluster { expected, found })
    }
}

fn check_role(certificate: &Certificate, expected: Role) -> Result<(), VerifyError> {
    let found = certificate.identity().role();
    if found == expected {
        Ok(())
    } else {
        Err(VerifyError::WrongRole { expected, found })
    }
}

fn check_not_expired(certificate: &Certificate, now: Timestamp) -> Result<(), VerifyError> {
    match now.ms_since(certificate.not_after()) {
        0 => Ok(()),
        ago_ms => Err(VerifyError::Expired {
            identity: certificate.identity().to_string(),
            ago_s: ago_ms.div_ceil(1_000),
        }),
    }
}

/// Checks a server certificate's cluster, role, node and validity period against `expect`.
fn check_expected(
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

/// Implements the methods common to all verifiers: TLS 1.3 only, with ECDSA P-256 signatures.
macro_rules! tls13_only {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _cert: &CertificateDer<'_>,
            _dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("TLS 1.2 is not supported".to_owned()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(
                message,
                cert,
                dss,
                &provider().signature_verification_algorithms,
            )
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ECDSA_NISTP256_SHA256]
        }
    };
}

/// Verifies client certificates on a server. A certificate is optional, but must belong to this cluster if
/// present.
#[derive(Debug)]
pub(super) struct CallerVerifier {
    pub(super) live: LiveCredentials,
}

impl ClientCertVerifier for CallerVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let current = self.live.load();
        let certificate = check_chain(current.roots(), end_entity)?;
        check_cluster(&certificate, current.cluster())?;
        Ok(ClientCertVerified::assertion())
    }

    tls13_only!();
}

/// Verifies the server certificate for a client that is a cluster member.
#[derive(Debug)]
pub(super) struct MemberVerifier {
    pub(super) live: LiveCredentials,
    pub(super) expect: ExpectedPeer,
}

impl ServerCertVerifier for MemberVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let certificate = check_chain(self.live.load().roots(), end_entity)?;
        check_expected(&certificate, &self.expect, from_unix(now))?;
        Ok(ServerCertVerified::assertion())
    }

    tls13_only!();
}

/// Verifies the server certificate for a client that has only a join token. The presented chain must contain
/// the root that the token pins, and the leaf must be a manager certificate signed by that root.
#[derive(Debug)]
pub(super) struct PinnedVerifier {
    pub(super) digest: Digest,
    /// The matching root and the cluster ID, set by the first successful handshake.
    pub(super) verified: OnceLock<(RootCertificate, ClusterId)>,
}

impl PinnedVerifier {
    fn check(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: Timestamp,
    ) -> Result<(), VerifyError> {
        let mismatch = || VerifyError::CaMismatch(self.digest);
        let root = intermediates
            .iter()
            .find(|der| Digest::of(der) == self.digest)
            .ok_or_else(mismatch)?;
        let root = RootCertificate::from_der(root)?;
        let certificate = check_chain(&root.clone().into(), leaf).map_err(|_| mismatch())?;
        check_role(&certificate, Role::Manager)?;
        check_not_before(&certificate, now)?;
        check_not_expired(&certificate, now)?;
        // The value is already set on a reconnect. The digest pins the root, so it cannot differ.
        let _ = self.verified.set((root, certificate.identity().cluster));
        Ok(())
    }
}

impl ServerCertVerifier for PinnedVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(end_entity, intermediates, from_unix(now))?;
        Ok(ServerCertVerified::assertion())
    }

    tls13_only!();
}
