//! Lets the next append carry a new commit index.
//!
//! openraft sends an empty append as soon as the commit index advances. With consecutive writes, that doubles the
//! messages between managers. openraft matches responses to requests by log id, so an empty append can be dropped
//! when a later append has the same information.

use std::time::Duration;

use futures::{Stream, StreamExt as _};
use openraft::raft::AppendEntriesRequest;
use tokio::time::timeout;

use crate::raft::types::Types;

/// The longest time by which a follower learns of a commit later.
const DELAY: Duration = Duration::from_millis(2);

type Append = AppendEntriesRequest<Types>;

/// Holds each empty append briefly, and replaces it if another append follows. The last append of a stream, such as a
/// probe, is not delayed.
pub(super) fn delay_empty_appends(appends: impl Stream<Item = Append> + Unpin) -> impl Stream<Item = Append> {
    futures::stream::unfold(appends.fuse(), |mut appends| async move {
        let mut append = appends.next().await?;
        if append.entries.is_empty()
            && let Ok(Some(later)) = timeout(DELAY, appends.next()).await
        {
            append = later;
        }
        Some((append, appends))
    })
}

#[cfg(test)]
mod tests {
    use futures::stream::{iter, pending};
    use tokio::time::Instant;

    use super::*;
    use crate::raft::types::{Entry, Payload, Vote, log_id};

    fn append(committed: u64, entry: Option<u64>) -> Append {
        let entry = entry.map(|index| Entry {
            log_id: log_id(1, index),
            payload: Payload::Blank,
        });
        Append {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(log_id(1, committed)),
            leader_commit: Some(log_id(1, committed)),
            entries: entry.into_iter().collect(),
        }
    }

    /// Returns the time and the number of entries of the first `count` appends that are sent.
    async fn sent(appends: impl Stream<Item = Append> + Unpin, count: usize) -> Vec<(Duration, usize)> {
        let start = Instant::now();
        let sent = delay_empty_appends(appends).take(count);
        sent.map(|append| (start.elapsed(), append.entries.len()))
            .collect()
            .await
    }

    #[tokio::test(start_paused = true)]
    async fn sends_an_empty_append_only_if_no_other_follows() {
        let appends = iter([append(1, None), append(1, Some(2)), append(2, None)]).chain(pending());
        assert_eq!(sent(appends, 2).await, [(Duration::ZERO, 1), (DELAY, 0)]);
    }

    #[tokio::test(start_paused = true)]
    async fn does_not_delay_the_last_append() {
        assert_eq!(sent(iter([append(1, None)]), 2).await, [(Duration::ZERO, 0)]);
    }
}
