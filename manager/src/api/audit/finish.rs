//! Runs a future to its end even if the request that awaits it is cancelled.

use futures::future::BoxFuture;
use tokio::runtime::Handle;

/// Awaits `future`. If the caller is dropped first, the rest of `future` runs in a task of its own.
///
/// Spawning every future would have the same effect, but would cost each write two more wake-ups.
pub(super) async fn finish_if_dropped<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> T {
    let mut guard = SpawnOnDrop(None);
    let output = guard.0.insert(Box::pin(future)).await;
    guard.0 = None;
    output
}

struct SpawnOnDrop<T: Send + 'static>(Option<BoxFuture<'static, T>>);

impl<T: Send + 'static> Drop for SpawnOnDrop<T> {
    fn drop(&mut self) {
        // A future that panicked must not be polled again.
        if let Some(future) = self.0.take()
            && !std::thread::panicking()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(future);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::sync::oneshot;

    use super::finish_if_dropped;

    #[tokio::test]
    async fn future_finishes_after_its_caller_is_dropped() {
        let (finished, has_finished) = oneshot::channel();
        let call = finish_if_dropped(async move {
            tokio::task::yield_now().await;
            finished.send(())
        });
        assert_eq!(call.now_or_never(), None);
        assert_eq!(has_finished.await, Ok(()));
    }
}
