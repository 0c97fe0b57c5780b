//! The rustls configurations of servers and clients, and their certificate verifiers.
//!
//! All connections use TLS 1.3 with ALPN `h2`. Session resumption and early data are disabled, so every
//! connection verifies certificates in a full handshake.

use std::sync::{Arc, OnceLock};

use rustls::client::ResolvesClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::verify_tls13_signature;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme};
use shoal_proto::digest::Digest;
use shoal_proto::id::ClusterId;
use shoal_proto::time::Timestamp;

use super::certificate::RootCertificate;
use super::clock::from_unix;
use super::credentials::LiveCredentials;
use super::subject::{ExpectedPeer, Role};
use super::verify::{
    VerifyError, check_chain, check_cluster, check_expected, check_not_before, check_not_expired, check_role,
    provider,
};

const ALPN: &[u8] = b"h2";

impl LiveCredentials {
    /// Returns the TLS server configuration.
    pub(super) fn accept_config(&self) -> Arc<ServerConfig> {
        let verifier = Arc::new(CallerVerifier { live: self.clone() });
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("the provider has tls 1.3 suites")
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(CertResolver(self.clone())));
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.max_early_data_size = 0;
        Arc::new(config)
    }

    /// Returns a TLS client configuration that accepts only a server that matches `expect`.
    pub(super) fn dial_config(&self, expect: ExpectedPeer) -> Arc<ClientConfig> {
        let verifier = Arc::new(MemberVerifier {
            live: self.clone(),
            expect,
        });
        client_config(verifier, Arc::new(CertResolver(self.clone())))
    }

    /// Returns a TLS client configuration that presents these credentials, and verifies the server against a
    /// join token's root digest.
    pub(super) fn pinned_config(&self, verifier: Arc<PinnedVerifier>) -> Arc<ClientConfig> {
        client_config(verifier, Arc::new(CertResolver(self.clone())))
    }
}

/// Returns a TLS client configuration for joining without a client certificate.
pub(super) fn anonymous_config(verifier: Arc<PinnedVerifier>) -> Arc<ClientConfig> {
    client_config(verifier, Arc::new(NoClientCert))
}

/// Returns a verifier that trusts only the root certificate with this digest, as taken from a join token.
pub(super) fn pinned_verifier(digest: Digest) -> Arc<PinnedVerifier> {
    Arc::new(PinnedVerifier {
        digest,
        verified: OnceLock::new(),
    })
}

fn client_config(
    verifier: Arc<dyn ServerCertVerifier>,
    resolver: Arc<dyn ResolvesClientCert>,
) -> Arc<ClientConfig> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the provider has tls 1.3 suites")
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_cert_resolver(resolver);
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    config.enable_early_data = false;
    config.enable_sni = false;
    Arc::new(config)
}

/// Presents the current certificate in each handshake, so that a swap needs no new TLS configuration.
#[derive(Debug)]
struct CertResolver(LiveCredentials);

impl ResolvesServerCert for CertResolver {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.load().certified_key.clone())
    }
}

impl ResolvesClientCert for CertResolver {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.load().certified_key.clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[derive(Debug)]
struct NoClientCert;

impl ResolvesClientCert for NoClientCert {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        None
    }

    fn has_certs(&self) -> bool {
        false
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
struct CallerVerifier {
    live: LiveCredentials,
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
struct MemberVerifier {
    live: LiveCredentials,
    expect: ExpectedPeer,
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
    digest: Digest,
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
