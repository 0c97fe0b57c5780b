//! Turns S3's error responses into messages with a remedy.
//!
//! A response may repeat the presigned URL, so a message omits the server's words that can be part of a URL or a key.

use bytes::Bytes;
use http::Response;

use crate::http_client::HttpError;

const WORD_BYTES_MAX: usize = 48;
/// The length of an access key of AWS.
const KEY_BYTES_MIN: usize = 20;
const QUOTE_CHARS_MAX: usize = 300;
pub(super) const DAMAGED: &str =
    "the data was damaged on its way to the bucket: check the network and any proxy";
const WRONG_CLOCK: &str =
    "the bucket's server rejects the time of the request: synchronise the clocks with NTP";
const NOT_S3: &str = "the server's response is not one of S3: check the endpoint and its port";

/// A failed request to a bucket. The caller adds the name of the target or bucket.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct BucketError {
    message: String,
    class: ErrorClass,
    /// The pause that the server requested, or zero.
    pub(super) retry_after_s: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ErrorClass {
    Permanent,
    Transient,
    /// The object or the upload does not exist.
    Gone,
}

impl BucketError {
    pub(super) fn permanent(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            class: ErrorClass::Permanent,
            retry_after_s: 0,
        }
    }

    pub(super) fn not_s3() -> Self {
        Self::permanent(NOT_S3)
    }

    /// Returns the error of an upload whose leader or agent has stopped.
    pub fn interrupted() -> Self {
        Self::permanent("the upload was interrupted: run the backup again")
    }

    pub(super) fn transient(message: impl Into<String>) -> Self {
        Self {
            class: ErrorClass::Transient,
            ..Self::permanent(message)
        }
    }

    pub(super) fn unreachable(problem: HttpError) -> Self {
        Self::transient(format!("{problem}; check the bucket's endpoint and the network"))
    }

    pub(super) fn from_response(response: &Response<Bytes>) -> Self {
        let (status, body) = (
            response.status().as_u16(),
            String::from_utf8_lossy(response.body()),
        );
        let header = |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok());
        let code = element(&body, "Code").filter(|code| is_word(code));
        // Google has the cause in `Details`.
        let text = quote(
            &["Message", "Details"]
                .map(|name| element(&body, name).unwrap_or_default())
                .join(" "),
        );
        let (class, wording) = explain(status, code.as_deref().unwrap_or_default(), &text.to_lowercase());
        let mut detail = code.unwrap_or_else(|| format!("HTTP {status}"));
        let region = element(&body, "Region");
        if let Some(region) = header("x-amz-bucket-region")
            .or(region.as_deref())
            .filter(|region| is_word(region))
        {
            detail = format!("{detail}, region {region}");
        }
        if !text.is_empty() {
            detail = format!("{detail}: {text}");
        }
        Self {
            message: format!("{wording} ({detail})"),
            class,
            retry_after_s: header("retry-after")
                .and_then(|seconds| seconds.parse().ok())
                .unwrap_or(0),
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
        (_, "BadDigest" | "InvalidDigest") | (422, _) => (Transient, DAMAGED),
        (_, "RequestTimeTooSkewed" | "ExpiredRequest") => (Permanent, WRONG_CLOCK),
        _ if mentions(&["request has expired", "not valid yet", "not yet valid"]) => (Permanent, WRONG_CLOCK),
        // Google calls a rate limit a quota.
        _ if status != 429
            && (status == 507 || code.contains("Quota") || mentions(&["quota", "storage cap"])) =>
        {
            (
                Permanent,
                "the bucket is full: free some space, raise its quota, or keep fewer backups",
            )
        }
        (408 | 429 | 499 | 500 | 502..=599, _)
        | (_, "InternalError" | "ServiceUnavailable" | "SlowDown" | "OperationAborted")
        | (_, "RequestTimeout" | "IncompleteBody" | "ClientDisconnect") => (
            Transient,
            "the bucket's server is failing or overloaded: try again later",
        ),
        _ if mentions(&["cap exceeded"]) => (
            Permanent,
            "the account has reached a spending cap: raise it at the provider",
        ),
        _ if mentions(&["part number", "partnumber"]) => (
            Permanent,
            "the backup has more parts than the server allows: split the volume, or use `shoal volume backup`",
        ),
        (_, "RetentionPolicyNotMet" | "ObjectUnderActiveHold" | "ObjectLockedByBucketPolicy") => (
            Permanent,
            "the bucket has locked the object: keep the backups for as long as the lock lasts",
        ),
        (407, _) => (
            Permanent,
            "the proxy requires a password: add it to the proxy's URL",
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
pub(super) fn element(xml: &str, name: &str) -> Option<String> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    let entities = [
        ("&quot;", "\""),
        ("&#34;", "\""),
        ("&apos;", "'"),
        ("&#39;", "'"),
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&amp;", "&"),
    ];
    let text = rest.split_once('<')?.0.to_owned();
    Some(
        entities
            .iter()
            .fold(text, |text, (entity, plain)| text.replace(entity, plain)),
    )
}

/// Returns a server's text as one short line without secrets.
fn quote(text: &str) -> String {
    let is_secret = |word: &str| {
        word.contains(['=', '%'])
            || (word.len() >= KEY_BYTES_MIN && word.bytes().any(|byte| byte.is_ascii_digit()))
    };
    let words: Vec<_> = text
        .split_whitespace()
        .map(|word| if is_secret(word) { "..." } else { word })
        .collect();
    words
        .join(" ")
        .chars()
        .filter(|letter| !letter.is_control())
        .take(QUOTE_CHARS_MAX)
        .collect()
}

fn is_word(text: &str) -> bool {
    (1..=WORD_BYTES_MAX).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}
