//! Connects `instant_acme` to the manager's HTTP client, and converts its errors.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::RETRY_AFTER;
use http::{Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Full};
use instant_acme::{BodyWrapper, BytesResponse, Problem};
use jiff::fmt::rfc2822::DateTimeParser;
use shoal_core::controllers::certificate::AcmeError;
use shoal_core::controllers::certificate::AcmeErrorKind::{Forgotten, Refused, Transient};
use shoal_proto::object::certificate::AcmeFailureCause::{CaUnreachable, Other, RateLimited};
use shoal_proto::object::ingress::AcmeSettings;
use shoal_proto::time::Timestamp;
use tokio::time::Instant;

use crate::clock::system_now;
use crate::x509::from_unix_seconds;
use shoal_remote::http_client::HttpClient;

/// The longest period of Let's Encrypt's rate limits.
const RETRY_AFTER_MAX_MS: u64 = 7 * 24 * 3_600_000;
const DETAIL_CHARS_MAX: usize = 600;

/// The earliest time of the next poll, for each resource whose last response had `Retry-After`. The library hides that header.
#[derive(Clone, Default)]
pub(super) struct PollTimes(Arc<Mutex<BTreeMap<String, Instant>>>);

impl PollTimes {
    fn record(&self, url: String, delay_ms: u64) {
        let (mut times, now) = (
            self.0.lock().unwrap_or_else(PoisonError::into_inner),
            Instant::now(),
        );
        times.retain(|_, at| *at > now);
        times.insert(url, now + Duration::from_millis(delay_ms));
    }

    /// Returns the time for which the CA wants none of these URLs to be requested.
    pub(super) fn delay(&self, urls: &[&str]) -> Duration {
        let times = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let latest = urls.iter().filter_map(|url| times.get(*url)).max();
        latest.map_or(Duration::ZERO, |at| at.duration_since(Instant::now()))
    }
}

#[derive(Clone)]
pub(super) struct AcmeTransport {
    client: HttpClient,
    polls: PollTimes,
}

impl AcmeTransport {
    /// Fetches and validates the directory. The library would panic at an invalid URL.
    pub(super) async fn open(settings: &AcmeSettings, polls: PollTimes) -> Result<Self, AcmeError> {
        let url = &settings.directory;
        let invalid = || {
            let detail = format!("{url} is not an ACME directory: check the URL in the CA's documentation");
            Transient.error(CaUnreachable, detail)
        };
        let client = HttpClient::new(settings.roots_pem.as_deref());
        let client = client.map_err(|error| Transient.error(CaUnreachable, error.to_string()))?;
        let transport = Self { client, polls };
        let request = Request::get(url).body(Bytes::new()).map_err(|_| invalid())?;
        let response = match transport.send(request).await {
            Err(error) if error.kind == Forgotten => return Err(invalid()),
            response => response?,
        };
        let directory: serde_json::Value = serde_json::from_slice(response.body()).map_err(|_| invalid())?;
        let has_url = |key: &str| {
            directory[key]
                .as_str()
                .is_some_and(|url| url.parse::<Uri>().is_ok())
        };
        if !["newNonce", "newAccount", "newOrder"].into_iter().all(has_url) {
            return Err(invalid());
        }
        if directory["meta"]["externalAccountRequired"] == true {
            let detail = format!(
                "the CA at {url} requires external account binding, which Shoal does not support: choose \
                 another CA, or use `shoal cert add`"
            );
            return Err(Refused.error(Other, detail));
        }
        Ok(transport)
    }

    /// Turns an error status into an error, because the library would drop its `Retry-After`. Status 400 passes, so
    /// that the library can retry after a bad nonce.
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, AcmeError> {
        let url = request.uri().to_string();
        let response = self.client.send(request).await;
        let mut response = response.map_err(|error| Transient.error(CaUnreachable, error.to_string()))?;
        let (status, header) = (response.status(), response.headers_mut().remove(RETRY_AFTER));
        let delay = header.and_then(|value| retry_after_ms(value.to_str().ok()?, system_now()));
        if status.is_success() || status == StatusCode::BAD_REQUEST {
            if let Some(delay) = delay {
                self.polls.record(url, delay);
            }
            // The library gets the bounded value, because a huge one overflows its clock.
            response
                .headers_mut()
                .extend(delay.map(|ms| (RETRY_AFTER, http::HeaderValue::from(ms / 1_000))));
            return Ok(response);
        }
        let problem = serde_json::from_slice(response.body()).ok();
        Err(from_response(status, problem.as_ref(), delay.unwrap_or(0)))
    }
}

impl instant_acme::HttpClient for AcmeTransport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let transport = self.clone();
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            match transport.send(Request::from_parts(parts, body.to_bytes())).await {
                Ok(response) => Ok(response.map(Full::new).into()),
                Err(error) => Err(instant_acme::Error::Other(Box::new(error))),
            }
        })
    }
}

/// Parses a number of seconds or a date.
fn retry_after_ms(header: &str, now: Timestamp) -> Option<u64> {
    let delay = match header.parse::<u64>() {
        Ok(seconds) => seconds.saturating_mul(1_000),
        Err(_) => {
            from_unix_seconds(DateTimeParser::new().parse_timestamp(header).ok()?.as_second()).ms_since(now)
        }
    };
    Some(delay.min(RETRY_AFTER_MAX_MS))
}

pub(super) fn from_library(error: instant_acme::Error) -> AcmeError {
    let unexpected = format!(
        "unexpected response from the CA: {}",
        printable(&error.to_string())
    );
    match error {
        instant_acme::Error::Api(problem) => from_response(StatusCode::BAD_REQUEST, Some(&problem), 0),
        instant_acme::Error::Json(_) => Transient.error(Other, unexpected),
        instant_acme::Error::Other(error) => error
            .downcast()
            .map_or(Refused.error(Other, unexpected), |error| *error),
        _ => Refused.error(Other, unexpected),
    }
}

fn from_response(status: StatusCode, problem: Option<&Problem>, retry_after_ms: u64) -> AcmeError {
    let (kind, cause) = match (status.as_u16(), problem.map_or("", problem_type)) {
        (429 | 503, _) | (_, "rateLimited") if retry_after_ms > 0 => (Transient, RateLimited),
        (429, _) | (_, "rateLimited") => (Refused, RateLimited),
        (404, _) | (_, "accountDoesNotExist") => (Forgotten, Other),
        (_, "badNonce" | "orderNotReady") => (Transient, Other),
        // A response without a problem type comes from a server in front of the CA.
        (500.., _) | (_, "") => (Transient, CaUnreachable),
        _ => (Refused, Other),
    };
    let detail = problem.and_then(|problem| problem.detail.as_deref());
    let detail = detail.map_or_else(|| format!("the CA responded with status {status}"), printable);
    AcmeError {
        kind,
        cause,
        detail,
        retry_after_ms,
    }
}

/// Returns the last part of a type such as `urn:ietf:params:acme:error:dns`.
pub(super) fn problem_type(problem: &Problem) -> &str {
    problem
        .r#type
        .as_deref()
        .and_then(|urn| urn.rsplit(':').next())
        .unwrap_or_default()
}

/// Makes a CA's text fit for the state and for a terminal. It may quote the response of any server.
pub(super) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
        .chars()
        .take(DETAIL_CHARS_MAX)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date_and_is_bounded() {
        let parse = |header| retry_after_ms(header, Timestamp::from_ms(20_000));
        assert_eq!(parse("120"), Some(120_000));
        assert_eq!(parse("Thu, 01 Jan 1970 00:01:00 GMT"), Some(40_000));
        assert_eq!(parse("18446744073709551615"), Some(RETRY_AFTER_MAX_MS));
        assert_eq!(parse("soon"), None);
    }
}
