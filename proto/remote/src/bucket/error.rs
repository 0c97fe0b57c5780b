//! Turns S3's error responses into messages with a remedy.
//!
//! A response may repeat the presigned URL, so a message quotes only single words of it: the code and the region.

use bytes::Bytes;
use http::Response;

const WORD_BYTES_MAX: usize = 48;
const WRONG_CLOCK: &str =
    "the bucket's server rejects the time of the request: synchronise the clocks with NTP";
const NOT_S3: &str = "the server's response is not one of S3: check the endpoint and its port";

/// A failed request to a bucket. The caller adds the name of the target or bucket.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct BucketError {
    message: String,
    class: ErrorClass,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ErrorClass {
    Permanent,
    Transient,
    /// The object or the upload does not exist.
    Gone,
}

impl From<BucketError> for String {
    fn from(error: BucketError) -> Self {
        error.message
    }
}

impl BucketError {
    pub(super) fn permanent(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            class: ErrorClass::Permanent,
        }
    }

    pub(super) fn not_s3() -> Self {
        Self::permanent(NOT_S3)
    }

    pub(super) fn unreachable(problem: String) -> Self {
        Self {
            message: format!("{problem}; check the bucket's endpoint and the network"),
            class: ErrorClass::Transient,
        }
    }

    pub(super) fn from_response(response: &Response<Bytes>) -> Self {
        let (status, body) = (
            response.status().as_u16(),
            String::from_utf8_lossy(response.body()),
        );
        let code = element(&body, "Code").filter(|code| is_word(code));
        let text = element(&body, "Message").unwrap_or_default().to_lowercase();
        let (class, wording) = explain(status, code.unwrap_or_default(), &text);
        let mut detail = code.map_or_else(|| format!("HTTP {status}"), str::to_owned);
        let header = response
            .headers()
            .get("x-amz-bucket-region")
            .and_then(|value| value.to_str().ok());
        if let Some(region) = header
            .or(element(&body, "Region"))
            .filter(|region| is_word(region))
        {
            detail = format!("{detail}, region {region}");
        }
        Self {
            message: format!("{wording} ({detail})"),
            class,
        }
    }

    pub(super) fn is_transient(&self) -> bool {
        self.class == ErrorClass::Transient
    }

    pub(super) fn is_gone(&self) -> bool {
        self.class == ErrorClass::Gone
    }
}

/// Stores differ in their codes, and some tell causes apart only in the message's `text`.
fn explain(status: u16, code: &str, text: &str) -> (ErrorClass, &'static str) {
    use ErrorClass::{Gone, Permanent, Transient};
    let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(phrase));
    match (status, code) {
        (_, "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "InvalidToken" | "ExpiredToken") | (401, _) => (
            Permanent,
            "the bucket's credentials are wrong: check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        ),
        (_, "NoSuchBucket") => (
            Permanent,
            "the bucket does not exist: create it, or check its name",
        ),
        (_, "NoSuchKey") => (Gone, "the backup is not in the bucket: see `shoal backup ls`"),
        (_, "NoSuchUpload") => (Gone, "the upload was aborted in the bucket: run the backup again"),
        (_, "InvalidObjectState") => (
            Permanent,
            "the backup is in cold storage: retrieve it at the provider first",
        ),
        (_, "RequestTimeTooSkewed") => (Permanent, WRONG_CLOCK),
        _ if mentions(&["request has expired", "not valid yet", "not yet valid"]) => (Permanent, WRONG_CLOCK),
        _ if status == 507 || code.contains("Quota") || mentions(&["quota", "storage cap"]) => (
            Permanent,
            "the bucket is full: free some space, raise its quota, or keep fewer backups",
        ),
        (408 | 429 | 500 | 502..=599, _) | (_, "InternalError" | "SlowDown" | "RequestTimeout") => (
            Transient,
            "the bucket's server is failing or overloaded: try again later",
        ),
        _ if (300..400).contains(&status) || mentions(&["region"]) => (
            Permanent,
            "the bucket is in another region or at another address: check --region and --endpoint",
        ),
        (403, _) => (
            Permanent,
            "access to the bucket is denied: allow the credentials to list, read, write and delete its objects",
        ),
        (413, _) => (
            Permanent,
            "the request is too large: raise the limit of the proxy in front of the bucket",
        ),
        (_, "") => (Permanent, NOT_S3),
        _ => (
            Permanent,
            "the bucket's server refused the request: look up the code in its manual",
        ),
    }
}

/// S3 sends the status 200 before it joins an upload's parts, and then reports a failure in the body.
pub(super) fn is_success(response: &Response<Bytes>) -> bool {
    response.status().is_success() && element(&String::from_utf8_lossy(response.body()), "Code").is_none()
}

/// Returns the text of the first XML element with this name.
pub(super) fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    Some(rest.split_once('<')?.0)
}

fn is_word(text: &str) -> bool {
    (1..=WORD_BYTES_MAX).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}
