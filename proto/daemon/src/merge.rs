//! Merges streams that are sorted by timestamp into one sorted stream. Used to interleave the logs of tasks
//! and of nodes.
//!
//! A strict merge needs the next item of every stream, so one idle stream would block the others. Each stream
//! therefore starts in the backlog stage, in which the merge waits for it. If it delays other items for
//! longer than the timeout, it moves to the live stage for good. The merge does not wait for live streams, so
//! their items are ordered on a best-effort basis.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::stream::{BoxStream, FuturesUnordered, StreamFuture};
use futures::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep, sleep_until};

/// A stream of items with their timestamps.
pub type TimedStream<T> = BoxStream<'static, (u64, T)>;

/// Delay before emitting a live item, so that slightly older items from other streams can be sorted before
/// it.
const REORDER_DELAY: Duration = Duration::from_millis(20);

/// A merge of timestamped streams that buffers at most one item per stream.
pub struct Merge<T> {
    /// Streams that are still sending their backlog. The merge waits for their next item.
    backlog: PendingStreams<T>,
    /// Streams that have been idle once. The merge does not wait for them.
    live: PendingStreams<T>,
    /// The buffered items, ordered by timestamp and then by arrival.
    heads: BTreeMap<(u64, u64), Head<T>>,
    /// The number of items received so far, which is the arrival order in the keys of `heads`.
    received: u64,
    /// How long a backlog stream may delay the others. `None` means no limit.
    backlog_timeout: Option<Duration>,
    /// Deadline for the backlog streams to produce their next item.
    deadline: Option<Instant>,
    /// When the last item was emitted.
    last_emitted: Instant,
}

type PendingStreams<T> = FuturesUnordered<StreamFuture<TimedStream<T>>>;

#[derive(Clone, Copy)]
enum Stage {
    Backlog,
    Live,
}

/// The buffered next item of a stream, and the rest of that stream.
struct Head<T> {
    item: T,
    rest: TimedStream<T>,
    stage: Stage,
}

impl<T> Merge<T> {
    /// Creates an empty merge.
    ///
    /// With a timeout, a stream that is idle for longer is considered to have finished its backlog. With
    /// `None`, the merge waits for every stream until it ends.
    pub fn new(backlog_timeout: Option<Duration>) -> Self {
        Self {
            backlog: PendingStreams::new(),
            live: PendingStreams::new(),
            heads: BTreeMap::new(),
            received: 0,
            backlog_timeout,
            deadline: None,
            last_emitted: Instant::now(),
        }
    }

    pub fn add(&mut self, stream: TimedStream<T>) {
        self.wait_for(stream, Stage::Backlog);
    }

    /// Returns the earliest available item, or `None` when all streams have ended. This method is cancel
    /// safe.
    pub async fn next(&mut self) -> Option<T> {
        loop {
            // Buffer the live items that are available without waiting.
            while let Some(Some(polled)) = self.live.next().now_or_never() {
                self.receive(polled, Stage::Live);
            }
            // Once no backlog stream can produce an earlier item, emit one or report the end.
            let has_item = !self.heads.is_empty();
            if self.backlog.is_empty() && (has_item || self.live.is_empty()) {
                return self.pop_earliest();
            }
            let deadline = self.backlog_deadline();
            tokio::select! {
                Some(polled) = self.backlog.next() => self.receive(polled, Stage::Backlog),
                Some(polled) = self.live.next() => {
                    self.receive(polled, Stage::Live);
                    // Skip the delay if an item was just emitted, so that a busy stream is not slowed down on
                    // every item.
                    if !self.live.is_empty() && self.last_emitted.elapsed() > REORDER_DELAY {
                        sleep(REORDER_DELAY).await;
                    }
                }
                // The remaining backlog streams are idle, so they become live.
                () = sleep_until_deadline(deadline) => self.live.extend(std::mem::take(&mut self.backlog)),
            }
        }
    }

    /// Buffers the item that a stream produced, or drops the stream if it has ended.
    fn receive(&mut self, (item, rest): (Option<(u64, T)>, TimedStream<T>), stage: Stage) {
        let Some((time, item)) = item else { return };
        self.received += 1;
        self.heads
            .insert((time, self.received), Head { item, rest, stage });
    }

    /// Takes the earliest buffered item, and resumes polling its stream.
    fn pop_earliest(&mut self) -> Option<T> {
        self.deadline = None;
        self.last_emitted = Instant::now();
        let (_, head) = self.heads.pop_first()?;
        self.wait_for(head.rest, head.stage);
        Some(head.item)
    }

    /// Starts polling `stream` for its next item.
    fn wait_for(&mut self, stream: TimedStream<T>, stage: Stage) {
        let next = StreamExt::into_future(stream);
        match stage {
            Stage::Backlog => self.backlog.push(next),
            Stage::Live => self.live.push(next),
        }
    }

    /// Returns the deadline for the backlog streams. The timer runs only while they are delaying a buffered
    /// item.
    fn backlog_deadline(&mut self) -> Option<Instant> {
        if self.heads.is_empty() {
            return None;
        }
        let backlog_timeout = self.backlog_timeout?;
        Some(
            *self
                .deadline
                .get_or_insert_with(|| Instant::now() + backlog_timeout),
        )
    }
}

async fn sleep_until_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::{FutureExt, StreamExt, stream};

    use super::{Merge, TimedStream};

    /// A timeout that never expires during a test.
    const LONG_TIMEOUT: Duration = Duration::from_secs(3_600);
    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    fn stream_of(times: &[u64]) -> TimedStream<u64> {
        stream::iter(times.to_vec()).map(|time| (time, time)).boxed()
    }

    async fn collect_all(mut merge: Merge<u64>) -> Vec<u64> {
        let mut received = Vec::new();
        while let Some(item) = merge.next().await {
            received.push(item);
        }
        received
    }

    #[tokio::test]
    async fn merges_in_timestamp_order() {
        for backlog_timeout in [None, Some(LONG_TIMEOUT)] {
            let mut merge = Merge::new(backlog_timeout);
            merge.add(stream_of(&[1, 4, 5]));
            merge.add(stream_of(&[]));
            merge.add(stream_of(&[2, 3, 6]));
            assert_eq!(collect_all(merge).await, [1, 2, 3, 4, 5, 6]);
        }
    }

    #[tokio::test]
    async fn waits_for_an_idle_stream_without_a_timeout() {
        let mut merge = Merge::new(None);
        merge.add(stream_of(&[1]));
        merge.add(stream::pending().boxed());
        assert!(merge.next().now_or_never().is_none());
    }

    #[tokio::test]
    async fn waits_for_an_idle_stream_only_once() {
        let mut merge = Merge::new(Some(Duration::from_millis(100)));
        let times: Vec<u64> = (1..=10_000).collect();
        merge.add(stream_of(&times));
        merge.add(stream::pending().boxed());
        let received = async {
            for time in &times {
                assert_eq!(merge.next().await, Some(*time));
            }
        };
        // Waiting for the timeout on every item would take 1,000 seconds.
        tokio::time::timeout(TEST_TIMEOUT, received)
            .await
            .expect("all items arrive before the timeout");
    }

    #[tokio::test]
    async fn busy_live_streams_are_not_delayed_per_item() {
        let mut merge = Merge::new(Some(Duration::from_millis(1)));
        let alternating_stream = |first: u64| {
            let times = stream::iter((0..5_000).map(move |n| 2 * n + first));
            // Yield, so that at most one item is ready at a time.
            times.then(|time| async move {
                tokio::task::yield_now().await;
                (time, time)
            })
        };
        merge.add(alternating_stream(0).boxed());
        merge.add(alternating_stream(1).boxed());
        merge.add(stream::pending().boxed());
        let received = async {
            for _ in 0..10_000 {
                merge.next().await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, received)
            .await
            .expect("items are not delayed individually");
    }

    #[tokio::test]
    async fn emits_live_items_while_other_streams_are_idle() {
        let (release, released) = tokio::sync::oneshot::channel();
        let late_item = async move {
            released.await.expect("the late item is sent");
            (7, 7)
        };
        let mut merge = Merge::new(Some(Duration::from_millis(1)));
        merge.add(stream_of(&[1]).chain(stream::pending()).boxed());
        merge.add(stream::once(late_item).boxed());
        merge.add(stream::pending().boxed());
        assert_eq!(merge.next().await, Some(1));
        release.send(()).expect("the receiver is still waiting");
        let next = tokio::time::timeout(TEST_TIMEOUT, merge.next()).await;
        assert_eq!(next.expect("idle streams do not delay the item"), Some(7));
    }
}
