//! Requests that are lent to a connection for as long as their answers are listened to, and not a moment longer.
//!
//! A connection goes on reading the body of a call that was given up. All of openraft's streams to one manager draw from one
//! source: what the old call took would be missing in the new one, and is not sent again before another entry is written.

use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};

use futures::stream::BoxStream;
use futures::{Stream, StreamExt};

/// Takes the requests back when it is dropped: whoever reads them finds their end.
pub(super) struct Loan<T>(Arc<Mutex<Lent<T>>>);

struct Lent<T> {
    requests: Option<BoxStream<'static, T>>,
    reader: Waker,
}

/// The loan, and what the connection reads.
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
        // Here, and not when they are read next: they hold a lock of their source, and a stalled connection never reads.
        lent.requests = None;
        lent.reader.wake_by_ref();
    }
}

fn lock<T>(lent: &Mutex<Lent<T>>) -> MutexGuard<'_, Lent<T>> {
    lent.lock().expect("no holder of this lock panics")
}
