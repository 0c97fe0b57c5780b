//! The controller that queues and delivers notifications.
//!
//! One loop evaluates the cluster's health and commits the messages that `shoal_core::controllers::notification` composes.
//! Each notifier has its own task, so a slow receiver delays no other.

mod format;
mod sender;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_core::controllers::notification::{
    DeliveryResult, IncidentTracker, Survey, is_active, queued, record_delivery,
};
use shoal_core::state::{State, Transaction};
use shoal_proto::object::Actor;
use shoal_proto::object::notification::{Notification, Notifier, NotifierKind};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

pub(crate) use self::format::new_signing_secret;
use self::sender::send;
pub(crate) use self::sender::{check_url, send_test};
use super::{COMMIT_RETRY_DELAY, ControllerContext, commit};
use crate::clock::system_now;
use crate::commit::Store;
use crate::manager_health;
use crate::state_machine::new_cause;

const SURVEY_INTERVAL: Duration = Duration::from_secs(2);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
/// Slack accepts one message a second.
const MESSAGE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(ControllerContext { store, .. }: ControllerContext) {
    loop {
        store.wait_for(|state| is_active(state).then_some(())).await;
        let (mut tracker, mut tasks) = (IncidentTracker::default(), NotifierTasks::default());
        while is_active(&store.state()) {
            tasks.follow(&store);
            if let Some(transaction) = survey(&store, &mut tracker)
                && let Err(status) = store
                    .commit(new_cause(Actor::Leader, "notify"), transaction)
                    .await
            {
                tracing::warn!(error = status.message(), "cannot queue notifications; retrying");
            }
            sleep(SURVEY_INTERVAL).await;
        }
    }
}

fn survey(store: &Store, tracker: &mut IncidentTracker) -> Option<Transaction> {
    let state = store.state();
    let (seen, now) = store.leader.with_seen(|seen, now| (seen.clone(), now))?;
    tracker.step(&Survey {
        state: &state,
        seen: Some(&seen),
        managers: &manager_health::reports(&store.raft, store.leader.supervisor(), &state, now),
        now,
        wall_now: system_now(),
    })
}

/// The task of each notifier. Dropping it cancels them.
#[derive(Default)]
struct NotifierTasks {
    tasks: JoinSet<()>,
    by_name: BTreeMap<String, (Arc<Notifier>, AbortHandle)>,
}

impl NotifierTasks {
    fn follow(&mut self, store: &Store) {
        let state = store.state();
        while self.tasks.try_join_next().is_some() {}
        self.by_name.retain(|_, (notifier, task)| {
            let is_stored = current(&state, notifier).is_some();
            if !is_stored {
                task.abort();
            }
            is_stored
        });
        for notifier in state.notifiers() {
            self.by_name.entry(notifier.name.clone()).or_insert_with(|| {
                let input = (store.clone(), notifier.clone());
                let task = self.tasks.spawn(store.leader.supervisor().keep_running(
                    "a notifier",
                    input,
                    deliver,
                ));
                (notifier.clone(), task)
            });
        }
    }
}

/// Returns the stored version of a notifier, but not a later one of the same name.
fn current<'s>(state: &'s State, notifier: &Notifier) -> Option<&'s Arc<Notifier>> {
    state
        .notifier(&notifier.name)
        .filter(|stored| stored.meta.created_at == notifier.meta.created_at)
}

async fn deliver((store, notifier): (Store, Arc<Notifier>)) {
    match notifier.spec.kind {
        NotifierKind::Heartbeat => send_heartbeats(store, notifier).await,
        _ => send_messages(store, notifier).await,
    }
}

async fn send_heartbeats(store: Store, notifier: Arc<Notifier>) {
    loop {
        // A leader that has lost its quorum must fall silent.
        while store.raft.read_barrier().await.is_err() {
            sleep(COMMIT_RETRY_DELAY).await;
        }
        let sent = send(store.cluster, &notifier, &Notification::default()).await;
        let error = sent.err().map(|error| error.reason);
        record(
            &store,
            &notifier,
            DeliveryResult {
                finished: None,
                error,
            },
        )
        .await;
        sleep(HEARTBEAT_INTERVAL).await;
    }
}

async fn send_messages(store: Store, notifier: Arc<Notifier>) {
    let mut attempts = 0;
    loop {
        let message = store
            .wait_for(|state| queued(state, current(state, &notifier)?).first().cloned())
            .await;
        attempts += 1;
        let error = send(store.cluster, &notifier, &message).await.err();
        let retry_delay = error.as_ref().and_then(|error| error.retry_delay(attempts));
        if retry_delay.is_none() {
            attempts = 0;
        }
        let result = DeliveryResult {
            finished: retry_delay.is_none().then_some(message.sequence),
            error: error.map(|error| error.reason),
        };
        record(&store, &notifier, result).await;
        sleep(retry_delay.unwrap_or(MESSAGE_INTERVAL)).await;
    }
}

async fn record(store: &Store, notifier: &Notifier, result: DeliveryResult) {
    if let Some(error) = &result.error {
        tracing::warn!(notifier = notifier.name, error, "a notifier is failing");
    }
    commit(store, "notify", |state| {
        current(state, notifier)
            .map(|stored| record_delivery(stored, &result, system_now()))
            .unwrap_or_default()
    })
    .await;
}
