//! Reads a container's log in batches.
//!
//! The Engine writes each line by itself, and more slowly than Shoal passes it on. Line by line, each one would take
//! a frame, a write and a wake-up in the agent, in each manager and in the client. gRPC joins the messages that are ready
//! together, so lines that leave here in a batch stay in one on their whole way.

use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _, stream};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;

use crate::engine::{EngineError, EngineResult, EngineStream, LogChunk};

/// The longest wait for further chunks. It is far below the time for which a merge waits for older lines.
const BATCH_DELAY: Duration = Duration::from_millis(2);
/// The size at which a batch is full.
const BATCH_BYTES: usize = 32 << 10;
/// The memory that a chunk needs besides its bytes.
const CHUNK_OVERHEAD_BYTES: usize = 128;

type Batch = Vec<EngineResult<LogChunk>>;

/// Returns the items of `source`, which a task of its own reads until the result is dropped.
pub(super) fn start(source: EngineStream<LogChunk>) -> EngineStream<LogChunk> {
    let (out, batches) = mpsc::channel::<Batch>(1);
    let task = AbortOnDropHandle::new(tokio::spawn(copy(source, out)));
    // After a panic, the log must not look complete.
    let failure = task.map(|ended| {
        let error = EngineError::Rejected("the agent stopped reading the log".to_owned());
        stream::iter(ended.is_err().then_some(Err(error)))
    });
    let items = ReceiverStream::new(batches).flat_map(stream::iter);
    items.chain(failure.flatten_stream()).boxed()
}

async fn copy(source: EngineStream<LogChunk>, out: mpsc::Sender<Batch>) {
    let mut source = source.fuse();
    while let Some(first) = source.next().await {
        let mut bytes = memory_bytes(&first);
        let mut batch = vec![first];
        let fill = async {
            while bytes < BATCH_BYTES
                && let Some(item) = source.next().await
            {
                bytes += memory_bytes(&item);
                batch.push(item);
            }
        };
        timeout(BATCH_DELAY, fill).await.ok();
        if out.send(batch).await.is_err() {
            return;
        }
    }
}

fn memory_bytes(item: &EngineResult<LogChunk>) -> usize {
    CHUNK_OVERHEAD_BYTES + item.as_ref().map_or(0, |chunk| chunk.bytes.len())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    fn chunk(length: usize) -> LogChunk {
        LogChunk {
            stderr: false,
            time: String::new(),
            bytes: vec![b'x'; length].into(),
        }
    }

    fn lengths(items: Batch) -> Vec<Option<usize>> {
        Vec::from_iter(
            items
                .into_iter()
                .map(|item| item.ok().map(|chunk| chunk.bytes.len())),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn lines_that_arrive_one_by_one_are_ready_together_although_the_log_stays_open() {
        let source = stream::iter(1..=3).then(|length| async move {
            tokio::task::yield_now().await;
            Ok(chunk(length))
        });
        let mut ready = start(source.chain(stream::pending()).boxed()).ready_chunks(10);
        assert_eq!(lengths(ready.next().await.unwrap()), [Some(1), Some(2), Some(3)]);
    }

    #[tokio::test(start_paused = true)]
    async fn keeps_the_place_of_an_error_and_ends_with_the_source() {
        let error = EngineError::Rejected("rotated".to_owned());
        let source = stream::iter([Ok(chunk(BATCH_BYTES)), Err(error), Ok(chunk(2))]);
        let items = start(source.boxed()).collect().await;
        assert_eq!(lengths(items), [Some(BATCH_BYTES), None, Some(2)]);
    }

    #[tokio::test(start_paused = true)]
    async fn reads_two_batches_ahead_and_stops_when_dropped() {
        let reads = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&reads);
        let source = stream::repeat_with(move || {
            counter.fetch_add(1, Ordering::Relaxed);
            Ok(chunk(BATCH_BYTES))
        });
        let unread = start(source.boxed());
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(reads.load(Ordering::Relaxed), 2);
        drop(unread);
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(Arc::strong_count(&reads), 1);
    }
}
