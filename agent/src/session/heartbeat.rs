//! Sends heartbeats from a dedicated thread with its own runtime and connection, so that a busy agent cannot
//! delay them. A heartbeat also carries the node's applied index, and is sent early when that index changes.

use std::sync::Arc;
use std::time::Duration;

use shoal_identity::{ExpectedPeer, LiveCredentials, dial};
use shoal_proto::wire::HeartbeatRequest;
use shoal_proto::wire::dispatcher_client::DispatcherClient;
use tokio::sync::{mpsc, watch};
use tonic::transport::Channel;

use crate::agent::AgentProgress;

/// Minimum interval between heartbeats, even if the applied index changes faster.
const INTERVAL_MIN_MS: u64 = 20;
/// Consecutive heartbeat errors that end the session. A single timeout ends it too.
const ERRORS_MAX: u32 = 2;

/// The session to send heartbeats for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HeartbeatTarget {
    pub(super) address: String,
    pub(super) session: String,
    pub(super) epoch: u64,
    pub(super) period: Duration,
}

/// Handle to the heartbeat thread.
pub(super) struct HeartbeatHandle {
    beat: watch::Sender<Option<HeartbeatTarget>>,
    lost: Arc<watch::Sender<u64>>,
    message: Arc<std::sync::Mutex<String>>,
}

/// Receives the reason when the session's heartbeats fail.
pub(super) struct HeartbeatFailures {
    count: watch::Receiver<u64>,
    message: Arc<std::sync::Mutex<String>>,
}

impl HeartbeatFailures {
    pub(super) async fn recv(&mut self) -> Option<String> {
        self.count.changed().await.ok()?;
        Some(
            self.message
                .lock()
                .unwrap_or_else(std::sync::PoisonError::into_inner)
                .clone(),
        )
    }
}

impl HeartbeatHandle {
    pub(super) fn beat(&self, beat: HeartbeatTarget) {
        self.beat.send_replace(Some(beat));
    }

    pub(super) fn pause(&self) {
        self.beat.send_replace(None);
    }

    pub(super) fn lost(&self) -> HeartbeatFailures {
        HeartbeatFailures {
            count: self.lost.subscribe(),
            message: Arc::clone(&self.message),
        }
    }
}

/// Starts the heartbeat thread. It exits when the returned handle is dropped.
pub(super) fn start(
    credentials: LiveCredentials,
    expected_peer: ExpectedPeer,
    progress: watch::Receiver<AgentProgress>,
) -> HeartbeatHandle {
    let (beat, targets) = watch::channel(None);
    let lost = Arc::new(watch::Sender::new(0));
    let message = Arc::new(std::sync::Mutex::new(String::new()));
    let (lost_tx, shared_message) = (Arc::clone(&lost), Arc::clone(&message));
    let (failed_tx, mut failed) = mpsc::channel::<String>(1);
    let thread = std::thread::Builder::new().name("heartbeat".to_owned());
    let started = thread.spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        match runtime {
            Ok(runtime) => runtime.block_on(run(credentials, expected_peer, progress, targets, failed_tx)),
            Err(error) => tracing::error!(%error, "failed to start the heartbeat runtime"),
        }
    });
    if let Err(error) = started {
        tracing::error!(%error, "failed to start the heartbeat thread");
    }
    tokio::spawn(async move {
        while let Some(reason) = failed.recv().await {
            *shared_message
                .lock()
                .unwrap_or_else(std::sync::PoisonError::into_inner) = reason;
            lost_tx.send_modify(|count| *count += 1);
        }
    });
    HeartbeatHandle { beat, lost, message }
}

async fn run(
    credentials: LiveCredentials,
    expected_peer: ExpectedPeer,
    progress: watch::Receiver<AgentProgress>,
    mut targets: watch::Receiver<Option<HeartbeatTarget>>,
    failed: mpsc::Sender<String>,
) {
    loop {
        let beat = targets.borrow_and_update().clone();
        let Some(beat) = beat else {
            if targets.changed().await.is_err() {
                return;
            }
            continue;
        };
        let reason = tokio::select! {
            reason = send_heartbeats(&credentials, expected_peer, &beat, progress.clone()) => reason,
            changed = targets.changed() => match changed {
                Ok(()) => continue,
                Err(_) => return,
            },
        };
        // If the channel is full, a failure notification is already pending.
        failed.try_send(reason).ok();
        if targets.changed().await.is_err() {
            return;
        }
    }
}

/// Sends heartbeats until the session is lost, and returns the reason.
async fn send_heartbeats(
    credentials: &LiveCredentials,
    expected_peer: ExpectedPeer,
    beat: &HeartbeatTarget,
    mut progress: watch::Receiver<AgentProgress>,
) -> String {
    let mut errors = 0;
    let mut period = beat.period;
    let mut client: Option<DispatcherClient<Channel>> = None;
    loop {
        let applied_index = progress.borrow_and_update().applied;
        // One period between heartbeats plus this timeout must fit in the new leader's deadline:
        // see the core's `evaluate_without_session`.
        let timeout = period * 3 / 2;
        let sent = tokio::time::timeout(timeout, async {
            let mut connected = match client.take() {
                Some(connected) => connected,
                None => {
                    let channel = dial(&beat.address, expected_peer, credentials)
                        .await
                        .map_err(|error| error.to_string())?;
                    DispatcherClient::new(channel)
                }
            };
            let request = HeartbeatRequest {
                session_id: beat.session.clone(),
                epoch: beat.epoch,
                applied_index,
            };
            let response = connected
                .heartbeat(request)
                .await
                .map_err(|status| status.message().to_owned())?;
            client = Some(connected);
            Ok::<_, String>(response.into_inner())
        });
        match sent.await {
            Ok(Ok(response)) if !response.known => {
                return format!("manager {} no longer recognizes the session", beat.address);
            }
            Ok(Ok(response)) => {
                errors = 0;
                // The period can change during a session. Older managers leave the field zero.
                if response.heartbeat_period_ms > 0 {
                    period = Duration::from_millis(response.heartbeat_period_ms);
                }
            }
            Ok(Err(message)) => {
                errors += 1;
                if errors >= ERRORS_MAX {
                    return format!("heartbeat to {}: {message}", beat.address);
                }
            }
            Err(_) => return format!("heartbeat to {}: no response within {timeout:?}", beat.address),
        }
        wait(period, applied_index, &mut progress).await;
    }
}

/// Waits until the next heartbeat is due or the applied index changes.
async fn wait(period: Duration, applied_index: u64, progress: &mut watch::Receiver<AgentProgress>) {
    tokio::time::sleep(Duration::from_millis(INTERVAL_MIN_MS)).await;
    let index_changed = progress.wait_for(|progress| progress.applied != applied_index);
    let remaining = period.saturating_sub(Duration::from_millis(INTERVAL_MIN_MS));
    // The agent loop has exited and dropped its sender, so wait out the period.
    if let Ok(Err(_)) = tokio::time::timeout(remaining, index_changed).await {
        tokio::time::sleep(remaining).await;
    }
}
