//! The leader's background work, apart from scheduling.
//!
//! A controller is an async function that starts with each term of leadership, and is dropped when the term ends. It
//! must therefore be safe to cancel at every `await`, and derive its work from the state, so that the next leader
//! continues it. A pure function in `shoal_core::controllers` decides what is due. The controller performs that, and commits
//! the result. A controller that panics starts again as it would in a new term.

pub(crate) mod backups;
pub(crate) mod certificates;
mod housekeeping;
mod image_prefetch;
mod image_prune;
pub(crate) mod notifications;
mod rebalance;
mod scheduled_jobs;
mod spare_images;
pub(crate) mod volume_copies;
mod volume_move;

use std::sync::Arc;
use std::time::Duration;

use shoal_core::state::{State, Transaction};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::commit::{Store, WriteContext};
use crate::dispatcher::Dispatcher;

/// Minimum interval between two looks at the state, so that a burst of writes is handled in one.
const MIN_INTERVAL: Duration = Duration::from_millis(200);
const COMMIT_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The argument of every controller.
#[derive(Clone)]
pub(crate) struct ControllerContext {
    pub(crate) store: Store,
    pub(crate) dispatcher: Arc<Dispatcher>,
}

/// Runs all controllers whenever this manager is the leader, until the future is dropped.
pub(crate) async fn run(context: ControllerContext) {
    let supervisor = context.store.leader.supervisor();
    in_each_term(context.store.leader.watch_term(), |tasks| {
        tasks.spawn(supervisor.keep_running("controller backups", context.clone(), backups::run));
        tasks.spawn(supervisor.keep_running("controller certificates", context.clone(), certificates::run));
        tasks.spawn(supervisor.keep_running("controller housekeeping", context.clone(), housekeeping::run));
        tasks.spawn(supervisor.keep_running(
            "controller image_prefetch",
            context.clone(),
            image_prefetch::run,
        ));
        tasks.spawn(supervisor.keep_running("controller image_prune", context.clone(), image_prune::run));
        tasks.spawn(supervisor.keep_running("controller notifications", context.clone(), notifications::run));
        tasks.spawn(supervisor.keep_running("controller rebalance", context.clone(), rebalance::run));
        tasks.spawn(supervisor.keep_running(
            "controller scheduled_jobs",
            context.clone(),
            scheduled_jobs::run,
        ));
        tasks.spawn(supervisor.keep_running("controller spare_images", context.clone(), spare_images::run));
        tasks.spawn(supervisor.keep_running("controller volume_copies", context.clone(), volume_copies::run));
        tasks.spawn(supervisor.keep_running("controller volume_move", context.clone(), volume_move::run));
    })
    .await;
}

/// Calls `start` when a term begins, and cancels the tasks that it spawned when the term ends.
async fn in_each_term(mut terms: watch::Receiver<Option<u64>>, start: impl Fn(&mut JoinSet<()>)) {
    while let Ok(term) = terms.wait_for(Option::is_some).await.map(|term| *term) {
        let mut tasks = JoinSet::new();
        start(&mut tasks);
        if terms.wait_for(|current| *current != term).await.is_err() {
            return;
        }
        tasks.shutdown().await;
    }
}

/// Waits until the cluster is paused or resumed, or until `differs` finds a change since `seen`.
async fn wait_for_change(store: &Store, mut seen: Arc<State>, differs: fn(&State, &State) -> bool) {
    let mut applied = store.machine.applied();
    loop {
        sleep(MIN_INTERVAL).await;
        let state = store.state();
        if state.is_paused() != seen.is_paused() || differs(&state, &seen) {
            return;
        }
        seen = state;
        applied.changed().await.ok();
    }
}

/// Retries a write until it succeeds. A lost result would repeat an effect, or leave a service stopped.
async fn commit(store: &Store, action: &str, plan: impl Fn(&State) -> Transaction + Sync) {
    let context = WriteContext::for_leader(store, action.to_owned());
    while let Err(status) = store
        .write(&context, None, &mut |planning| Ok(plan(planning.state)))
        .await
    {
        tracing::warn!(
            action,
            error = status.message(),
            "cannot store the progress; retrying"
        );
        sleep(COMMIT_RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn controllers_start_and_end_with_each_term() {
        let (term, terms) = watch::channel(None);
        let (started, mut starts) = mpsc::unbounded_channel();
        tokio::spawn(in_each_term(terms, move |tasks| {
            started.send(tasks.spawn(std::future::pending())).unwrap();
        }));
        let mut enter = async |next| {
            term.send_replace(next);
            tokio::time::sleep(Duration::from_secs(1)).await;
            starts.try_recv().ok()
        };
        assert!(enter(None).await.is_none());
        let first = enter(Some(1)).await.unwrap();
        let second = enter(Some(2)).await.unwrap();
        assert!(first.is_finished() && !second.is_finished());
        assert!(enter(None).await.is_none() && second.is_finished());
    }
}
