//! Parses Shoal's X.509 certificates into an identity, a key digest and a validity period.
//!
//! Parsing does not establish trust. `verify.rs` verifies certificates.

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::prelude::{FromDer, X509Certificate, X509Name};

use super::signed_at::SignedAt;
use super::subject::{Identity, Subject};
use shoal_proto::digest::Digest;
use shoal_proto::time::Timestamp;

/// The last line of a PEM-encoded certificate.
pub(super) const PEM_END: &str = "-----END CERTIFICATE-----\n";

/// An error from parsing a Shoal certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MalformedCertificate {
    /// The input is not an X.509 certificate in the named encoding.
    #[error("not an x509 certificate in {0}")]
    Encoding(&'static str),
    /// The subject lacks the cluster, id or role, or has one of them twice.
    #[error("the certificate's subject must hold exactly one {0}")]
    Subject(&'static str),
    /// The subject's cluster, id or role is invalid.
    #[error("the certificate's subject has an invalid {part}: {value:?}")]
    Value {
        /// The name of the invalid part.
        part: &'static str,
        /// The invalid value.
        value: String,
    },
}

/// A node or operator certificate, with its parsed fields.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificate {
    der: CertificateDer<'static>,
    identity: Identity,
    key: Digest,
    signed_at: SignedAt,
    not_before: Timestamp,
    not_after: Timestamp,
}

impl std::fmt::Debug for Certificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "Certificate({}, until {})",
            self.identity,
            self.not_after.as_ms()
        )
    }
}

impl Certificate {
    /// Parses a DER-encoded certificate.
    ///
    /// Fails if the input is not a certificate, or its subject lacks a valid cluster, id or role.
    pub fn from_der(der: &[u8]) -> Result<Self, MalformedCertificate> {
        let (rest, parsed) =
            X509Certificate::from_der(der).map_err(|_| MalformedCertificate::Encoding("DER"))?;
        if !rest.is_empty() {
            return Err(MalformedCertificate::Encoding("DER"));
        }
        Ok(Self {
            der: CertificateDer::from(der.to_vec()),
            identity: read_subject(parsed.subject())?,
            key: Digest::of(parsed.public_key().raw),
            signed_at: read_signed_at(parsed.subject()).unwrap_or_default(),
            not_before: to_timestamp(parsed.validity().not_before.timestamp()),
            not_after: to_timestamp(parsed.validity().not_after.timestamp()),
        })
    }

    /// Parses the first certificate in a PEM document.
    ///
    /// Fails like [`Certificate::from_der`].
    pub fn from_pem(pem: &str) -> Result<Self, MalformedCertificate> {
        Self::from_der(&first_in_pem(pem)?)
    }

    pub const fn der(&self) -> &CertificateDer<'static> {
        &self.der
    }

    pub fn to_pem(&self) -> String {
        to_pem(&self.der)
    }

    pub const fn identity(&self) -> Identity {
        self.identity
    }

    /// Returns the SHA-256 of the public key (DER-encoded SubjectPublicKeyInfo).
    pub const fn key(&self) -> Digest {
        self.key
    }

    /// Returns the signer's position in the Raft log at the time of signing.
    pub const fn signed_at(&self) -> SignedAt {
        self.signed_at
    }

    /// Returns the start of the validity period.
    pub const fn not_before(&self) -> Timestamp {
        self.not_before
    }

    /// Returns the end of the validity period.
    pub const fn not_after(&self) -> Timestamp {
        self.not_after
    }

    /// Returns the time to renew: halfway between issuance and expiry, disregarding the backdating.
    pub fn renew_at(&self) -> Timestamp {
        let issued = self.not_before + BACK_DATED_MS;
        issued + self.not_after.ms_since(issued) / 2
    }

    /// Returns whether `now` is within the validity period.
    pub fn is_valid_at(&self, now: Timestamp) -> bool {
        (self.not_before..=self.not_after).contains(&now)
    }
}

/// How far a certificate's validity is backdated, so that a host with a slow clock accepts it.
pub const BACK_DATED_MS: u64 = 3_600_000;

/// The root certificate of a cluster's CA.
#[derive(Clone, PartialEq, Eq)]
pub struct RootCertificate(CertificateDer<'static>);

impl std::fmt::Debug for RootCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "RootCertificate({})", self.digest())
    }
}

impl RootCertificate {
    /// Parses a DER-encoded root certificate.
    ///
    /// Fails if the input is not a certificate.
    pub fn from_der(der: &[u8]) -> Result<Self, MalformedCertificate> {
        X509Certificate::from_der(der).map_err(|_| MalformedCertificate::Encoding("DER"))?;
        Ok(Self(CertificateDer::from(der.to_vec())))
    }

    /// Parses the first certificate in a PEM document.
    ///
    /// Fails if the input is not a certificate.
    pub fn from_pem(pem: &str) -> Result<Self, MalformedCertificate> {
        Self::from_der(&first_in_pem(pem)?)
    }

    pub const fn der(&self) -> &CertificateDer<'static> {
        &self.0
    }

    pub fn to_pem(&self) -> String {
        to_pem(&self.0)
    }

    /// Returns the SHA-256 of the certificate, which join tokens contain.
    pub fn digest(&self) -> Digest {
        Digest::of(&self.0)
    }
}

/// The trusted root certificates: one, or two during a CA rotation. Never empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrustedRoots(Vec<RootCertificate>);

impl From<RootCertificate> for TrustedRoots {
    fn from(root: RootCertificate) -> Self {
        Self(vec![root])
    }
}

impl TrustedRoots {
    /// Parses all certificates in a PEM document. Returns `None` if there are none.
    ///
    /// Fails if a certificate is malformed.
    pub fn from_pem(pem: &str) -> Result<Option<Self>, MalformedCertificate> {
        let roots = CertificateDer::pem_slice_iter(pem.as_bytes())
            .map(|der| RootCertificate::from_der(&der.map_err(|_| MalformedCertificate::Encoding("PEM"))?))
            .collect::<Result<Vec<_>, _>>()?;
        Ok((!roots.is_empty()).then_some(Self(roots)))
    }

    /// Returns the concatenated PEM encodings, in order.
    pub fn to_pem(&self) -> String {
        self.0.iter().map(RootCertificate::to_pem).collect()
    }

    /// Returns the SHA-256 of the PEM encoding.
    pub fn digest(&self) -> Digest {
        Digest::of(self.to_pem().as_bytes())
    }

    /// Returns whether one of the roots has this digest, as taken from a join token.
    pub fn contains(&self, digest: Digest) -> bool {
        self.0.iter().any(|root| root.digest() == digest)
    }

    pub(super) fn certificates(&self) -> impl Iterator<Item = CertificateDer<'static>> {
        self.0.iter().map(|root| root.der().clone())
    }
}

fn first_in_pem(pem: &str) -> Result<CertificateDer<'static>, MalformedCertificate> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|_| MalformedCertificate::Encoding("PEM"))
}

fn to_pem(der: &[u8]) -> String {
    let body = data_encoding::BASE64.encode(der);
    let mut out = String::from("-----BEGIN CERTIFICATE-----\n");
    // PEM lines have 64 characters.
    for start in (0..body.len()).step_by(64) {
        out.push_str(&body[start..(start + 64).min(body.len())]);
        out.push('\n');
    }
    out.push_str(PEM_END);
    out
}

fn to_timestamp(seconds: i64) -> Timestamp {
    Timestamp::from_ms(u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000))
}

fn read_subject(name: &X509Name<'_>) -> Result<Identity, MalformedCertificate> {
    let cluster = single_value(name.iter_organization(), "organization (the cluster)")?;
    let id = single_value(name.iter_common_name(), "common name (the id)")?;
    let role = single_value(name.iter_organizational_unit(), "organizational unit (the role)")?;
    let invalid = |part, value: &str| MalformedCertificate::Value {
        part,
        value: value.to_owned(),
    };
    Ok(Identity {
        cluster: cluster.parse().map_err(|_| invalid("cluster", cluster))?,
        subject: Subject::parse(role, id)
            .map_err(|part| invalid(part, if part == "role" { role } else { id }))?,
    })
}

/// Returns the Raft log position in a certificate's subject, or `None` if it is absent or malformed.
fn read_signed_at(name: &X509Name<'_>) -> Option<SignedAt> {
    let attribute = name.iter_attributes().find(|attribute| {
        attribute
            .attr_type()
            .iter()
            .is_some_and(|arcs| arcs.eq(SignedAt::ATTRIBUTE))
    })?;
    SignedAt::parse(attribute.as_str().ok()?)
}

/// Returns the only value of a subject attribute. `part` names the attribute in the error.
fn single_value<'a>(
    mut values: impl Iterator<Item = &'a x509_parser::x509::AttributeTypeAndValue<'a>>,
    part: &'static str,
) -> Result<&'a str, MalformedCertificate> {
    match (values.next(), values.next()) {
        (Some(value), None) => value.as_str().map_err(|_| MalformedCertificate::Subject(part)),
        _ => Err(MalformedCertificate::Subject(part)),
    }
}
