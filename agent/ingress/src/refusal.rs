//! The errors with which the proxy itself responds. They name no service, task or address.

use http::StatusCode;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
    InvalidHost,
    InvalidPath,
    AmbiguousLength,
    BrokenBody,
    Unauthenticated,
    AddressNotAllowed,
    NoRoute,
    Connect,
    TooManyRequests,
    TaskFailed,
    NoTask,
    NoPasswordFile,
    NodeUnfit,
    TaskTimedOut,
}

impl Refusal {
    pub(crate) const fn status_and_text(self) -> (StatusCode, &'static str) {
        match self {
            Self::InvalidHost => (
                StatusCode::BAD_REQUEST,
                "The request needs exactly one valid host.\n",
            ),
            Self::InvalidPath => (
                StatusCode::BAD_REQUEST,
                "The path must start with / and have no .. segment.\n",
            ),
            Self::AmbiguousLength => (StatusCode::BAD_REQUEST, "The length of the body is ambiguous.\n"),
            Self::BrokenBody => (StatusCode::BAD_REQUEST, "The body is incomplete or malformed.\n"),
            Self::Unauthenticated => (
                StatusCode::UNAUTHORIZED,
                "A valid user and password are required.\n",
            ),
            Self::AddressNotAllowed => (StatusCode::FORBIDDEN, "Your address is not allowed.\n"),
            Self::NoRoute => (StatusCode::NOT_FOUND, "No route matches this host and path.\n"),
            Self::Connect => (StatusCode::METHOD_NOT_ALLOWED, "CONNECT is not supported.\n"),
            Self::TooManyRequests => (
                StatusCode::TOO_MANY_REQUESTS,
                "Too many requests. Try again later.\n",
            ),
            Self::TaskFailed => (StatusCode::BAD_GATEWAY, "The service sent no valid response.\n"),
            Self::NoTask => (
                StatusCode::SERVICE_UNAVAILABLE,
                "The service has no ready task.\n",
            ),
            Self::NoPasswordFile => (
                StatusCode::SERVICE_UNAVAILABLE,
                "The route has no valid password file.\n",
            ),
            Self::NodeUnfit => (
                StatusCode::SERVICE_UNAVAILABLE,
                "This node is leaving, or cannot serve every route.\n",
            ),
            Self::TaskTimedOut => (
                StatusCode::GATEWAY_TIMEOUT,
                "The service did not respond in time.\n",
            ),
        }
    }
}
