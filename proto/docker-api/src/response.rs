//! HTTP responses in Docker's format, and the mapping of gRPC errors to its status codes.

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, StatusCode};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use serde::Serialize;
use shoal_proto::suggest::without_suggestion;
use shoal_proto::wire::InvalidField;
use tonic::body::Body;
use tonic::{Code, Status};

/// The media type of JSON bodies.
pub const JSON: &str = "application/json";

pub type Response = http::Response<Body>;

/// The result of a step of a route.
pub type ApiResult<T> = Result<T, ApiError>;

/// An error that is sent as `{"message": "..."}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiError {
    pub status: StatusCode,
    /// The message, which clients print.
    pub message: String,
}

impl ApiError {
    /// Creates an error with any status code.
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { status, message }
    }

    /// Creates a 400 error.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// Creates a 503 error.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    /// Creates the error for a stale object version. Clients retry on this status code and the last four words.
    pub(crate) fn out_of_sequence(detail: &str) -> Self {
        let message = format!("{detail}: update out of sequence");
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    /// Returns the response that carries this error.
    pub fn into_response(self) -> Response {
        json_with_status(self.status, &serde_json::json!({"message": self.message}))
    }
}

impl From<Status> for ApiError {
    fn from(status: Status) -> Self {
        let code = match status.code() {
            Code::Aborted => return Self::out_of_sequence(status.message()),
            Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange | Code::ResourceExhausted => {
                StatusCode::BAD_REQUEST
            }
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            // Docker names no other object in this error, and its clients match on the text.
            Code::NotFound => return Self::not_found(without_suggestion(status.message())),
            Code::AlreadyExists => StatusCode::CONFLICT,
            Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(code, status.message())
    }
}

impl From<InvalidField> for ApiError {
    fn from(error: InvalidField) -> Self {
        let message = format!("the manager's response is invalid: {error}");
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }
}

/// Returns a 200 response with a JSON body.
pub fn json(value: &impl Serialize) -> Response {
    json_with_status(StatusCode::OK, value)
}

pub(crate) fn json_with_status(status: StatusCode, value: &impl Serialize) -> Response {
    let mut bytes = serde_json::to_vec(value).expect("responses have only string keys");
    bytes.push(b'\n');
    with_body(status, JSON, Body::new(Full::new(Bytes::from(bytes))))
}

pub(crate) fn text(text: &'static str) -> Response {
    let body = Body::new(Full::new(Bytes::from(text)));
    with_body(StatusCode::OK, "text/plain; charset=utf-8", body)
}

pub(crate) fn empty(status: StatusCode) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

/// Returns a 200 response that sends `chunks` as they arrive. An error aborts the response.
pub fn stream(
    content_type: &'static str,
    chunks: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
) -> Response {
    let body = StreamBody::new(chunks.map(|chunk| chunk.map(Frame::data)));
    with_body(StatusCode::OK, content_type, Body::new(body))
}

fn with_body(status: StatusCode, content_type: &'static str, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let content_type = HeaderValue::from_static(content_type);
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

#[cfg(test)]
mod tests {
    use shoal_proto::suggest::suggest_names;

    use super::{ApiError, Status};

    #[test]
    fn not_found_has_no_suggestion() {
        let status = Status::not_found(format!(
            "service web not found{}",
            suggest_names("web", ["shop_web"])
        ));
        assert_eq!(
            ApiError::from(status),
            ApiError::not_found("service web not found")
        );
    }
}
