//! The checks that every request passes, and the security headers of every response.
//!
//! Other local users and every website in the browser can send requests to loopback. The session key keeps
//! out both. The checks of `Host` and `Origin` stop websites before that, even after DNS rebinding.

use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, HOST, ORIGIN};
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::body::Body;
use shoal_client::exit::{self, Exit};

use super::auth::Authenticator;

/// The only path of the API that needs no session.
pub(super) const SIGN_IN_PATH: &str = "/api/session";
/// The time that a client has for a request's headers, and again for its body.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(10);
const BODY_BYTES_MAX: usize = 16 << 10;

pub(super) const SECURITY_HEADERS: [(&str, &str); 7] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    // With `no-referrer`, a browser may send `Origin: null` for the dashboard's own requests.
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
];

/// An error response, which is sent as plain text.
#[derive(Debug)]
pub(super) struct HttpError {
    pub(super) status: StatusCode,
    pub(super) message: String,
}

impl HttpError {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { status, message }
    }
}

impl From<anyhow::Error> for HttpError {
    fn from(error: anyhow::Error) -> Self {
        let status = match exit::from_error(&error) {
            Exit::Denied => StatusCode::FORBIDDEN,
            Exit::Usage => StatusCode::BAD_REQUEST,
            Exit::NoManager => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::CONFLICT,
        };
        Self::new(status, format!("{error:#}"))
    }
}

/// Checks a request's host, origin and session.
pub(super) fn check<B>(request: &Request<B>, auth: &Authenticator) -> Result<(), HttpError> {
    let header = |name| {
        request
            .headers()
            .get(name)
            .map(|value| value.to_str().unwrap_or_default())
    };
    let Some(host) = header(HOST).filter(|host| is_loopback(host)) else {
        let message = "the dashboard is not served under this host name: use 127.0.0.1 or localhost";
        return Err(HttpError::new(StatusCode::FORBIDDEN, message));
    };
    let is_own_origin = match header(ORIGIN) {
        Some(origin) => origin.strip_prefix("http://") == Some(host),
        None => matches!(*request.method(), Method::GET | Method::HEAD),
    };
    if !is_own_origin {
        let message = "the dashboard accepts requests only from its own pages";
        return Err(HttpError::new(StatusCode::FORBIDDEN, message));
    }
    let path = request.uri().path();
    let key = header(AUTHORIZATION).and_then(|value| value.strip_prefix("Bearer "));
    if path.starts_with("/api/") && path != SIGN_IN_PATH && !key.is_some_and(|key| auth.has_session(key)) {
        let message = "not signed in: press Enter where `shoal ui` runs, and open the new link";
        return Err(HttpError::new(StatusCode::UNAUTHORIZED, message));
    }
    Ok(())
}

/// Returns whether a `Host` header names loopback. Any port is accepted, because `ssh -L` may change it.
fn is_loopback(host: &str) -> bool {
    let with_port = host
        .rsplit_once(':')
        .filter(|(_, port)| port.parse::<u16>().is_ok());
    let name = with_port.map_or(host, |(name, _)| name);
    matches!(name, "127.0.0.1" | "localhost" | "[::1]")
}

/// Reads a request's body, unless it is too large or too slow.
pub(super) async fn read_body<B>(body: B, timeout: Duration) -> Result<Bytes, HttpError>
where
    B: Body<Error: std::error::Error + Send + Sync + 'static>,
{
    let reading = Limited::new(body, BODY_BYTES_MAX).collect();
    let (status, problem) = match tokio::time::timeout(timeout, reading).await {
        Ok(Ok(body)) => return Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => (StatusCode::PAYLOAD_TOO_LARGE, "is too large"),
        Ok(Err(_)) => (StatusCode::BAD_REQUEST, "is incomplete"),
        Err(_) => (StatusCode::REQUEST_TIMEOUT, "did not arrive in time"),
    };
    Err(HttpError::new(status, format!("the request's body {problem}")))
}

#[cfg(test)]
mod tests {
    use http_body_util::{Full, StreamBody};
    use shoal_proto::time::Timestamp;

    use super::*;

    const OWN_HOST: (&str, &str) = ("host", "127.0.0.1:8800");

    /// Returns the status of a request. `KEY` in a header stands for a valid session key.
    fn status(method: &str, path: &str, headers: &[(&str, &str)]) -> u16 {
        let auth = Authenticator::default();
        let token = auth.issue_token(Timestamp::ZERO);
        let key = auth.redeem(token.as_bytes(), Timestamp::ZERO).unwrap();
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, value.replace("KEY", &key).into_bytes());
        }
        check(&request.body(()).unwrap(), &auth).map_or_else(|error| error.status.as_u16(), |()| 200)
    }

    #[test]
    fn accepts_loopback_on_any_port() {
        for host in [
            "127.0.0.1:8800",
            "localhost:9000",
            "localhost",
            "[::1]:9000",
            "[::1]",
        ] {
            let origin = format!("http://{host}");
            assert_eq!(
                status("POST", SIGN_IN_PATH, &[("host", host), ("origin", &origin)]),
                200,
                "{host}"
            );
        }
    }

    #[test]
    fn rejects_other_hosts() {
        for host in [
            "a.test:8800",
            "127.0.0.1.a.test",
            "localhost:1@a.test",
            "a.localhost",
            "",
        ] {
            assert_eq!(status("GET", "/", &[("host", host)]), 403, "{host}");
        }
        assert_eq!(status("GET", "/", &[]), 403);
    }

    #[test]
    fn rejects_other_origins_even_with_a_session() {
        let session = ("authorization", "Bearer KEY");
        for origin in [
            "http://127.0.0.1:8801",
            "https://127.0.0.1:8800",
            "http://a.test",
            "null",
            "ü",
        ] {
            let headers = [OWN_HOST, session, ("origin", origin)];
            assert_eq!(status("POST", "/api/run", &headers), 403, "{origin}");
            assert_eq!(status("GET", "/api/stream", &headers), 403, "{origin}");
        }
        assert_eq!(status("POST", "/api/run", &[OWN_HOST, session]), 403);
    }

    #[test]
    fn the_api_needs_the_key_in_the_authorization_header() {
        for (method, path) in [
            ("GET", "/api/stream"),
            ("POST", "/api/plan"),
            ("POST", "/api/run"),
        ] {
            let with = |header| {
                status(
                    method,
                    path,
                    &[OWN_HOST, ("origin", "http://127.0.0.1:8800"), header],
                )
            };
            assert_eq!(with(("authorization", "Bearer KEY")), 200);
            assert_eq!(with(("authorization", "Bearer KEY0")), 401);
            assert_eq!(with(("authorization", "Bearer ")), 401);
            assert_eq!(with(("cookie", "shoal-session=KEY")), 401);
        }
        assert_eq!(status("GET", "/services/web", &[OWN_HOST]), 200);
    }

    #[tokio::test]
    async fn limits_the_size_and_the_duration_of_a_body() {
        let read = |size| read_body(Full::new(Bytes::from(vec![0; size])), READ_TIMEOUT);
        assert_eq!(read(BODY_BYTES_MAX).await.unwrap().len(), BODY_BYTES_MAX);
        assert_eq!(read(BODY_BYTES_MAX + 1).await.unwrap_err().status, 413);
        let stalled = futures::stream::pending::<std::io::Result<hyper::body::Frame<Bytes>>>();
        let result = read_body(StreamBody::new(stalled), Duration::ZERO).await;
        assert_eq!(result.unwrap_err().status, 408);
    }
}
