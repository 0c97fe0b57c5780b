//! Watches the Engine and sends its observations to the agent loop. Follows the event stream, and
//! periodically lists the cluster's containers and reads the Engine instance id, which changes when an Engine
//! restart stops the containers. The next list makes up for any missed event.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use shoal_proto::id::ClusterId;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::engine::{ContainerState, Engine, EngineError, EngineEvent, ListedContainer};

/// Interval between container lists while the event stream is open.
pub const LIST_PERIOD_MS: u64 = 10_000;
/// Maximum number of observations that wait for the agent loop. The watcher then stops reading events.
pub const OBSERVATIONS_MAX: usize = 1_024;
/// Timeout of a container list or a liveness check.
const POLL_TIMEOUT_MS: u64 = 5_000;
/// Minimum interval between subscriptions, and the delay before reconnecting to an unresponsive Engine.
pub(super) const RETRY_MS: u64 = 500;

#[derive(Debug)]
pub enum EngineObservation {
    /// All containers with the cluster's label, and the current Engine instance id.
    List(Vec<ListedContainer>, String),
    /// An event for one container.
    Event(EngineEvent),
    /// The Engine is unresponsive. Holds the error message.
    Unresponsive(String),
}

/// Watches the Engine until the receiver is dropped.
pub async fn watch(engine: Arc<dyn Engine>, cluster: ClusterId, sender: mpsc::Sender<EngineObservation>) {
    let mut attempts = tokio::time::interval(Duration::from_millis(RETRY_MS));
    attempts.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while !sender.is_closed() {
        attempts.tick().await;
        let result = follow(&engine, cluster, &sender).await;
        let stream_error = result
            .err()
            .map_or_else(|| "event stream ended".to_owned(), |error| error.to_string());
        // A closed stream does not prove that the Engine is down, so probe it before reporting an outage.
        let probe = tokio::time::timeout(Duration::from_millis(POLL_TIMEOUT_MS), engine.instance_id());
        let probe_error = match probe.await {
            Ok(Ok(_)) => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some(format!("no response within {POLL_TIMEOUT_MS} ms")),
        };
        if let Some(probe_error) = probe_error {
            sender
                .send(EngineObservation::Unresponsive(format!(
                    "{stream_error}; {probe_error}"
                )))
                .await
                .ok();
            tokio::time::sleep(Duration::from_millis(RETRY_MS)).await;
        }
    }
}

/// Sends events and periodic container lists until the event stream ends or a list fails.
async fn follow(
    engine: &Arc<dyn Engine>,
    cluster: ClusterId,
    sender: &mpsc::Sender<EngineObservation>,
) -> Result<(), EngineError> {
    // Subscribe before the first list, so that no event is lost between the two.
    let mut events = engine.events(cluster).await?;
    let mut tick = tokio::time::interval(Duration::from_millis(LIST_PERIOD_MS));
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    // Each restart of the Engine ends the subscription, and with it these jobs.
    let mut health_checks = None;
    loop {
        tokio::select! {
            _ = tick.tick() => {
                let polled = tokio::time::timeout(Duration::from_millis(POLL_TIMEOUT_MS), poll(&**engine, cluster));
                let (list, instance) = polled.await.map_err(|_| {
                    EngineError::Unreachable(format!("listing containers timed out after {POLL_TIMEOUT_MS} ms"))
                })??;
                health_checks.get_or_insert_with(|| resume_health_checks(engine, &list));
                if sender.send(EngineObservation::List(list, instance)).await.is_err() {
                    return Ok(());
                }
            }
            event = events.next() => match event {
                Some(event) => drop(sender.send(EngineObservation::Event(event)).await),
                None => return Ok(()),
            },
        }
    }
}

/// Starts a job for each running container with a health check, which makes sure that the check runs.
fn resume_health_checks(engine: &Arc<dyn Engine>, list: &[ListedContainer]) -> JoinSet<()> {
    let checked = list
        .iter()
        .filter(|entry| entry.state == ContainerState::Running && entry.health.is_some());
    checked
        .map(|entry| resume_health_check(Arc::clone(engine), entry.id.clone()))
        .collect()
}

async fn resume_health_check(engine: Arc<dyn Engine>, container: String) {
    while let Err(error) = engine.resume_health_check(&container).await {
        if matches!(error, EngineError::NotFound(_)) {
            return;
        }
        tracing::warn!(container, %error, "cannot check that the health check runs; retrying");
        tokio::time::sleep(Duration::from_millis(LIST_PERIOD_MS)).await;
    }
}

/// Lists the containers and then reads the Engine instance id. In this order, an exit caused by an Engine
/// restart is never paired with the old instance id and blamed on the task.
async fn poll(
    engine: &dyn Engine,
    cluster: ClusterId,
) -> Result<(Vec<ListedContainer>, String), EngineError> {
    let list = engine.list(cluster).await?;
    Ok((list, engine.instance_id().await?))
}
