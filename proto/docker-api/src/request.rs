//! Parses the API version, path, query and body of a Docker API request.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::{HeaderMap, Method, StatusCode};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use percent_encoding::percent_decode_str;
use tonic::body::Body;

use crate::PATH_PREFIX;
use crate::json::{self, FromJson};
use crate::response::{ApiError, ApiResult};
use crate::time::parse_unix;

/// An API version, as its major and minor number.
pub(crate) type ApiVersion = (u32, u32);

pub(crate) const VERSION_MIN: ApiVersion = (1, 24);
pub(crate) const VERSION_MAX: ApiVersion = (1, 56);

/// Maximum size of a request body. It fits the largest config in base64.
const BODY_BYTES_MAX: usize = 2 << 20;

/// A request whose body has been read.
pub(crate) struct ApiRequest {
    pub(crate) method: Method,
    pub(crate) version: ApiVersion,
    /// The decoded segments of the path after the version.
    pub(crate) path: Vec<String>,
    pub(crate) query: Query,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl ApiRequest {
    pub(crate) async fn read(request: http::Request<Body>) -> ApiResult<Self> {
        let (head, body) = request.into_parts();
        let path = head.uri.path();
        let (version, path) = split_version(path.strip_prefix(PATH_PREFIX).unwrap_or(path));
        let segments = path.split('/').filter(|segment| !segment.is_empty());
        let decode = |segment| percent_decode_str(segment).decode_utf8_lossy().into_owned();
        let path = segments.map(decode).collect();
        Ok(Self {
            version: version.map_or(Ok(VERSION_MAX), parse_version)?,
            path,
            query: Query::parse(head.uri.query().unwrap_or_default()),
            method: head.method,
            headers: head.headers,
            body: read_body(body).await?,
        })
    }

    /// Parses the body of a route that cannot return warnings. Ignores unknown fields, as Docker does, but rejects the
    /// `unsupported` ones, on which Swarm would act.
    pub(crate) fn json<T: FromJson>(&self, unsupported: &[&str]) -> ApiResult<T> {
        json::parse_supported(&self.body, unsupported)
    }

    /// Checks the `version` parameter of an update against the `current` version of `object`.
    pub(crate) fn check_object_version(&self, object: &str, current: u64) -> ApiResult<()> {
        let text = self.query.get("version").unwrap_or_default();
        let requested: u64 = text.parse().map_err(|_| {
            ApiError::bad_request(format!(
                "invalid version {text:?} for {object}: pass its Version.Index"
            ))
        })?;
        if requested == current {
            return Ok(());
        }
        let detail = format!("{object} is at version {current}, not {requested}");
        Err(ApiError::out_of_sequence(&detail))
    }
}

/// Reads a whole request body, up to the size limit.
///
/// Fails if the body is too large, or the client disconnects.
pub async fn read_body(body: Body) -> ApiResult<Bytes> {
    match Limited::new(body, BODY_BYTES_MAX).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(ApiError::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!(
                "the request body exceeds the limit of {} MiB",
                BODY_BYTES_MAX >> 20
            ),
        )),
        Err(error) => Err(ApiError::bad_request(format!(
            "cannot read the request body: {error}"
        ))),
    }
}

/// Splits a path such as `/v1.41/services` into `1.41` and `/services`.
pub fn split_version(path: &str) -> (Option<&str>, &str) {
    let split = || {
        let rest = path.strip_prefix("/v")?;
        let (version, route) = rest.split_at(rest.find('/')?);
        let is_version = version.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
        is_version.then_some((Some(version), route))
    };
    split().unwrap_or((None, path))
}

pub(crate) fn format_version((major, minor): ApiVersion) -> String {
    format!("{major}.{minor}")
}

/// Parses a version such as `1.41`, and rejects one outside the supported range. Clients match the wording of
/// the first sentence of both errors.
fn parse_version(text: &str) -> ApiResult<ApiVersion> {
    let (major, minor) = text.split_once('.').unwrap_or((text, "0"));
    let version = (major.parse().unwrap_or(0), minor.parse().unwrap_or(0));
    let (problem, bound, limit) = match version {
        _ if version < VERSION_MIN => ("old", "Minimum", VERSION_MIN),
        _ if version > VERSION_MAX => ("new", "Maximum", VERSION_MAX),
        _ => return Ok(version),
    };
    Err(ApiError::bad_request(format!(
        "client version {text} is too {problem}. {bound} supported API version is {}",
        format_version(limit)
    )))
}

/// The parameters of a query string. Of repeated parameters, the last one counts.
#[derive(Debug, Default)]
pub struct Query(BTreeMap<String, String>);

impl Query {
    /// Decodes a query string.
    pub fn parse(query: &str) -> Self {
        Self(form_urlencoded::parse(query.as_bytes()).into_owned().collect())
    }

    /// Returns a parameter, unless it is absent or empty.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0
            .get(name)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    /// Replaces a parameter.
    pub fn set(&mut self, name: &str, value: String) {
        self.0.insert(name.to_owned(), value);
    }

    pub fn encode(&self) -> String {
        form_urlencoded::Serializer::new(String::new())
            .extend_pairs(&self.0)
            .finish()
    }

    /// Returns a boolean parameter by Docker's rule, which also covers Python's `False` and `None`.
    pub(crate) fn flag(&self, name: &str) -> bool {
        let value = self.get(name).unwrap_or_default().trim().to_ascii_lowercase();
        !["", "0", "no", "false", "none"].contains(&value.as_str())
    }

    /// Returns a time parameter in Unix nanoseconds.
    pub(crate) fn time_ns(&self, name: &str) -> ApiResult<Option<u64>> {
        let parse = |text| {
            parse_unix(text).ok_or_else(|| {
                ApiError::bad_request(format!(
                    "invalid value {text:?} for {name}: expected Unix seconds"
                ))
            })
        };
        self.get(name).map(parse).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::{Query, parse_version, split_version};

    #[test]
    fn only_a_number_counts_as_a_version() {
        assert_eq!(split_version("/v1.41/services/x"), (Some("1.41"), "/services/x"));
        for path in ["/version", "/volumes/v1.2", "/_ping", "/v1.41"] {
            assert_eq!(split_version(path), (None, path));
        }
    }

    #[test]
    fn versions_are_compared_as_numbers() {
        assert_eq!(parse_version("1.24"), Ok((1, 24)));
        assert!(parse_version("1.3").unwrap_err().message.contains("too old"));
        assert!(parse_version("1.100").unwrap_err().message.contains("too new"));
    }

    #[test]
    fn flags_accept_the_spellings_of_go_and_python() {
        let query = Query::parse("a=1&b=True&c=False&d=0&e=&f=None");
        let flags = ["a", "b", "c", "d", "e", "f", "absent"].map(|name| query.flag(name));
        assert_eq!(flags, [true, true, false, false, false, false, false]);
    }
}
