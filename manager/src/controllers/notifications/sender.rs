//! Sends one request to a notifier. No error holds a part of the URL, or the response's body, which may repeat it.

use std::time::Duration;

use bytes::Bytes;
use http::header::RETRY_AFTER;
use http::{Response, Uri};
use shoal_proto::id::ClusterId;
use shoal_proto::object::notification::{Notification, Notifier};
use shoal_remote::http_client::HttpClient;

use super::format;
use crate::clock::system_now;

const SEND_TIMEOUT: Duration = Duration::from_secs(10);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3_600);
/// A message whose content the receiver refuses is dropped after this many attempts, so that it blocks no other.
const REFUSED_ATTEMPTS_MAX: u32 = 5;
const INVALID_URL: &str = "the URL is invalid: expected https://HOST/PATH or http://HOST/PATH";

#[derive(Debug, Default, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct SendError {
    pub(super) reason: String,
    is_content_refused: bool,
    retry_after: Duration,
}

impl SendError {
    fn new(reason: impl Into<String>) -> Self {
        Self {
            reason: reason.into(),
            ..Self::default()
        }
    }

    /// Returns the delay before the next attempt, or `None` to drop the message.
    pub(super) fn retry_delay(&self, attempts: u32) -> Option<Duration> {
        let backoff = Duration::from_secs(2_u64.saturating_pow(attempts)).min(BACKOFF_MAX);
        (!self.is_content_refused || attempts < REFUSED_ATTEMPTS_MAX).then(|| backoff.max(self.retry_after))
    }
}

pub(crate) fn check_url(url: &str) -> Result<(), &'static str> {
    let uri: Uri = url.parse().map_err(|_| INVALID_URL)?;
    match (uri.scheme_str(), uri.authority()) {
        (_, Some(authority)) if authority.as_str().contains('@') => {
            Err("a user and password in the URL are not supported: put a token in its path or query")
        }
        // The client would use the default port in place of an invalid one.
        (Some("http" | "https"), Some(authority))
            if !authority.host().is_empty()
                && (authority.port().is_some() || authority.as_str() == authority.host()) =>
        {
            Ok(())
        }
        _ => Err(INVALID_URL),
    }
}

pub(crate) async fn send_test(cluster: ClusterId, notifier: &Notifier) -> Result<(), SendError> {
    let message = Notification {
        at: system_now(),
        event: "test".to_owned(),
        title: format!("test of notifier {}", notifier.name),
        ..Notification::default()
    };
    send(cluster, notifier, &message).await
}

pub(super) async fn send(
    cluster: ClusterId,
    notifier: &Notifier,
    message: &Notification,
) -> Result<(), SendError> {
    let request =
        format::request(cluster, notifier, message, system_now()).map_err(|_| SendError::new(INVALID_URL))?;
    let host = request.uri().host().unwrap_or_default().to_owned();
    let client = HttpClient::new(notifier.spec.roots_pem.as_deref())
        .map_err(|error| SendError::new(error.to_string()))?;
    match tokio::time::timeout(SEND_TIMEOUT, client.send(request)).await {
        Ok(Ok(response)) => check_response(&response),
        // Some services put the token in the host's name.
        Ok(Err(error)) => Err(SendError::new(
            error
                .to_string()
                .replacen(&format!(" to {host}"), "", 1)
                .replace(&format!("{host:?}"), "HOST"),
        )),
        Err(_) => Err(SendError::new(format!(
            "no response within {} seconds",
            SEND_TIMEOUT.as_secs()
        ))),
    }
}

fn check_response(response: &Response<Bytes>) -> Result<(), SendError> {
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }
    let seconds = response
        .headers()
        .get(RETRY_AFTER)
        .and_then(|value| value.to_str().ok()?.parse().ok());
    let note = if status.is_redirection() {
        ", and redirects are not followed"
    } else {
        ""
    };
    Err(SendError {
        reason: format!("the receiver returned {status}{note}"),
        is_content_refused: matches!(status.as_u16(), 400 | 413 | 422),
        retry_after: Duration::from_secs(seconds.unwrap_or(0)).min(RETRY_AFTER_MAX),
    })
}

#[cfg(test)]
mod tests {
    use shoal_proto::time::Timestamp;

    use super::*;

    #[test]
    fn accepts_only_http_urls_without_a_password() {
        for url in [
            "https://a.example/b?c=d",
            "http://[2001:db8::1]:8080",
            "http://[2001:db8::1]/a",
        ] {
            assert_eq!(check_url(url), Ok(()), "{url}");
        }
        for url in [
            "",
            "a.example",
            "ftp://a.example",
            "https://u:p@a.example",
            "http://a.example:99999",
            "http://a b",
        ] {
            assert!(check_url(url).is_err(), "{url}");
        }
    }

    #[test]
    fn backs_off_and_drops_only_refused_content() {
        let delay = |status: u16, retry_after: &str, attempts| {
            let response = Response::builder()
                .status(status)
                .header(RETRY_AFTER, retry_after);
            let error = check_response(&response.body(Bytes::new()).unwrap()).unwrap_err();
            error.retry_delay(attempts).map(|delay| delay.as_secs())
        };
        assert_eq!([delay(302, "", 1), delay(500, "", 999)], [Some(2), Some(60)]);
        assert_eq!(
            [delay(429, "90", 1), delay(429, "99999", 1)],
            [Some(90), Some(3_600)]
        );
        assert_eq!([delay(400, "", 4), delay(400, "", 5)], [Some(16), None]);
    }

    #[tokio::test]
    async fn error_holds_no_part_of_the_url() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut notifier = Notifier::default();
        notifier.spec.url.0 = format!("http://{}/token", listener.local_addr().unwrap());
        tokio::spawn(async move { drop(listener.accept().await) });
        let error = send_test(ClusterId::new(Timestamp::ZERO, 1), &notifier)
            .await
            .unwrap_err()
            .reason;
        assert!(
            !error.contains("127.0.0.1") && !error.contains("token"),
            "{error}"
        );
    }
}
