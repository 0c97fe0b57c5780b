//! Sends heartbeats from a dedicated thread with its own runtime and connection, so that a busy agent cannot
//! delay them. A heartbeat also carries the node's applied index, and is sent early when that index changes
//! or the leader requests it. It reports the host's time and its faulty paths to other nodes. Its response renews
//! the node's leases.
//!
//! The applied index is the Raft index of the newest assignment set for which the node's network is
//! configured.

use std::sync::Arc;
use std::time::Duration;

use shoal_identity::{ExpectedPeer, LiveCredentials, dial};
use shoal_proto::wire::HeartbeatRequest;
use shoal_proto::wire::dispatcher_client::DispatcherClient;
use tokio::sync::{Notify, watch};
use tonic::transport::Channel;

use super::{SessionContext, status_error};
use crate::clock;
use crate::lease::LeaseRenewals;
use crate::network::probe::Probes;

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
    /// The current session. `None` pauses the heartbeats.
    pub(super) target: watch::Sender<Option<HeartbeatTarget>>,
    /// Publishes the reason each time a session's heartbeats fail.
    pub(super) failures: watch::Sender<String>,
    /// Makes the next heartbeat due.
    pub(super) roll_call: Arc<Notify>,
}

/// The contents of a heartbeat, and the events that cause an early one.
#[derive(Clone)]
struct HeartbeatInputs {
    applied: watch::Receiver<u64>,
    leases: LeaseRenewals,
    probes: Probes,
    roll_call: Arc<Notify>,
}

/// Starts the heartbeat thread. It exits when the returned handle is dropped.
pub(super) fn start(context: &SessionContext) -> HeartbeatHandle {
    let (target, targets) = watch::channel(None);
    let failures = watch::Sender::new(String::new());
    let credentials = context.credentials.clone();
    let peer = ExpectedPeer::manager(context.node_info.cluster);
    let roll_call = Arc::new(Notify::new());
    let inputs = HeartbeatInputs {
        applied: context.agent.applied_index.clone(),
        leases: context.agent.leases.clone(),
        probes: context.agent.probes.clone(),
        roll_call: roll_call.clone(),
    };
    let failures_tx = failures.clone();
    let thread = std::thread::Builder::new().name("heartbeat".to_owned());
    let started = thread.spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        match runtime {
            Ok(runtime) => runtime.block_on(run(credentials, peer, inputs, targets, failures_tx)),
            Err(error) => tracing::error!(%error, "failed to start the heartbeat runtime"),
        }
    });
    if let Err(error) = started {
        tracing::error!(%error, "failed to start the heartbeat thread");
    }
    HeartbeatHandle {
        target,
        failures,
        roll_call,
    }
}

/// Sends heartbeats for the current target. After a failure, publishes the reason and waits for a new target.
async fn run(
    credentials: LiveCredentials,
    expected_peer: ExpectedPeer,
    inputs: HeartbeatInputs,
    mut targets: watch::Receiver<Option<HeartbeatTarget>>,
    failures: watch::Sender<String>,
) {
    loop {
        let target = targets.borrow_and_update().clone();
        let heartbeats = async {
            if let Some(target) = &target {
                let reason = send_heartbeats(&credentials, expected_peer, target, inputs.clone()).await;
                failures.send_replace(reason);
            }
            std::future::pending().await
        };
        let changed = tokio::select! {
            never = heartbeats => never,
            changed = targets.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Sends heartbeats until the session is lost, and returns the reason.
async fn send_heartbeats(
    credentials: &LiveCredentials,
    expected_peer: ExpectedPeer,
    target: &HeartbeatTarget,
    mut inputs: HeartbeatInputs,
) -> String {
    let mut errors = 0;
    let mut period = target.period;
    let mut client: Option<DispatcherClient<Channel>> = None;
    loop {
        let applied_index = *inputs.applied.borrow_and_update();
        let renewal_interval = inputs.leases.interval();
        let sent_at_ms = renewal_interval.and_then(|_| clock::uptime_ms());
        // After a leader change, the agent must notice the failure and reconnect before the new leader marks
        // the node down. So one period plus this timeout must fit in the deadline of the core's
        // `evaluate_without_session`.
        let timeout = period * 3 / 2;
        let sent = tokio::time::timeout(timeout, async {
            // The client is put back only after a success, so the attempt after an error dials again.
            let mut connected = match client.take() {
                Some(connected) => connected,
                None => DispatcherClient::new(dial(&target.address, expected_peer, credentials).await?),
            };
            let request = HeartbeatRequest {
                session_id: target.session.clone(),
                epoch: target.epoch,
                applied_index,
                renews_leases: sent_at_ms.is_some(),
                path_faults: inputs.probes.lasting_faults().iter().map(Into::into).collect(),
                encryption_proof: inputs.probes.encryption_proof().as_ref().map(Into::into),
                clock_ms: Some(clock::wall().as_ms()),
            };
            let response = connected.heartbeat(request).await.map_err(status_error)?;
            client = Some(connected);
            anyhow::Ok(response.into_inner())
        });
        match sent.await {
            Ok(Ok(response)) if !response.known => {
                return format!("manager {} no longer recognizes the session", target.address);
            }
            Ok(Ok(response)) => {
                errors = 0;
                if let Some(sent_at_ms) = sent_at_ms {
                    inputs.leases.record(sent_at_ms, &response.leases_ms);
                }
                // The period can change during a session.
                period = Duration::from_millis(response.heartbeat_period_ms);
            }
            Ok(Err(message)) => {
                errors += 1;
                if errors >= ERRORS_MAX {
                    return format!("heartbeat to {} failed: {message}", target.address);
                }
            }
            Err(_) => return format!("heartbeat to {}: no response within {timeout:?}", target.address),
        }
        let interval = renewal_interval.map_or(period, |interval| interval.min(period));
        wait(interval, applied_index, &mut inputs).await;
    }
}

/// Waits until the next heartbeat is due, the applied index or the leased tasks change, or the leader requests a
/// heartbeat.
async fn wait(period: Duration, applied_index: u64, inputs: &mut HeartbeatInputs) {
    tokio::time::sleep(Duration::from_millis(INTERVAL_MIN_MS)).await;
    let remaining = period.saturating_sub(Duration::from_millis(INTERVAL_MIN_MS));
    tokio::select! {
        Ok(_) = inputs.applied.wait_for(|index| *index != applied_index) => {}
        () = inputs.roll_call.notified() => {}
        () = inputs.leases.tasks_changed() => {}
        () = tokio::time::sleep(remaining) => {}
    }
}
