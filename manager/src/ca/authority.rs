//! The root CA: creates the root certificate and key, and signs certificates with them.
//!
//! This module does not check tokens or nodes. Only the public key of a CSR ends up in a certificate.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyUsagePurpose, SerialNumber, date_time_ymd,
};
use shoal_identity::{
    BACK_DATED_MS, Certificate, Identity, KeyError, MalformedCertificate, PrivateKey, RootCertificate,
    SignedAt,
};
use shoal_proto::id::ClusterId;
use shoal_proto::object::cluster::RootCa;
use shoal_proto::time::Timestamp;

use super::csr::PublicKey;

/// Lifetime of a root certificate: twenty years, as in Swarm.
pub const ROOT_LIFETIME_MS: u64 = 20 * 365 * 24 * 3_600 * 1_000;
/// Length of a serial number in bytes. The top bit is cleared to keep the number positive.
const SERIAL_LEN: usize = 16;

/// An error in creating, loading or using the root CA.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// The private key cannot be generated or parsed.
    #[error("certificate authority: {0}")]
    Key(#[from] KeyError),
    /// A certificate is malformed.
    #[error("certificate authority: {0}")]
    Certificate(#[from] MalformedCertificate),
    #[error("certificate authority cannot sign")]
    Sign(#[from] rcgen::Error),
}

/// The root certificate and its private key.
#[derive(Debug)]
pub struct Authority {
    root: RootCertificate,
    key: PrivateKey,
    signed_at: SignedAt,
}

impl Authority {
    /// Generates a new root CA for a cluster.
    ///
    /// Fails if the system's random number generator fails.
    pub fn create(cluster: ClusterId, now: Timestamp) -> Result<Self, AuthorityError> {
        let key = PrivateKey::generate()?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::OrganizationName, cluster.to_string());
        params.distinguished_name.push(DnType::CommonName, "shoal root");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        set_validity(&mut params, now, ROOT_LIFETIME_MS);
        let certificate = params.self_signed(key.signer())?;
        Ok(Self {
            root: RootCertificate::from_der(certificate.der())?,
            key,
            signed_at: SignedAt::default(),
        })
    }

    /// Loads the root CA from its stored form.
    ///
    /// Fails if the stored certificate or key cannot be parsed.
    pub fn from_state(stored: &RootCa) -> Result<Self, AuthorityError> {
        Ok(Self {
            root: RootCertificate::from_pem(&stored.certificate_pem)?,
            key: PrivateKey::from_pem(&stored.key_pem)?,
            signed_at: SignedAt::default(),
        })
    }

    /// Sets the log position that is embedded in the certificates that this authority signs. With it, a
    /// lagging manager can tell a key that it does not know yet from one that was replaced.
    #[must_use]
    pub fn signed_at(self, signed_at: SignedAt) -> Self {
        Self { signed_at, ..self }
    }

    /// Returns the form that is stored in the cluster state.
    pub fn to_state(&self) -> RootCa {
        RootCa {
            certificate_pem: self.root.to_pem(),
            key_pem: self.key.to_pem().to_string(),
        }
    }

    pub const fn root(&self) -> &RootCertificate {
        &self.root
    }

    pub(super) const fn key(&self) -> &PrivateKey {
        &self.key
    }

    /// Issues a certificate that binds `key` to `identity`. It is valid from one hour before `now` until
    /// `lifetime_ms` after it.
    ///
    /// Fails if signing fails.
    pub fn sign(
        &self,
        key: &PublicKey,
        identity: &Identity,
        now: Timestamp,
        lifetime_ms: u64,
    ) -> Result<Certificate, AuthorityError> {
        let mut params = CertificateParams::default();
        let mut subject = DistinguishedName::new();
        subject.push(DnType::OrganizationName, identity.cluster.to_string());
        subject.push(DnType::OrganizationalUnitName, identity.subject.certified_role());
        subject.push(DnType::CommonName, identity.subject.id().to_string());
        subject.push(DnType::from_oid(&SignedAt::ATTRIBUTE), self.signed_at.to_string());
        params.distinguished_name = subject;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // Daemons use the same certificate as TLS server and as TLS client.
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        params.use_authority_key_identifier_extension = true;
        let mut serial: [u8; SERIAL_LEN] = rand::random();
        serial[0] &= 0x7f;
        params.serial_number = Some(SerialNumber::from_slice(&serial));
        set_validity(&mut params, now, lifetime_ms);
        let issuer = Issuer::from_ca_cert_der(self.root.der(), self.key.signer())?;
        let signed = params.signed_by(key.spki(), &issuer)?;
        Ok(Certificate::from_der(signed.der())?)
    }
}

fn set_validity(params: &mut CertificateParams, now: Timestamp, lifetime_ms: u64) {
    let epoch = date_time_ymd(1970, 1, 1);
    let to_date_time = |ms: u64| epoch + Duration::from_secs(ms / 1_000);
    params.not_before = to_date_time(now.as_ms().saturating_sub(BACK_DATED_MS));
    params.not_after = to_date_time(now.as_ms().saturating_add(lifetime_ms));
}
