//! The background task that writes the agent's state to disk.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::task::assignments::Assignments;
use crate::task::store::{PersistedState, StateStore};

/// Minimum interval before a write for which only the network view has changed. Any task in the cluster can change it.
const VIEW_INTERVAL: Duration = Duration::from_secs(1);

/// Writes the state after each change, and once more when its sender is dropped. If changes outpace the disk, only the
/// latest is written.
pub(super) async fn run(store: StateStore, mut states: watch::Receiver<Arc<PersistedState>>) {
    let (mut written, mut written_at) = (Arc::default(), Instant::now());
    while store.is_persistent() {
        let is_closed = states.changed().await.is_err();
        let is_urgent = states.wait_for(|state| !differs_only_in_view(&written, state));
        drop(timeout_at(written_at + VIEW_INTERVAL, is_urgent).await);
        (written, written_at) = (states.borrow_and_update().clone(), Instant::now());
        let (store, state) = (store.clone(), Arc::clone(&written));
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || store.save(&state)).await {
            tracing::error!(%error, "failed to save agent state");
        }
        if is_closed {
            return;
        }
    }
}

fn differs_only_in_view(before: &PersistedState, after: &PersistedState) -> bool {
    let with_earlier_view = Assignments {
        index: before.assignments.index,
        view: before.assignments.view.clone(),
        ..after.assignments.clone()
    };
    (before.epoch, &before.records, &before.assignments) == (after.epoch, &after.records, &with_earlier_view)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_changes_of_the_view_wait_and_none_is_lost_at_a_stop() {
        let directory = tempfile::tempdir().unwrap();
        let store = StateStore::new(directory.path());
        let (states, receiver) = watch::channel(Arc::<PersistedState>::default());
        let saver = tokio::spawn(run(store.clone(), receiver));
        let stored_index_after = async |epoch, index, wait| {
            states.send_modify(|state| {
                let state = Arc::make_mut(state);
                (state.epoch, state.assignments.index.index) = (epoch, index);
            });
            tokio::time::sleep(wait).await;
            store.load().unwrap().assignments.index.index
        };
        let moment = VIEW_INTERVAL / 10;
        assert_eq!(stored_index_after(1, 1, moment).await, 1);
        assert_eq!(stored_index_after(1, 2, moment).await, 1);
        assert_eq!(stored_index_after(1, 3, VIEW_INTERVAL).await, 3);
        assert_eq!(stored_index_after(1, 4, moment).await, 3);
        drop(states);
        saver.await.unwrap();
        assert_eq!(store.load().unwrap().assignments.index.index, 4);
    }
}
