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
pub type Timed<T> = BoxStream<'static, (u64, T)>;

/// Delay before emitting a live item, so that slightly older items from other streams can be sorted before
/// it.
const GATHER: Duration = Duration::from_millis(20);

/// A merge of timestamped streams that buffers at most one item per stream.
pub struct Merge<T> {
    /// Streams that are still sending their backlog. The merge waits for their next item.
    telling: Waiting<T>,
    /// Streams that have been idle once. The merge does not wait for them.
    told: Waiting<T>,
    /// The buffered items, ordered by timestamp and then by arrival.
    heads: BTreeMap<(u64, u64), Head<T>>,
    heard: u64,
    patience: Option<Duration>,
    /// Deadline for the backlog streams to produce their next item.
    until: Option<Instant>,
    /// When the last item was emitted.
    passed_on: Instant,
}

type Waiting<T> = FuturesUnordered<StreamFuture<Timed<T>>>;

#[derive(Clone, Copy)]
enum Stage {
    Telling,
    Told,
}

struct Head<T> {
    item: T,
    rest: Timed<T>,
    stage: Stage,
}

impl<T> Merge<T> {
    /// Creates an empty merge.
    ///
    /// With a timeout, a stream that is idle for longer is considered to have finished its backlog. With
    /// `None`, the merge waits for every stream until it ends.
    #[must_use]
    pub fn new(patience: Option<Duration>) -> Self {
        Self {
            telling: Waiting::new(),
            told: Waiting::new(),
            heads: BTreeMap::new(),
            heard: 0,
            patience,
            until: None,
            passed_on: Instant::now(),
        }
    }

    /// Adds a stream.
    pub fn add(&mut self, stream: Timed<T>) {
        self.wait_for(stream, Stage::Telling);
    }

    /// Returns the earliest available item, or `None` when all streams have ended. This method is cancel
    /// safe.
    pub async fn next(&mut self) -> Option<T> {
        loop {
            while let Some(Some(said)) = self.told.next().now_or_never() {
                self.hear(said, Stage::Told);
            }
            if self.telling.is_empty() && (self.told.is_empty() || !self.heads.is_empty()) {
                return self.earliest();
            }
            let until = self.patience_ends();
            tokio::select! {
                Some(said) = self.telling.next() => self.hear(said, Stage::Telling),
                Some(said) = self.told.next() => {
                    self.hear(said, Stage::Told);
                    // Skip the delay if an item was just emitted, so that a busy stream is not slowed down on
                    // every item.
                    if !self.told.is_empty() && self.passed_on.elapsed() > GATHER {
                        sleep(GATHER).await;
                    }
                }
                () = end_of(until) => self.told.extend(std::mem::take(&mut self.telling)),
            }
        }
    }

    fn hear(&mut self, (item, rest): (Option<(u64, T)>, Timed<T>), stage: Stage) {
        let Some((time, item)) = item else { return };
        self.heard += 1;
        self.heads.insert((time, self.heard), Head { item, rest, stage });
    }

    fn earliest(&mut self) -> Option<T> {
        self.until = None;
        self.passed_on = Instant::now();
        let (_, head) = self.heads.pop_first()?;
        self.wait_for(head.rest, head.stage);
        Some(head.item)
    }

    fn wait_for(&mut self, stream: Timed<T>, stage: Stage) {
        let next = StreamExt::into_future(stream);
        match stage {
            Stage::Telling => self.telling.push(next),
            Stage::Told => self.told.push(next),
        }
    }

    /// Returns the deadline for the backlog streams. The timer runs only while they are delaying a buffered
    /// item.
    fn patience_ends(&mut self) -> Option<Instant> {
        let patience = self.patience.filter(|_| !self.heads.is_empty())?;
        Some(*self.until.get_or_insert_with(|| Instant::now() + patience))
    }
}

async fn end_of(until: Option<Instant>) {
    match until {
        Some(until) => sleep_until(until).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::{FutureExt, StreamExt, stream};

    use super::{Merge, Timed};

    /// A timeout that never expires during a test.
    const LONG: Duration = Duration::from_secs(3_600);
    const SOON: Duration = Duration::from_secs(60);

    fn says(times: &[u64]) -> Timed<u64> {
        stream::iter(times.to_vec()).map(|time| (time, time)).boxed()
    }

    async fn all(mut merge: Merge<u64>) -> Vec<u64> {
        let mut heard = Vec::new();
        while let Some(item) = merge.next().await {
            heard.push(item);
        }
        heard
    }

    #[tokio::test]
    async fn items_of_all_streams_come_in_the_order_of_their_time() {
        for patience in [None, Some(LONG)] {
            let mut merge = Merge::new(patience);
            merge.add(says(&[1, 4, 5]));
            merge.add(says(&[]));
            merge.add(says(&[2, 3, 6]));
            assert_eq!(all(merge).await, [1, 2, 3, 4, 5, 6]);
        }
    }

    #[tokio::test]
    async fn without_patience_a_silent_stream_is_waited_for() {
        let mut merge = Merge::new(None);
        merge.add(says(&[1]));
        merge.add(stream::pending().boxed());
        assert!(merge.next().now_or_never().is_none());
    }

    #[tokio::test]
    async fn a_stream_that_was_silent_once_holds_up_nobody_again() {
        let mut merge = Merge::new(Some(Duration::from_millis(100)));
        let many: Vec<u64> = (1..=10_000).collect();
        merge.add(says(&many));
        merge.add(stream::pending().boxed());
        let heard = async {
            for time in &many {
                assert_eq!(merge.next().await, Some(*time));
            }
        };
        // Waiting for the timeout on every item would take 1,000 seconds.
        tokio::time::timeout(SOON, heard).await.expect("all of them");
    }

    #[tokio::test]
    async fn new_items_that_come_one_by_one_are_not_held_up_each() {
        let mut merge = Merge::new(Some(Duration::from_millis(1)));
        let slowly = |first: u64| {
            let all = stream::iter((0..5_000).map(move |n| 2 * n + first));
            // Yield, so that at most one item is ready at a time.
            all.then(|time| async move {
                tokio::task::yield_now().await;
                (time, time)
            })
        };
        merge.add(slowly(0).boxed());
        merge.add(slowly(1).boxed());
        merge.add(stream::pending().boxed());
        let heard = async {
            for _ in 0..10_000 {
                merge.next().await;
            }
        };
        tokio::time::timeout(SOON, heard)
            .await
            .expect("not 20 ms for each");
    }

    #[tokio::test]
    async fn what_is_new_comes_although_the_others_are_silent() {
        let (late, later) = tokio::sync::oneshot::channel();
        let waits = async move {
            later.await.expect("it is said");
            (7, 7)
        };
        let mut merge = Merge::new(Some(Duration::from_millis(1)));
        merge.add(says(&[1]).chain(stream::pending()).boxed());
        merge.add(stream::once(waits).boxed());
        merge.add(stream::pending().boxed());
        assert_eq!(merge.next().await, Some(1));
        late.send(()).expect("it is waited for");
        let next = tokio::time::timeout(SOON, merge.next()).await;
        assert_eq!(next.expect("nobody else is waited for"), Some(7));
    }
}
