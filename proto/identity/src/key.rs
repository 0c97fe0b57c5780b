//! P-256 private keys and certificate signing requests (CSRs).
//!
//! A CSR carries the public key and proves possession of the private key. Its subject is empty, because the
//! CA assigns the identity and would not trust a requested one.

use rcgen::{CertificateParams, DistinguishedName, PublicKeyData};
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use zeroize::Zeroizing;

use shoal_proto::digest::Digest;

/// A failure to generate, parse or sign with a private key.
#[derive(Debug, thiserror::Error)]
#[error("private key: {problem}")]
pub struct KeyError {
    problem: &'static str,
    #[source]
    source: rcgen::Error,
}

/// A P-256 private key. Its `Debug` output shows only the public key digest. Its PKCS#8 encoding and its PEM
/// and DER exports are zeroized on drop.
pub struct PrivateKey {
    pair: Zeroizing<rcgen::KeyPair>,
}

impl std::fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PrivateKey({})", self.public_digest())
    }
}

impl PrivateKey {
    fn new(pair: rcgen::KeyPair) -> Self {
        let pair = Zeroizing::new(pair);
        Self { pair }
    }

    /// Generates a key from the system's random number generator.
    ///
    /// Fails if the random number generator is unavailable.
    pub fn generate() -> Result<Self, KeyError> {
        let pair =
            rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(|source| KeyError {
                problem: "cannot be generated",
                source,
            })?;
        Ok(Self::new(pair))
    }

    /// Parses a key from PKCS#8 PEM.
    ///
    /// Fails if the input is not a P-256 key.
    pub fn from_pem(pem: &str) -> Result<Self, KeyError> {
        let pair = rcgen::KeyPair::from_pkcs8_pem_and_sign_algo(pem, &rcgen::PKCS_ECDSA_P256_SHA256)
            .map_err(|source| KeyError {
                problem: "is not a P-256 key in PKCS#8 PEM",
                source,
            })?;
        Ok(Self::new(pair))
    }

    /// Parses a key from PKCS#8 DER.
    ///
    /// Fails if the input is not a P-256 key.
    pub fn from_der(der: &[u8]) -> Result<Self, KeyError> {
        let der = PrivatePkcs8KeyDer::from(der);
        let pair = rcgen::KeyPair::from_pkcs8_der_and_sign_algo(&der, &rcgen::PKCS_ECDSA_P256_SHA256)
            .map_err(|source| KeyError {
                problem: "is not a P-256 key in PKCS#8 DER",
                source,
            })?;
        Ok(Self::new(pair))
    }

    /// Encodes the key as PKCS#8 PEM.
    pub fn to_pem(&self) -> Zeroizing<String> {
        Zeroizing::new(self.pair.serialize_pem())
    }

    /// Encodes the key as PKCS#8 DER.
    pub fn to_der(&self) -> Zeroizing<Vec<u8>> {
        Zeroizing::new(self.pair.serialize_der())
    }

    /// Returns the SHA-256 digest of the public key (DER SubjectPublicKeyInfo). The cluster state identifies
    /// keys by this digest.
    pub fn public_digest(&self) -> Digest {
        Digest::of(&self.pair.subject_public_key_info())
    }

    /// Creates a DER-encoded PKCS#10 CSR with an empty subject.
    ///
    /// Fails if the CSR cannot be signed.
    pub fn signing_request(&self) -> Result<Vec<u8>, KeyError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        let signing_request = params
            .serialize_request(self.signer())
            .map_err(|source| KeyError {
                problem: "cannot sign a certificate request",
                source,
            })?;
        Ok(signing_request.der().to_vec())
    }

    /// Returns the key pair, which the CA needs to sign certificates.
    pub fn signer(&self) -> &rcgen::KeyPair {
        &self.pair
    }

    pub(super) fn to_rustls(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(self.pair.serialize_der()))
    }
}
