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
pub(super) struct Loan<T>(Arc<Mutex<Lent<T>>>);

struct Lent<T> {
    requests: Option<BoxStream<'static, T>>,
    reader: Waker,
}

/// Wraps `requests`, and returns the guard and the stream for the connection to read.
pub(super) fn lend<T>(requests: BoxStream<'static, T>) -> (Loan<T>, impl Stream<Item = T>) {
    let lent = Arc::new(Mutex::new(Lent {
        requests: Some(requests),
        reader: Waker::noop().clone(),
    }));
    let loan = Loan(lent.clone());
    let read = futures::stream::poll_fn(move |context| {
        let mut lent = lock(&lent);
        lent.reader.clone_from(context.waker());
        match &mut lent.requests {
            Some(requests) => requests.poll_next_unpin(context),
            None => Poll::Ready(None),
        }
    });
    (loan, read)
}

impl<T> Drop for Loan<T> {
    fn drop(&mut self) {
        let mut lent = lock(&self.0);
        // Drop the stream here, not at the next poll: it holds a lock on its source, and a stalled connection
        // never polls.
        lent.requests = None;
        lent.reader.wake_by_ref();
    }
}

fn lock<T>(lent: &Mutex<Lent<T>>) -> MutexGuard<'_, Lent<T>> {
    lent.lock().expect("no holder of this lock panics")
}
