//! A test certificate authority that signs any identity.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair, date_time_ymd,
};

use super::certificate::{Certificate, RootCertificate};
use super::clock;
use super::credentials::Credentials;
use super::key::PrivateKey;
use super::subject::{Identity, Subject};
use shoal_proto::id::{ClusterId, NodeId, OperatorId};
use shoal_proto::time::Timestamp;

pub(crate) const HOUR_MS: u64 = 3_600_000;

pub(crate) struct TestCa {
    pub(crate) cluster: ClusterId,
    pub(crate) root: RootCertificate,
    key: KeyPair,
}

pub(crate) fn cluster(number: u128) -> ClusterId {
    ClusterId::new(Timestamp::from_ms(1), number)
}

pub(crate) fn node(number: u128) -> NodeId {
    NodeId::new(Timestamp::from_ms(1), number)
}

pub(crate) fn operator(number: u128) -> OperatorId {
    OperatorId::new(Timestamp::from_ms(1), number)
}

impl TestCa {
    /// Creates a CA with a new key for `cluster(number)`. Two CAs with the same number claim the same
    /// cluster, but do not trust each other.
    pub(crate) fn new(number: u128) -> Self {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        // All test CAs share one name, so a foreign CA can be detected only by its key.
        params.distinguished_name.push(DnType::CommonName, "shoal root");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let root = RootCertificate::from_der(params.self_signed(&key).unwrap().der()).unwrap();
        Self {
            cluster: cluster(number),
            root,
            key,
        }
    }

    /// Issues credentials that are valid from one hour ago until one hour from now.
    pub(crate) fn issue(&self, subject: Subject) -> Credentials {
        let now = clock::now().as_ms();
        self.issue_between(subject, now - HOUR_MS, now + HOUR_MS)
    }

    pub(crate) fn issue_between(&self, subject: Subject, from_ms: u64, until_ms: u64) -> Credentials {
        let identity = Identity {
            cluster: self.cluster,
            subject,
        };
        self.issue_as(&identity, PrivateKey::generate().unwrap(), from_ms, until_ms)
    }

    pub(crate) fn issue_as(
        &self,
        identity: &Identity,
        key: PrivateKey,
        from_ms: u64,
        until_ms: u64,
    ) -> Credentials {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::OrganizationName, identity.cluster.to_string());
        params
            .distinguished_name
            .push(DnType::OrganizationalUnitName, identity.subject.certified_role());
        params
            .distinguished_name
            .push(DnType::CommonName, identity.subject.id().to_string());
        let epoch = date_time_ymd(1970, 1, 1);
        params.not_before = epoch + Duration::from_millis(from_ms);
        params.not_after = epoch + Duration::from_millis(until_ms);
        let issuer = Issuer::from_ca_cert_der(self.root.der(), &self.key).unwrap();
        let signed = params.signed_by(key.signer(), &issuer).unwrap();
        let certificate = Certificate::from_der(signed.der()).unwrap();
        Credentials::new(self.root.clone(), certificate, key).unwrap()
    }
}
