//! The TLS settings, and the choice of a certificate by server name.

use std::collections::HashMap;
use std::sync::Arc;

use anyhow::anyhow;
use arc_swap::ArcSwap;
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::{Ticketer, default_provider};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use shoal_proto::ingress::ServedCertificate;
use shoal_proto::object::certificate::CertificatePem;
use tokio_rustls::TlsAcceptor;

#[derive(Debug, Default)]
struct Keys {
    by_host: HashMap<String, Arc<CertifiedKey>>,
    /// For a client that sends no name, or one without a certificate.
    default: Option<Arc<CertifiedKey>>,
}

#[derive(Debug, Default)]
struct KeyResolver(ArcSwap<Keys>);

impl ResolvesServerCert for KeyResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let (keys, host) = (self.0.load(), hello.server_name().unwrap_or_default());
        keys.by_host
            .get(host.trim_end_matches('.'))
            .or(keys.default.as_ref())
            .cloned()
    }
}

#[derive(Default)]
pub(crate) struct Certificates {
    by_name: HashMap<String, (CertificatePem, Arc<CertifiedKey>)>,
    self_signed: Option<Arc<CertifiedKey>>,
    resolver: Arc<KeyResolver>,
}

impl Certificates {
    /// Returns an acceptor that follows later calls of [`Self::replace`], so that sessions resume across them.
    pub(crate) fn acceptor(&self) -> anyhow::Result<TlsAcceptor> {
        let mut config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(self.resolver.clone());
        config.alpn_protocols = ["h2", "http/1.1", "http/1.0"].map(Vec::from).into();
        config.ticketer = Ticketer::new()?;
        Ok(Arc::new(config).into())
    }

    /// Parses only the certificates that changed. An unusable one leaves its predecessor in place.
    ///
    /// A proxy that `lacks_keys` has no default, so that it presents no wrong certificate for a host that has one.
    pub(crate) fn replace(
        &mut self,
        certificates: Vec<ServedCertificate>,
        default: Option<&str>,
        lacks_keys: bool,
    ) {
        let mut previous = std::mem::take(&mut self.by_name);
        let mut by_host = HashMap::new();
        for ServedCertificate { name, hosts, pem } in certificates {
            let mut entry = previous.remove(&name);
            if let Some(pem) = pem.filter(|pem| entry.as_ref().is_none_or(|(known, _)| known != pem)) {
                match parse(&pem) {
                    Ok(key) => entry = Some((pem, Arc::new(key))),
                    Err(error) => {
                        tracing::warn!(%error, "cannot use certificate {name}: replace it with `shoal cert add`")
                    }
                }
            }
            if let Some((pem, key)) = entry {
                by_host.extend(hosts.into_iter().map(|host| (host, key.clone())));
                self.by_name.insert(name, (pem, key));
            }
        }
        if self.self_signed.is_none() {
            let generated = self_signed()
                .inspect_err(|error| tracing::warn!(%error, "cannot generate a default certificate"));
            self.self_signed = generated.ok().map(Arc::new);
        }
        let chosen = default
            .and_then(|name| self.by_name.get(name))
            .map(|(_, key)| key);
        let default = chosen
            .or(self.self_signed.as_ref())
            .filter(|_| !lacks_keys)
            .cloned();
        self.resolver.0.store(Arc::new(Keys { by_host, default }));
    }
}

fn self_signed() -> anyhow::Result<CertifiedKey> {
    let (key, mut params) = (
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
        rcgen::CertificateParams::new(["shoal.invalid".to_owned()])?,
    );
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, "Shoal default certificate");
    Ok(CertifiedKey::from_der(
        vec![params.self_signed(&key)?.into()],
        key.into(),
        &default_provider(),
    )?)
}

fn parse(pem: &CertificatePem) -> anyhow::Result<CertifiedKey> {
    let chain = CertificateDer::pem_slice_iter(pem.chain.as_bytes()).collect::<Result<_, _>>()?;
    // The parser's error can quote the key.
    let key = PrivateKeyDer::from_pem_slice(pem.key.0.as_bytes())
        .map_err(|_| anyhow!("the key is not valid PEM"))?;
    Ok(CertifiedKey::from_der(chain, key, &default_provider())?)
}
