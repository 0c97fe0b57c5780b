//! Building blocks that all gRPC services of the manager share: result types, request parsing and limits.

pub(crate) mod error;
mod response_queue;

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use shoal_proto::wire::InvalidField;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Response, Status, Streaming};

pub(crate) use self::response_queue::ResponseQueue;

pub(crate) type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;
pub(crate) type RpcResult<T> = Result<Response<T>, Status>;

/// A limit on the number of concurrent operations of one kind.
pub(crate) struct ConcurrencyLimit {
    permits: Arc<Semaphore>,
    max: usize,
    /// The operations as a plural noun, for the error message.
    kind: &'static str,
}

impl ConcurrencyLimit {
    pub(crate) fn new(max: usize, kind: &'static str) -> Self {
        let permits = Arc::new(Semaphore::new(max));
        Self { permits, max, kind }
    }

    /// Acquires a permit without waiting, or fails with `ResourceExhausted`. The permit is released on drop.
    pub(crate) fn try_acquire(&self) -> Result<OwnedSemaphorePermit, Status> {
        let Self { permits, max, kind } = self;
        permits.clone().try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "this manager has reached its limit of {max} concurrent {kind}: try another manager"
            ))
        })
    }
}

/// Converts a required field of a request to its domain type.
pub(crate) fn required<W, T: TryFrom<W, Error = InvalidField>>(
    field: &str,
    value: Option<W>,
) -> Result<T, InvalidField> {
    let value = value.ok_or_else(|| InvalidField::new(field, "is missing"))?;
    T::try_from(value).map_err(|error| error.within(field))
}

/// Parses a text field of a request, such as an id.
pub(crate) fn parse_field<T: FromStr<Err: ToString>>(field: &str, text: &str) -> Result<T, InvalidField> {
    T::from_str(text).map_err(|error| InvalidField::new(field, error.to_string()))
}

/// Waits for the first message of a client's stream. `expected` names that message in the timeout error.
pub(crate) async fn first_message<T>(
    stream: &mut Streaming<T>,
    timeout: Duration,
    expected: &str,
) -> Result<Option<T>, Status> {
    let first = tokio::time::timeout(timeout, stream.message()).await;
    first.map_err(|_| {
        Status::deadline_exceeded(format!("timed out after {timeout:?} waiting for {expected}"))
    })?
}
