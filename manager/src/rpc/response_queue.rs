//! The queue between the task that produces a streamed response and a client that may read it slowly.

use std::sync::Arc;

use futures::StreamExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::ResponseStream;

/// The client has disconnected.
#[derive(Debug)]
pub(crate) struct ClientGone;

/// The sending side of a queue that is limited in messages and in bytes. A message above the size limit waits until the
/// queue is empty, and then fills it.
#[derive(Clone)]
pub(crate) struct ResponseQueue<T> {
    messages: mpsc::Sender<(Result<T, Status>, OwnedSemaphorePermit)>,
    free_bytes: Arc<Semaphore>,
    bytes_max: u32,
    size_of: fn(&T) -> usize,
}

impl<T: Send + 'static> ResponseQueue<T> {
    /// Returns an empty queue and the stream that drains it.
    pub(crate) fn new(
        messages_max: usize,
        bytes_max: u32,
        size_of: fn(&T) -> usize,
    ) -> (Self, ResponseStream<T>) {
        let (messages, receiver) = mpsc::channel(messages_max);
        let queue = Self {
            messages,
            free_bytes: Arc::new(Semaphore::new(bytes_max as usize)),
            bytes_max,
            size_of,
        };
        (
            queue,
            ReceiverStream::new(receiver)
                .map(|(message, _bytes)| message)
                .boxed(),
        )
    }

    /// Appends a message or the final error. Waits while the queue is full.
    pub(crate) async fn send(&self, message: Result<T, Status>) -> Result<(), ClientGone> {
        let size = u32::try_from(message.as_ref().map_or(0, self.size_of)).unwrap_or(u32::MAX);
        // Dropping the stream drops its messages, so this wait also ends when the client disconnects.
        let bytes = self
            .free_bytes
            .clone()
            .acquire_many_owned(size.min(self.bytes_max));
        let bytes = bytes.await.map_err(|_| ClientGone)?;
        self.messages.send((message, bytes)).await.map_err(|_| ClientGone)
    }

    /// Waits until the client has disconnected.
    pub(crate) async fn closed(&self) {
        self.messages.closed().await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn sender_waits_for_free_bytes_until_the_client_reads_or_disconnects() {
        let (queue, mut stream) = ResponseQueue::new(256, 10, String::len);
        let send = |size| Box::pin(queue.send(Ok("x".repeat(size))));
        send(6).await.unwrap();
        send(4).await.unwrap();
        let mut oversized = send(50);
        for size in [6, 4] {
            assert!(oversized.as_mut().now_or_never().is_none());
            assert_eq!(stream.next().await.unwrap().unwrap().len(), size);
        }
        oversized.await.unwrap();

        let mut waiting = send(1);
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(stream);
        assert!(waiting.await.is_err());
    }
}
