//! Validates a server certificate and its key, so that the state holds none that a proxy cannot load.

use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, DnsName, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use shoal_proto::object::certificate::{CertificatePem, IssuedCertificate};
use shoal_proto::time::Timestamp;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

/// Maximum size of a chain or a key in PEM format.
const PEM_KIB_MAX: usize = 64;
/// The bytes that one line of a PEM file encodes.
const PEM_LINE_BYTES: usize = 48;

/// The mistake in an unusable certificate file or key file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CertificateFileError {
    #[error(
        "the certificate or key file is larger than {PEM_KIB_MAX} KiB: supply only one chain and its key"
    )]
    TooLarge,
    #[error("the certificate file is damaged: download or export it again in PEM format")]
    Damaged,
    #[error("the certificate and the key are swapped: exchange the files of --cert and --key")]
    Swapped,
    #[error("the certificate file has no certificate: supply a PEM file, such as fullchain.pem")]
    NoCertificate,
    #[error(
        "the first certificate has no DNS names: put the server's certificate first, and list \
         its hosts as subject alternative names"
    )]
    NoDnsNames,
    #[error("the certificate is not supported: use X.509 v3 without unknown critical extensions")]
    UnsupportedCertificate,
    #[error("the key is encrypted: decrypt it with `openssl pkey -in FILE -out NEW_FILE`")]
    EncryptedKey,
    #[error("the key file has no private key: supply a PEM file, such as privkey.pem")]
    NoKey,
    #[error("the key is not supported: use RSA with at least 2048 bits, ECDSA or Ed25519")]
    UnsupportedKey,
    #[error("the key does not match the first certificate: supply the key with which it was requested")]
    WrongKey,
}

/// Returns the names and the validity of a certificate, which may have expired. The returned chain holds only
/// certificates, because a combined file would put its key into a field that is not secret.
pub(crate) fn inspect(pem: CertificatePem) -> Result<IssuedCertificate, CertificateFileError> {
    if pem.chain.len().max(pem.key.0.len()) > PEM_KIB_MAX << 10 {
        return Err(CertificateFileError::TooLarge);
    }
    let chain = parse_chain(&pem)?;
    let parsed: Result<Vec<_>, _> = chain
        .iter()
        .map(|der| x509_parser::parse_x509_certificate(der))
        .collect();
    let (_, leaf) = parsed.map_err(|_| CertificateFileError::Damaged)?.swap_remove(0);
    let hosts = dns_names(&leaf);
    if hosts.is_empty() {
        return Err(CertificateFileError::NoDnsNames);
    }
    check_key(&chain[0], &pem.key.0)?;
    let issuer = leaf.issuer();
    let mut issuer_names = issuer.iter_organization().chain(issuer.iter_common_name());
    let issuer_name = issuer_names.find_map(|name| name.as_str().ok());
    Ok(IssuedCertificate {
        hosts,
        issuer: issuer_name
            .map_or_else(|| issuer.to_string(), str::to_owned)
            .replace(char::is_control, " "),
        not_before: from_unix_seconds(leaf.validity().not_before.timestamp()),
        not_after: from_unix_seconds(leaf.validity().not_after.timestamp()),
        pem: CertificatePem {
            chain: chain.iter().map(to_pem).collect(),
            key: pem.key,
        },
    })
}

pub(crate) fn from_unix_seconds(seconds: i64) -> Timestamp {
    Timestamp::from_ms(u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000))
}

/// Returns at least one certificate.
fn parse_chain(pem: &CertificatePem) -> Result<Vec<CertificateDer<'static>>, CertificateFileError> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.chain.as_bytes()).collect();
    match chain {
        Ok(chain) if !chain.is_empty() => Ok(chain),
        _ if pem.chain.contains("BEGIN CERTIFICATE-") => Err(CertificateFileError::Damaged),
        _ if pem.key.0.contains("BEGIN CERTIFICATE-") => Err(CertificateFileError::Swapped),
        _ => Err(CertificateFileError::NoCertificate),
    }
}

fn check_key(leaf: &CertificateDer<'static>, key_pem: &str) -> Result<(), CertificateFileError> {
    if key_pem.contains("BEGIN ENCRYPTED") || key_pem.contains("4,ENCRYPTED") {
        return Err(CertificateFileError::EncryptedKey);
    }
    let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes()).map_err(|_| CertificateFileError::NoKey)?;
    let key = any_supported_type(&key).map_err(|_| CertificateFileError::UnsupportedKey)?;
    match CertifiedKey::new(vec![leaf.clone()], key).keys_match() {
        Ok(()) => Ok(()),
        Err(rustls::Error::InconsistentKeys(_)) => Err(CertificateFileError::WrongKey),
        Err(_) => Err(CertificateFileError::UnsupportedCertificate),
    }
}

/// Returns the subject alternative names in their order. Clients ignore the common name.
fn dns_names(leaf: &X509Certificate<'_>) -> Vec<String> {
    let extension = leaf.subject_alternative_name().ok().flatten();
    let mut hosts: Vec<String> = Vec::new();
    for name in extension
        .iter()
        .flat_map(|extension| &extension.value.general_names)
    {
        if let GeneralName::DNSName(name) = name
            && DnsName::try_from(name.strip_prefix("*.").unwrap_or(name)).is_ok()
            && !hosts.iter().any(|host| host.eq_ignore_ascii_case(name))
        {
            hosts.push(name.to_ascii_lowercase());
        }
    }
    hosts
}

fn to_pem(der: &CertificateDer<'_>) -> String {
    let lines: String = der
        .chunks(PEM_LINE_BYTES)
        .map(|line| data_encoding::BASE64.encode(line) + "\n")
        .collect();
    format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
}

#[cfg(test)]
mod tests {
    use shoal_proto::sensitive::Sensitive;

    use super::*;

    fn generate(names: &[&str]) -> (String, String) {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let generated = rcgen::generate_simple_self_signed(names).unwrap();
        (generated.cert.pem(), generated.signing_key.serialize_pem())
    }

    fn inspect_files(chain: &str, key: &str) -> Result<IssuedCertificate, CertificateFileError> {
        inspect(CertificatePem {
            chain: chain.to_owned(),
            key: Sensitive(key.to_owned()),
        })
    }

    #[test]
    fn reads_a_combined_file_and_keeps_the_key_out_of_the_chain() {
        let (leaf, key) = generate(&["Example.com", "*.example.com", "example.com", "192.0.2.1", "a b"]);
        let (intermediate, _) = generate(&[]);
        let combined = format!("comment\n{leaf}{key}{intermediate}");
        let issued = inspect_files(&combined, &combined).unwrap();
        assert_eq!(issued.hosts, ["example.com", "*.example.com"]);
        assert_eq!(issued.pem.chain, leaf + &intermediate);
        assert!(issued.not_before < issued.not_after);
    }

    #[test]
    fn names_the_mistake_in_unusable_files() {
        let ((leaf, key), (nameless, other_key)) = (generate(&["example.com"]), generate(&[]));
        let rejects = |chain: &str, key: &str, expected| {
            let error = inspect_files(chain, key).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        };
        rejects(&key, &leaf, "swapped");
        rejects(&leaf, &other_key, "does not match");
        rejects(&leaf, &key.replace("PRIVATE", "ENCRYPTED PRIVATE"), "encrypted");
        rejects(&leaf, &leaf, "no private key");
        rejects(
            &leaf,
            &leaf.replace("CERTIFICATE", "PRIVATE KEY"),
            "not supported",
        );
        rejects("", &key, "no certificate");
        rejects(&leaf[..100], &key, "damaged");
        rejects(&nameless, &other_key, "no DNS names");
        rejects(&leaf.repeat(500), &key, "larger than");
    }
}
