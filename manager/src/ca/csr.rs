//! Parses certificate signing requests (CSRs). Verifies proof of possession, extracts the public key and
//! ignores all other fields.

use rcgen::{PublicKeyData as _, SubjectPublicKeyInfo};
use shoal_proto::digest::Digest;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::FromDer as _;

/// Maximum size of a CSR. Larger ones are rejected before parsing.
pub const CSR_MAX_BYTES: usize = 4 * 1_024;
/// Length of an uncompressed P-256 public key: a tag byte and two coordinates.
const POINT_LEN: usize = 65;

/// The reason why a CSR is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CsrError {
    /// The CSR exceeds the size limit.
    #[error("the certificate request is too large ({0} bytes): the limit is {CSR_MAX_BYTES} bytes")]
    TooLong(usize),
    #[error("the certificate request is not PKCS#10 in DER")]
    Encoding,
    #[error("the certificate request's key is not ECDSA P-256, the only kind accepted")]
    KeyType,
    /// The signature does not match the CSR's own key.
    #[error("the certificate request is not signed by its own key")]
    BadSignature,
}

/// A public key from a CSR with a verified proof of possession.
#[derive(Debug, Clone)]
pub struct PublicKey {
    spki: SubjectPublicKeyInfo,
    digest: Digest,
}

impl PublicKey {
    /// Parses and verifies a DER-encoded CSR.
    ///
    /// Fails unless the CSR is for a P-256 key and is signed by that key.
    pub fn from_csr(der: &[u8]) -> Result<Self, CsrError> {
        if der.len() > CSR_MAX_BYTES {
            return Err(CsrError::TooLong(der.len()));
        }
        let (rest, request) = X509CertificationRequest::from_der(der).map_err(|_| CsrError::Encoding)?;
        if !rest.is_empty() {
            return Err(CsrError::Encoding);
        }
        let info = &request.certification_request_info.subject_pki;
        // Check the key type before the signature. Verifying a huge key of another type would let a sender
        // waste the manager's CPU.
        let spki = SubjectPublicKeyInfo::from_der(info.raw).map_err(|_| CsrError::KeyType)?;
        if spki.algorithm() != &rcgen::PKCS_ECDSA_P256_SHA256 || spki.der_bytes().len() != POINT_LEN {
            return Err(CsrError::KeyType);
        }
        request.verify_signature().map_err(|_| CsrError::BadSignature)?;
        Ok(Self {
            digest: Digest::of(info.raw),
            spki,
        })
    }

    /// Returns the SHA-256 of the DER-encoded `SubjectPublicKeyInfo`.
    pub const fn digest(&self) -> Digest {
        self.digest
    }

    pub(super) const fn spki(&self) -> &SubjectPublicKeyInfo {
        &self.spki
    }
}
