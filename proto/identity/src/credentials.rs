//! TLS credentials (trusted roots, certificate and private key) that can be replaced at runtime. A replacement
//! affects only new connections.

use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::sign::CertifiedKey;
use shoal_proto::id::ClusterId;

use super::certificate::{Certificate, TrustedRoots};
use super::key::PrivateKey;
use super::subject::Identity;
use super::verify::{VerifyError, check_chain, provider};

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
    pub(super) certified_key: Arc<CertifiedKey>,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Credentials({:?})", self.certificate)
    }
}

impl Credentials {
    /// Validates and combines the three parts.
    ///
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
    pub const fn identity(&self) -> Identity {
        self.certificate.identity()
    }

    /// Returns the cluster id in the certificate.
    pub const fn cluster(&self) -> ClusterId {
        self.certificate.identity().cluster
    }

    pub const fn roots(&self) -> &TrustedRoots {
        &self.roots
    }

    pub const fn certificate(&self) -> &Certificate {
        &self.certificate
    }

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
    pub fn new(initial: Credentials) -> Self {
        Self(Arc::new(ArcSwap::from_pointee(initial)))
    }

    pub fn load(&self) -> Arc<Credentials> {
        self.0.load_full()
    }

    /// Replaces the credentials for new connections.
    pub fn swap(&self, next: Credentials) {
        self.0.store(Arc::new(next));
    }
}
