//! A request stream that can be revoked as soon as the caller stops reading the responses.
//!
//! A connection keeps reading the request body of an abandoned RPC, and all of openraft's streams to one peer
//! read from the same source. Without revocation, the old RPC would consume requests that the new one needs,
//! and openraft does not resend them until another entry is written.

use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};

use futures::stream::BoxStream;
use futures::{Stream, StreamExt};

/// Revokes the request stream when dropped. The reader then sees the end of the stream.
pub(super) struct RevokeGuard<T>(Arc<Mutex<RevocableStream<T>>>);

struct RevocableStream<T> {
    /// `None` once the stream is revoked.
    requests: Option<BoxStream<'static, T>>,
    /// Wakes the connection on revocation, so that it sees the end of the stream.
    reader: Waker,
}

/// Wraps `requests`, and returns the guard and the stream for the connection to read.
pub(super) fn revocable<T>(requests: BoxStream<'static, T>) -> (RevokeGuard<T>, impl Stream<Item = T>) {
    let shared = Arc::new(Mutex::new(RevocableStream {
        requests: Some(requests),
        reader: Waker::noop().clone(),
    }));
    let guard = RevokeGuard(shared.clone());
    let stream = futures::stream::poll_fn(move |context| {
        let mut shared = lock(&shared);
        shared.reader.clone_from(context.waker());
        match &mut shared.requests {
            Some(requests) => requests.poll_next_unpin(context),
            None => Poll::Ready(None),
        }
    });
    (guard, stream)
}

impl<T> Drop for RevokeGuard<T> {
    fn drop(&mut self) {
        let mut shared = lock(&self.0);
        // Drop the stream here, not at the next poll: it holds a lock on its source, and a stalled connection
        // never polls.
        shared.requests = None;
        shared.reader.wake_by_ref();
    }
}

fn lock<T>(shared: &Mutex<RevocableStream<T>>) -> MutexGuard<'_, RevocableStream<T>> {
    shared.lock().expect("lock is not poisoned")
}
