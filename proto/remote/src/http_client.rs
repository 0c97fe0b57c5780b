//! The only HTTP client for servers outside the cluster.
//!
//! It limits the duration of a request and the size of a response, and follows no redirect. A large transfer has
//! no such limits, and fails when it stalls. reqwest follows `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY`.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, SizeHint};
use hyper_rustls::ConfigBuilderExt as _;
use hyper_util::client::proxy::matcher::Matcher;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{CertificateError, ClientConfig, RootCertStore};
use tokio::sync::Notify;
use tokio::time::timeout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Covers everything from the DNS lookup to the end of the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const FRAME_BYTES: usize = 128 << 10;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_MIB_MAX: usize = 1;
const UNTRUSTED: &str =
    "its certificate is not from a trusted CA; supply the root of a private CA, or install ca-certificates";
const PRODUCT: &str = concat!("shoal/", env!("CARGO_PKG_VERSION"));

/// A failure of an [`HttpClient`]. It names only the host, because a URL may hold a secret.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    #[error("the CA file is invalid: supply root certificates in PEM format")]
    InvalidRoots,
    #[error("{}", describe(.0))]
    Setup(reqwest::Error),
    #[error("the request to {host} failed: {problem}")]
    Request { host: String, problem: RequestProblem },
}

/// The reason why a request has no complete response.
#[derive(Debug, thiserror::Error)]
pub enum RequestProblem {
    #[error("the URL is invalid")]
    InvalidUrl,
    #[error("{}", describe(.0))]
    Connection(reqwest::Error),
    #[error("no complete response within {} seconds", REQUEST_TIMEOUT.as_secs())]
    TimedOut,
    #[error("no data moved for {} seconds", STALL_TIMEOUT.as_secs())]
    Stalled,
    #[error("the response is larger than {RESPONSE_MIB_MAX} MiB")]
    TooLarge,
}

impl From<reqwest::Error> for RequestProblem {
    fn from(error: reqwest::Error) -> Self {
        Self::Connection(error.without_url())
    }
}

/// A client for `https` and `http` URLs. Clones share their connections.
#[derive(Clone)]
pub struct HttpClient(reqwest::Client);

impl HttpClient {
    /// Creates a client that trusts only the given roots, or else those of the host.
    pub fn new(roots_pem: Option<&str>) -> Result<Self, HttpError> {
        let tls = ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()
            .expect("the default provider supports the default versions");
        let tls = match roots_pem {
            Some(pem) => tls.with_root_certificates(parse_roots(pem).ok_or(HttpError::InvalidRoots)?),
            // A host without roots can still use plain HTTP.
            None => tls
                .clone()
                .with_native_roots()
                .unwrap_or_else(|_| tls.with_root_certificates(RootCertStore::empty())),
        };
        let builder = reqwest::Client::builder()
            .tls_backend_preconfigured(tls.with_no_client_auth())
            .user_agent(PRODUCT)
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .pool_idle_timeout(IDLE_TIMEOUT);
        // The default would cut the connection to a slow server before it counts as stalled.
        #[cfg(target_os = "linux")]
        let builder = builder.tcp_user_timeout(2 * STALL_TIMEOUT);
        builder.build().map(Self).map_err(HttpError::Setup)
    }

    /// Returns the response, whatever its status.
    pub async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let host = host_of(&request);
        timeout(REQUEST_TIMEOUT, self.send_large(request))
            .await
            .unwrap_or_else(|_| Err(failure(&host, RequestProblem::TimedOut)))
    }

    /// Like [`Self::send`], but may take any time while data moves.
    pub(crate) async fn send_large(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let (parts, body) = self.open(request).await?.into_parts();
        Ok(Response::from_parts(parts, body.collect().await?))
    }

    /// Like [`Self::send_large`], but leaves the response's body, of any size, for the caller to read.
    pub(crate) async fn open(&self, request: Request<Bytes>) -> Result<Response<ResponseBody>, HttpError> {
        let host = host_of(&request);
        let progress = Arc::new(Notify::new());
        let request = request.map(|rest| {
            reqwest::Body::wrap(RequestBody {
                rest,
                progress: Arc::clone(&progress),
            })
        });
        let request =
            reqwest::Request::try_from(request).map_err(|_| failure(&host, RequestProblem::InvalidUrl))?;
        let stall = async { while timeout(STALL_TIMEOUT, progress.notified()).await.is_ok() {} };
        let response = tokio::select! {
            response = self.0.execute(request) => response.map_err(|error| failure(&host, error.into()))?,
            () = stall => return Err(failure(&host, RequestProblem::Stalled)),
        };
        Ok(Response::<reqwest::Body>::from(response).map(|body| ResponseBody { host, body }))
    }
}

/// The body of a response.
#[derive(Debug)]
pub(crate) struct ResponseBody {
    host: String,
    body: reqwest::Body,
}

impl ResponseBody {
    /// Returns the number of unread bytes, if the server announced it.
    pub(crate) fn length(&self) -> Option<u64> {
        self.body.size_hint().exact()
    }

    /// Returns the next bytes, or `None` at the end.
    pub(crate) async fn chunk(&mut self) -> Result<Option<Bytes>, HttpError> {
        let frame = timeout(STALL_TIMEOUT, self.body.frame())
            .await
            .map_err(|_| failure(&self.host, RequestProblem::Stalled))?;
        let frame = frame
            .transpose()
            .map_err(|error| failure(&self.host, error.into()))?;
        // Only trailers are not data, and they come last.
        Ok(frame.and_then(|frame| frame.into_data().ok()))
    }

    /// Reads a small body to its end.
    pub(crate) async fn collect(mut self) -> Result<Bytes, HttpError> {
        let mut body = Vec::new();
        while let Some(chunk) = self.chunk().await? {
            body.extend_from_slice(&chunk);
            if body.len() > RESPONSE_MIB_MAX << 20 {
                return Err(failure(&self.host, RequestProblem::TooLarge));
            }
        }
        Ok(body.into())
    }
}

/// A body that signals `progress` whenever the connection takes a frame of it.
struct RequestBody {
    rest: Bytes,
    progress: Arc<Notify>,
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        self.progress.notify_one();
        let length = self.rest.len().min(FRAME_BYTES);
        Poll::Ready((length > 0).then(|| Ok(Frame::data(self.rest.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.rest.len() as u64)
    }
}

/// Names the server for a message, with the proxy on the way to it.
fn host_of(request: &Request<Bytes>) -> String {
    let host = request.uri().host().unwrap_or_default();
    match Matcher::from_env().intercept(request.uri()) {
        Some(proxy) => format!(
            "{host} through the proxy {}",
            proxy.uri().host().unwrap_or_default()
        ),
        None => host.to_owned(),
    }
}

fn failure(host: &str, problem: RequestProblem) -> HttpError {
    HttpError::Request {
        host: host.to_owned(),
        problem,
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
fn describe(error: &reqwest::Error) -> String {
    let mut cause: &(dyn Error + 'static) = error;
    while let Some(inner) = inner_error(cause) {
        cause = inner;
    }
    let io_kind = cause.downcast_ref::<io::Error>().map(io::Error::kind);
    match cause.downcast_ref::<rustls::Error>() {
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => UNTRUSTED,
        Some(rustls::Error::InvalidMessage(_)) => "the port does not serve TLS",
        _ if error.is_dns() => "the name does not resolve",
        _ if error.is_timeout() => "the connection timed out",
        _ if io_kind == Some(ErrorKind::ConnectionRefused) => "the connection was refused",
        _ if cause
            .downcast_ref::<hyper::Error>()
            .is_some_and(hyper::Error::is_parse) =>
        {
            "the port does not serve HTTP"
        }
        None if io_kind == Some(ErrorKind::ConnectionReset)
            || !(error.is_connect() || error.is_builder()) =>
        {
            "the connection was cut"
        }
        _ => return cause.to_string(),
    }
    .to_owned()
}

/// The `source` of an I/O error skips the error that it wraps.
fn inner_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
    match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        Some(wrapped) => Some(wrapped),
        None => error.source(),
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::response::Redirect;
    use axum::routing::get;
    use http::HeaderMap;
    use http::header::USER_AGENT;
    use tokio::net::TcpListener;

    use super::*;

    async fn fetch(path: &str) -> Result<Response<Bytes>, HttpError> {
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
        HttpClient::new(None)?
            .send(request.body(Bytes::new()).unwrap())
            .await
    }

    #[tokio::test]
    async fn names_itself_follows_no_redirect_and_limits_the_size() {
        assert_eq!(fetch("/agent").await.unwrap().body(), PRODUCT);
        assert_eq!(fetch("/moved").await.unwrap().status(), 308);
        assert!(
            fetch("/large")
                .await
                .unwrap_err()
                .to_string()
                .contains("larger than 1 MiB")
        );
    }

    #[tokio::test(start_paused = true)]
    async fn silent_server_fails_the_request_without_disclosing_the_path() {
        let error = fetch("/secret").await.unwrap_err().to_string();
        assert!(
            error.contains("127.0.0.1") && !error.contains("secret"),
            "{error}"
        );
    }

    #[tokio::test]
    async fn large_request_fails_when_the_server_stops_reading() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let request = Request::put(format!("http://{}/", listener.local_addr().unwrap()));
        let client = HttpClient::new(None).unwrap();
        let server = async {
            let (socket, _) = listener.accept().await.unwrap();
            socket.readable().await.unwrap();
            tokio::time::pause();
            socket
        };
        let request = request.body(vec![0; 16 << 20].into()).unwrap();
        let (result, _socket) = tokio::join!(client.send_large(request), server);
        assert!(result.unwrap_err().to_string().contains("no data moved"));
    }

    #[tokio::test]
    async fn describes_a_port_without_tls() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let request = Request::get(format!("https://{}/", listener.local_addr().unwrap()));
        tokio::spawn(axum::serve(listener, Router::new()).into_future());
        let client = HttpClient::new(None).unwrap();
        let error = client
            .send(request.body(Bytes::new()).unwrap())
            .await
            .unwrap_err();
        assert!(error.to_string().contains("does not serve TLS"), "{error}");
    }

    #[test]
    fn rejects_a_ca_file_without_certificates() {
        assert!(HttpClient::new(Some("text")).is_err());
    }
}
