//! The error that the parsers of flags, Compose values and names share.

/// A value that a parser or a check rejects. The message states the problem and the expected form.
///
/// Callers only print it. An error whose causes a caller distinguishes has its own enum.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidValue(pub String);
