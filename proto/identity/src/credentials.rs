//! TLS credentials (trusted roots, certificate and private key) that can be replaced at runtime, and the
//! rustls configurations that use them.
//!
//! A replacement affects only new connections. All connections use TLS 1.3 with ALPN `h2`. Session resumption
//! and early data are disabled, so every connection verifies certificates in a full handshake.

use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use rustls::client::ResolvesClientCert;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ServerConfig, SignatureScheme};

use super::certificate::{Certificate, TrustedRoots};
use super::key::PrivateKey;
use super::subject::{ExpectedPeer, Identity};
use super::verify::{CallerVerifier, MemberVerifier, PinnedVerifier, VerifyError, check_chain};
use shoal_proto::digest::Digest;
use shoal_proto::id::ClusterId;

const ALPN: &[u8] = b"h2";

/// An error from combining roots, a certificate and a key.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// The certificate does not chain to a trusted root.
    #[error("the certificate was not issued by this certificate authority")]
    Chain(#[from] VerifyError),
    /// The private key does not match the certificate.
    #[error("the private key does not belong to the certificate of {0}")]
    KeyMismatch(Identity),
    /// rustls cannot load the private key.
    #[error("the private key cannot be used")]
    Key(#[source] rustls::Error),
}

/// A certificate with its private key and trusted roots. The constructor verifies that they match.
pub struct Credentials {
    roots: TrustedRoots,
    certificate: Certificate,
    key: PrivateKey,
    /// The chain and signing key in the form that rustls presents in a handshake.
    certified_key: Arc<CertifiedKey>,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Credentials({:?})", self.certificate)
    }
}

impl Credentials {
    /// Validates and combines the three parts.
    ///
    /// # Errors
    /// Fails if none of the roots signed the certificate, or the key does not match it.
    pub fn new(
        roots: impl Into<TrustedRoots>,
        certificate: Certificate,
        key: PrivateKey,
    ) -> Result<Self, CredentialsError> {
        let roots = roots.into();
        check_chain(&roots, certificate.der())?;
        if key.public_digest() != certificate.key() {
            return Err(CredentialsError::KeyMismatch(certificate.identity()));
        }
        let signer = provider()
            .key_provider
            .load_private_key(key.to_rustls())
            .map_err(CredentialsError::Key)?;
        // Include the roots, so that a joining client that has only the root digest can verify the chain.
        let chain = std::iter::once(certificate.der().clone())
            .chain(roots.certificates())
            .collect();
        let certified_key = Arc::new(CertifiedKey::new(chain, signer));
        Ok(Self {
            roots,
            certificate,
            key,
            certified_key,
        })
    }

    /// Returns the identity in the certificate.
    #[must_use]
    pub const fn identity(&self) -> Identity {
        self.certificate.identity()
    }

    /// Returns the cluster id in the certificate.
    #[must_use]
    pub const fn cluster(&self) -> ClusterId {
        self.certificate.identity().cluster
    }

    /// Returns the trusted roots.
    #[must_use]
    pub const fn roots(&self) -> &TrustedRoots {
        &self.roots
    }

    /// Returns the certificate.
    #[must_use]
    pub const fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Returns the private key.
    #[must_use]
    pub const fn key(&self) -> &PrivateKey {
        &self.key
    }
}

/// A shared handle to the current credentials. A swap is visible to all clones.
#[derive(Clone)]
pub struct LiveCredentials(Arc<ArcSwap<Credentials>>);

impl std::fmt::Debug for LiveCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.load().fmt(f)
    }
}

impl LiveCredentials {
    /// Creates a handle with the initial credentials.
    #[must_use]
    pub fn new(initial: Credentials) -> Self {
        Self(Arc::new(ArcSwap::from_pointee(initial)))
    }

    /// Returns the current credentials.
    #[must_use]
    pub fn load(&self) -> Arc<Credentials> {
        self.0.load_full()
    }

    /// Replaces the credentials for new connections.
    pub fn swap(&self, next: Credentials) {
        self.0.store(Arc::new(next));
    }

    /// Returns the TLS server configuration.
    #[must_use]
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
    #[must_use]
    pub(super) fn dial_config(&self, expect: ExpectedPeer) -> Arc<ClientConfig> {
        let verifier = Arc::new(MemberVerifier {
            live: self.clone(),
            expect,
        });
        client_config(verifier, Arc::new(CertResolver(self.clone())))
    }

    /// Returns a TLS client configuration that presents these credentials, and verifies the server against a
    /// join token's root digest.
    #[must_use]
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

/// Returns the crypto provider. It is passed explicitly to avoid depending on the process-wide default.
pub(super) fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    PROVIDER
        .get_or_init(|| Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .clone()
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
