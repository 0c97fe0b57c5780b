//! The manager's only HTTP client for servers outside the cluster.
//!
//! It limits the duration of a request and the size of a response, and follows no redirect.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::USER_AGENT;
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper_rustls::{ConfigBuilderExt, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Covers everything from the DNS lookup to the end of the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_MIB_MAX: usize = 1;
const PRODUCT: &str = concat!("shoal/", env!("CARGO_PKG_VERSION"));

/// A client for `https` and `http` URLs. Clones share their connections.
#[derive(Clone)]
pub struct HttpClient(Client<HttpsConnector<HttpConnector>, Full<Bytes>>);

impl HttpClient {
    /// Creates a client that trusts only the given roots, or else those of the host.
    pub fn new(roots_pem: Option<&str>) -> Result<Self, String> {
        let tls = ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()
            .expect("the default provider supports the default versions");
        let tls = match roots_pem {
            Some(pem) => tls.with_root_certificates(
                parse_roots(pem).ok_or("the CA file is invalid: supply root certificates in PEM format")?,
            ),
            None => tls.with_native_roots().map_err(
                |_| "the leader's host has no root certificates: install ca-certificates, or pass a private CA's root as --ca-file",
            )?,
        };
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls.with_no_client_auth())
            .https_or_http()
            .enable_http1()
            .wrap_connector(tcp);
        let mut builder = Client::builder(TokioExecutor::new());
        builder
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT);
        Ok(Self(builder.build(connector)))
    }

    /// Returns the response, whatever its status. An error names only the host, because a URL may hold a secret.
    pub async fn send(&self, mut request: Request<Bytes>) -> Result<Response<Bytes>, String> {
        let host = request.uri().host().unwrap_or_default().to_owned();
        request
            .headers_mut()
            .insert(USER_AGENT, HeaderValue::from_static(PRODUCT));
        let problem = match tokio::time::timeout(REQUEST_TIMEOUT, self.exchange(request)).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) => describe(&*error),
            Err(_) => format!(
                "no complete response within {} seconds",
                REQUEST_TIMEOUT.as_secs()
            ),
        };
        Err(format!("the request to {host} failed: {problem}"))
    }

    async fn exchange(
        &self,
        request: Request<Bytes>,
    ) -> Result<Response<Bytes>, Box<dyn Error + Send + Sync>> {
        let (parts, body) = self.0.request(request.map(Full::new)).await?.into_parts();
        let body = Limited::new(body, RESPONSE_MIB_MAX << 20).collect().await?;
        Ok(Response::from_parts(parts, body.to_bytes()))
    }
}

fn parse_roots(pem: &str) -> Option<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        roots.add(root.ok()?).ok()?;
    }
    (!roots.is_empty()).then_some(roots)
}

/// Describes the innermost cause. The outer ones only name the layers of the client.
fn describe(mut error: &(dyn Error + 'static)) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    if error.is::<LengthLimitError>() {
        return format!("the response is larger than {RESPONSE_MIB_MAX} MiB");
    }
    let text = error.to_string();
    let wordings = [
        (
            "UnknownIssuer",
            "its certificate is not from a trusted CA; supply the root of a private CA",
        ),
        ("failed to lookup address", "the leader cannot resolve the name"),
        ("deadline has elapsed", "the connection timed out"),
        ("Connection refused", "the connection was refused"),
        ("corrupt message", "the port does not serve TLS"),
    ];
    let known = wordings.into_iter().find(|(library, _)| text.contains(library));
    known.map_or(text, |(_, wording)| wording.to_owned())
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::response::Redirect;
    use axum::routing::get;
    use http::HeaderMap;
    use tokio::net::TcpListener;

    use super::*;

    async fn fetch(path: &str) -> Result<Response<Bytes>, String> {
        let router = Router::new()
            .route(
                "/agent",
                get(async |headers: HeaderMap| headers[USER_AGENT].as_bytes().to_vec()),
            )
            .route("/moved", get(async || Redirect::permanent("/agent")))
            .route("/large", get(async || vec![0_u8; (RESPONSE_MIB_MAX << 20) + 1]))
            .route("/secret", get(std::future::pending::<()>));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let request = Request::get(format!("http://{}{path}", listener.local_addr().unwrap()));
        tokio::spawn(axum::serve(listener, router).into_future());
        let root = rcgen::generate_simple_self_signed([]).unwrap().cert.pem();
        HttpClient::new(Some(&root))?
            .send(request.body(Bytes::new()).unwrap())
            .await
    }

    #[tokio::test]
    async fn names_itself_follows_no_redirect_and_limits_the_size() {
        assert_eq!(fetch("/agent").await.unwrap().body(), PRODUCT);
        assert_eq!(fetch("/moved").await.unwrap().status(), 308);
        assert!(fetch("/large").await.unwrap_err().contains("larger than 1 MiB"));
    }

    #[tokio::test(start_paused = true)]
    async fn silent_server_fails_the_request_without_disclosing_the_path() {
        let error = fetch("/secret").await.unwrap_err();
        assert!(
            error.contains("127.0.0.1") && !error.contains("secret"),
            "{error}"
        );
    }

    #[test]
    fn rejects_a_ca_file_without_certificates() {
        assert!(HttpClient::new(Some("text")).is_err());
    }
}
