//! Groups concurrent proposals, so that they share one append and one fsync on each manager.
//!
//! openraft replicates each proposal as soon as it arrives. With a fast disk, a busy leader then spends most of its
//! time on appends of a few entries. Under load, proposals therefore wait for the end of a short window and enter the
//! log together. openraft's own `api_batch_linger_ms` would delay a lone proposal too.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// Number of proposals in flight from which new ones are batched.
const BUSY_PROPOSALS: usize = 16;
/// The longest delay of a proposal.
const WINDOW: Duration = Duration::from_millis(4);

/// The end of the latest batching window.
#[derive(Default)]
pub(crate) struct BatchWindow(Mutex<Option<Instant>>);

impl BatchWindow {
    /// Waits for the end of the current window, and opens one if necessary. Returns immediately if only a few
    /// proposals are `in_flight`.
    pub(super) async fn wait(&self, in_flight: usize) {
        if in_flight >= BUSY_PROPOSALS {
            tokio::time::sleep_until(self.end()).await;
        }
    }

    fn end(&self) -> Instant {
        let now = Instant::now();
        let mut end = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        end.take_if(|end| *end <= now);
        *end.get_or_insert(now + WINDOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn delays_proposals_only_under_load_and_releases_them_together() {
        let (window, start) = (BatchWindow::default(), Instant::now());
        let released_after = async |arrival, in_flight| {
            tokio::time::sleep(arrival).await;
            window.wait(in_flight).await;
            start.elapsed()
        };
        let released = tokio::join!(
            released_after(Duration::ZERO, BUSY_PROPOSALS),
            released_after(WINDOW / 2, BUSY_PROPOSALS),
            released_after(WINDOW / 2, BUSY_PROPOSALS - 1),
            released_after(WINDOW * 2, BUSY_PROPOSALS),
        );
        assert_eq!(released, (WINDOW, WINDOW, WINDOW / 2, WINDOW * 3));
    }
}
