//! Streams a long list as a JSON array, one gRPC page at a time.

use bytes::Bytes;
use futures::channel::mpsc;
use futures::{Stream, StreamExt as _, stream};
use serde::Serialize;
use tonic::Status;

use crate::response::{self, ApiResult, JSON, Response};

/// The part of the array that one page contributes.
pub(crate) struct ArrayWriter {
    bytes: Vec<u8>,
    is_first: bool,
}

impl ArrayWriter {
    pub(crate) fn push(&mut self, item: &impl Serialize) {
        if !std::mem::take(&mut self.is_first) {
            self.bytes.push(b',');
        }
        serde_json::to_writer(&mut self.bytes, item).expect("responses have only string keys");
    }
}

/// Returns a response with the items that `write_page` pushes for each of `pages`.
///
/// Reading the pages, converting them and sending the result overlap. The first two never wait for the client,
/// because a follower reads the pages over the connection to the leader that all its requests share.
pub(crate) fn json_array<P: Send + 'static>(
    pages: impl Stream<Item = Result<P, Status>> + Send + 'static,
    write_page: impl Fn(P, &mut ArrayWriter) -> ApiResult<()> + Send + 'static,
) -> Response {
    let mut writer = ArrayWriter {
        bytes: Vec::new(),
        is_first: true,
    };
    let items = read_ahead(pages).map(move |page| {
        write_page(page?, &mut writer).map_err(|error| Status::internal(error.message))?;
        let capacity = writer.bytes.capacity();
        Ok(Bytes::from(std::mem::replace(
            &mut writer.bytes,
            Vec::with_capacity(capacity),
        )))
    });
    let text = |text: &'static str| stream::iter([Ok(Bytes::from(text))]);
    response::stream(JSON, text("[").chain(read_ahead(items)).chain(text("]\n")))
}

/// Polls `items` in a task of its own, which ends early if the returned stream is dropped.
fn read_ahead<T: Send + 'static>(
    items: impl Stream<Item = T> + Send + 'static,
) -> mpsc::UnboundedReceiver<T> {
    let (sender, receiver) = mpsc::unbounded();
    tokio::spawn(async move {
        let mut items = std::pin::pin!(items);
        while let Some(item) = items.next().await {
            if sender.unbounded_send(item).is_err() {
                break;
            }
            // The items are usually ready at once, and the receiver must get its turn.
            tokio::task::yield_now().await;
        }
    });
    receiver
}
