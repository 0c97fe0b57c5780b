//! Tests of parsing CSRs, loading the root CA and signing certificates.

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    SanType,
};
use shoal_core::ids::IdSource;
use shoal_identity::{Identity, PrivateKey, Subject};

use super::{CaFixture, DAY_MS, NOW};
use crate::ca::{Authority, CSR_MAX_BYTES, CsrError, PublicKey};

#[test]
fn ignores_all_csr_fields_but_the_key() {
    let fixture = CaFixture::new();
    let pair = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    // The CSR claims wildcard names, another cluster, the manager role and CA rights.
    let mut hostile = CertificateParams::new(vec!["*".to_owned(), "manager.example".to_owned()]).unwrap();
    hostile.distinguished_name = DistinguishedName::new();
    hostile
        .distinguished_name
        .push(DnType::OrganizationName, "another cluster");
    hostile
        .distinguished_name
        .push(DnType::OrganizationalUnitName, "manager");
    hostile
        .distinguished_name
        .push(DnType::CommonName, "n0000000000000000000000000");
    hostile
        .subject_alt_names
        .push(SanType::IpAddress("0.0.0.0".parse().unwrap()));
    hostile.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning];
    hostile.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let request = hostile.serialize_request(&pair).unwrap();
    // The certificate has only the CSR's key, and the identity that the CA chose.
    let key = PublicKey::from_csr(request.der()).unwrap();
    let identity = Identity {
        cluster: fixture.cluster().id,
        subject: Subject::Worker(IdSource::from_seed(5).node(NOW)),
    };
    let signed = fixture.authority.sign(&key, &identity, NOW, DAY_MS).unwrap();
    assert_eq!(signed.identity(), identity);
    assert_eq!(signed.key(), key.digest());
    let text = String::from_utf8_lossy(signed.der()).into_owned();
    assert!(!text.contains("example") && !text.contains("another cluster"));
    let (_, parsed) = x509_parser::parse_x509_certificate(signed.der()).unwrap();
    assert!(!parsed.is_ca() && parsed.subject_alternative_name().unwrap().is_none());
    // It is backdated by an hour, and is due for renewal at half its lifetime.
    assert_eq!(signed.not_before().as_ms(), NOW.as_ms() - 3_600_000);
    assert_eq!(signed.renew_at().as_ms(), NOW.as_ms() + DAY_MS / 2);
}

#[test]
fn rejects_invalid_csrs() {
    let good = PrivateKey::generate().unwrap().signing_request().unwrap();
    let mut broken = good.clone();
    *broken.last_mut().unwrap() ^= 1;
    assert_eq!(PublicKey::from_csr(&broken).unwrap_err(), CsrError::BadSignature);
    assert_eq!(PublicKey::from_csr(&good[1..]).unwrap_err(), CsrError::Encoding);
    assert_eq!(
        PublicKey::from_csr(&vec![0; CSR_MAX_BYTES + 1]).unwrap_err(),
        CsrError::TooLong(4_097)
    );
    let p384 = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
    let p384 = CertificateParams::default().serialize_request(&p384).unwrap();
    assert_eq!(PublicKey::from_csr(p384.der()).unwrap_err(), CsrError::KeyType);
    let edwards = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let edwards = CertificateParams::default().serialize_request(&edwards).unwrap();
    assert_eq!(PublicKey::from_csr(edwards.der()).unwrap_err(), CsrError::KeyType);
}

#[test]
fn rejects_a_corrupt_stored_authority() {
    let intact = CaFixture::new().cluster().ca.clone();
    let (mut root, mut key) = (intact.clone(), intact);
    root.certificate_pem.truncate(100);
    key.key_pem.truncate(100);
    assert!(Authority::from_state(&root).is_err() && Authority::from_state(&key).is_err());
}
