//! The dashboard's HTTP server: accepts connections and routes their requests.

use std::rc::Rc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use futures::StreamExt as _;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use shoal_client::clock;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinSet, spawn_local};

use super::auth::Authenticator;
use super::guard::{self, HttpError, READ_TIMEOUT, SECURITY_HEADERS, SIGN_IN_PATH};
use super::page::Page;
use super::stream::{self, TabSources};
use super::{action, assets};

/// Leaves file descriptors for the connections to the managers. macOS allows 256 by default.
const CONNECTIONS_MAX: usize = 128;
/// Limits a request's headers, and the output that is buffered for a slow tab.
const BUFFER_BYTES_MAX: usize = 64 << 10;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

const HTML: &str = "text/html; charset=utf-8";
const TEXT: &str = "text/plain; charset=utf-8";

type HttpResponse = Response<UnsyncBoxBody<Bytes, !>>;

/// Serves connections until the future is dropped.
pub(super) async fn serve(listener: &TcpListener, auth: Rc<Authenticator>, sources: Rc<TabSources>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((socket, _)) => {
                    connections.spawn_local(serve_connection(socket, Rc::clone(&auth), Rc::clone(&sources)));
                }
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            },
        }
    }
}

async fn serve_connection(socket: TcpStream, auth: Rc<Authenticator>, sources: Rc<TabSources>) {
    socket.set_nodelay(true).ok();
    let (auth, sources) = (&auth, &sources);
    let service = service_fn(|request| async move {
        let response = route(request, auth, sources).await;
        Ok::<_, !>(response.unwrap_or_else(|error| respond(error.status, TEXT, error.message)))
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(READ_TIMEOUT)
        .max_buf_size(BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(socket), service);
    // Every closed tab ends its connection with an error.
    connection.await.ok();
}

async fn route(
    request: Request<Incoming>,
    auth: &Authenticator,
    sources: &Rc<TabSources>,
) -> Result<HttpResponse, HttpError> {
    guard::check(&request, auth)?;
    let (head, body) = request.into_parts();
    let body = guard::read_body(body, READ_TIMEOUT).await?;
    match (head.method, head.uri.path()) {
        (Method::POST, SIGN_IN_PATH) => {
            let message = "the link is used or expired: press Enter where `shoal ui` runs for a new one";
            let key = auth.redeem(&body, clock::now());
            let key = key.ok_or_else(|| HttpError::new(StatusCode::UNAUTHORIZED, message))?;
            Ok(respond(StatusCode::OK, TEXT, key))
        }
        (Method::POST, "/api/plan") => {
            let html = action::plan(&sources.cluster, &body).await?;
            Ok(respond(StatusCode::OK, HTML, html))
        }
        (Method::POST, "/api/run") => {
            // The action has its own task, so that closing the tab does not leave it half done.
            let cluster = sources.cluster.clone();
            let running = spawn_local(async move { action::run(&cluster, &body).await });
            let html = running
                .await
                .context("the action's outcome is unknown: check the audit log")??;
            Ok(respond(StatusCode::OK, HTML, html))
        }
        (Method::GET, "/api/stream") => open_stream(sources, head.uri.query().unwrap_or_default()),
        (Method::GET | Method::HEAD, path) => Ok(static_file(path)),
        (method, path) => {
            let message = format!("{path} does not accept {method}");
            Err(HttpError::new(StatusCode::METHOD_NOT_ALLOWED, message))
        }
    }
}

fn open_stream(sources: &Rc<TabSources>, query: &str) -> Result<HttpResponse, HttpError> {
    let parameter = |wanted: &str| {
        form_urlencoded::parse(query.as_bytes())
            .find(|(name, _)| name == wanted)
            .map(|(_, value)| value.into_owned())
    };
    let page = parameter("page")
        .and_then(|address| Page::parse(&address))
        .ok_or_else(|| HttpError::new(StatusCode::NOT_FOUND, "the dashboard has no such page"))?;
    let search = parameter("search").unwrap_or_default();
    let frames = stream::open(Rc::clone(sources), page, search).map(|line| Ok(Frame::data(line)));
    Ok(with_headers(
        "application/x-ndjson",
        UnsyncBoxBody::new(StreamBody::new(frames)),
    ))
}

fn static_file(path: &str) -> HttpResponse {
    match assets::find(path) {
        Some((content_type, content)) => respond(StatusCode::OK, content_type, content),
        None if Page::parse(path).is_some() => respond(StatusCode::OK, HTML, assets::INDEX),
        None => respond(StatusCode::NOT_FOUND, HTML, assets::INDEX),
    }
}

fn respond(status: StatusCode, content_type: &'static str, content: impl Into<Bytes>) -> HttpResponse {
    let mut response = with_headers(content_type, UnsyncBoxBody::new(Full::new(content.into())));
    *response.status_mut() = status;
    response
}

fn with_headers(content_type: &'static str, body: UnsyncBoxBody<Bytes, !>) -> HttpResponse {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    for (name, value) in SECURITY_HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests {
    #[test]
    fn pages_assets_and_errors_have_a_strict_policy() {
        for (path, status) in [
            ("/nodes/h1", 200),
            ("/assets/app.js", 200),
            ("/assets/../auth.rs", 404),
        ] {
            let response = super::static_file(path);
            assert_eq!(response.status(), status, "{path}");
            let policy = response.headers()["content-security-policy"].to_str().unwrap();
            assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"));
            assert_eq!(response.headers()["x-content-type-options"], "nosniff");
        }
    }
}
