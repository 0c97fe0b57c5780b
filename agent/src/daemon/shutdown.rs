//! Graceful stop of all tasks when the host shuts down.
//!
//! systemd sends the same SIGTERM for an agent restart and for a reboot. Tasks must survive the first and
//! stop for the second, so the agent queries systemd's state. During a shutdown, the agent:
//!
//! 1. reports the shutdown, and the leader marks the node down;
//! 2. waits until its network view reflects that, and then for requests in flight;
//! 3. stops all tasks in parallel, each with its own `pre_stop` hooks, stop signal and grace period.
//!
//! The ingress proxy's health path fails from the start, and the agent stays until load balancers have seen that.
//!
//! Every wait has a timeout, and step 2 is skipped without a session. The unit is ordered after the Engine,
//! the network, the proxy and the local manager, so systemd stops those only after the agent has exited.

use std::time::Duration;

use sd_notify::NotifyState;
use shoal_proto::ingress::proxy::{BALANCER_NOTICE_MS, REQUEST_DRAIN_MS};
use shoal_proto::object::service::DEFAULT_DRAIN_MS;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::handle::{AgentHandle, AgentProgress, ManagerCommand};
use crate::reporter::EngineStatus;
use crate::task::ShutdownPhase;

/// Timeout of `systemctl is-system-running`.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the leader may take to mark the node down.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the Engine may be unresponsive before the agent exits without stopping its tasks.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(15);
/// Added to the longest grace period, for connection draining and a slow Engine.
const STOP_SLACK: Duration = Duration::from_millis(REQUEST_DRAIN_MS + 30_000);
/// Time for the last reports to reach the leader. Task statuses are also stored, and sent again in the next session.
const REPORT_DELAY: Duration = Duration::from_millis(500);
/// Interval and length of the extensions of systemd's stop timeout.
const EXTEND_INTERVAL: Duration = Duration::from_secs(5);
const EXTEND_USEC: u32 = 30_000_000;

/// Returns whether the agent runs under systemd and the host is powering off or rebooting.
pub(crate) async fn host_is_stopping() -> bool {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return false;
    }
    let mut systemctl = Command::new("systemctl");
    systemctl.arg("is-system-running").kill_on_drop(true);
    // systemctl sends its own exit status to this socket, which is meant for the agent's notifications.
    systemctl.env_remove("NOTIFY_SOCKET");
    let output = timeout(SYSTEMCTL_TIMEOUT, systemctl.output()).await;
    match output.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        // The exit code is non-zero for every state except `running`.
        Ok(output) => output.stdout.trim_ascii() == b"stopping",
        Err(error) => {
            tracing::warn!(%error, "cannot run systemctl; assuming that the host is not shutting down");
            false
        }
    }
}

/// Reports that the agent exits while its tasks keep running, so that the leader waits longer for its return. A node
/// whose Engine is down gets no extra time.
pub(crate) async fn announce_restart(agent: &AgentHandle) {
    if !agent.progress.borrow().engine_reachable {
        return;
    }
    agent.outbox.reporter().record_engine(EngineStatus::AgentStopping);
    agent.outbox.notify.notify_one();
    sleep(REPORT_DELAY).await;
}

/// Drains traffic from the node's tasks and stops them. `has_session` is whether a manager is connected.
pub(crate) async fn stop_tasks(agent: &AgentHandle, has_session: bool) {
    let notice = Duration::from_millis(if agent.ingress.is_serving() {
        BALANCER_NOTICE_MS
    } else {
        0
    });
    tokio::select! {
        _ = futures::future::join(drain_and_stop(agent, has_session), sleep(notice)) => {}
        () = extend_stop_timeout() => {}
    }
}

async fn drain_and_stop(agent: &AgentHandle, has_session: bool) {
    let mut progress = agent.progress.clone();
    agent.send(ManagerCommand::HostShutdown(ShutdownPhase::Draining));
    let acknowledged = progress.wait_for(|state| state.shutdown.is_some()).await;
    let Some(initial) = acknowledged.ok().and_then(|state| state.shutdown) else {
        return;
    };
    if has_session && initial.routed {
        let unrouted = progress.wait_for(|state| state.shutdown.is_some_and(|remaining| !remaining.routed));
        if timeout(LEADER_TIMEOUT, unrouted).await.is_ok() {
            sleep(Duration::from_millis(DEFAULT_DRAIN_MS)).await;
        } else {
            tracing::warn!(
                "the leader did not mark this node down; other nodes may still route to its tasks"
            );
        }
    }
    agent.send(ManagerCommand::HostShutdown(ShutdownPhase::Stopping));
    let stop_timeout = Duration::from_millis(initial.grace_ms) + STOP_SLACK;
    match timeout(stop_timeout, wait_until_stopped(&mut progress)).await {
        Ok(true) => tracing::info!("all tasks have stopped"),
        Ok(false) => tracing::error!("cannot stop the tasks: the Docker Engine does not respond"),
        Err(_) => tracing::error!(
            "timed out after {}s waiting for the tasks to stop",
            stop_timeout.as_secs()
        ),
    }
    if has_session {
        sleep(REPORT_DELAY).await;
    }
}

/// Waits until no container runs. Returns false if the Engine stays unresponsive.
async fn wait_until_stopped(progress: &mut watch::Receiver<AgentProgress>) -> bool {
    let is_idle = |state: &AgentProgress| state.shutdown.is_some_and(|remaining| !remaining.busy);
    loop {
        let settled = progress
            .wait_for(|state| !state.engine_reachable || is_idle(state))
            .await;
        if settled.is_ok_and(|state| state.engine_reachable) {
            return true;
        }
        // Wait for the Engine to come back. `has_changed` fails if the event loop has exited.
        let reachable = timeout(ENGINE_TIMEOUT, progress.wait_for(|state| state.engine_reachable)).await;
        if !reachable.is_ok_and(|result| result.is_ok()) || progress.has_changed().is_err() {
            return false;
        }
    }
}

/// Keeps systemd from killing the agent after `TimeoutStopSec`, which a task's grace period may exceed. Never
/// returns.
async fn extend_stop_timeout() {
    loop {
        if let Err(error) = sd_notify::notify(&[NotifyState::ExtendTimeoutUsec(EXTEND_USEC)]) {
            tracing::warn!(%error, "cannot extend systemd's stop timeout");
        }
        sleep(EXTEND_INTERVAL).await;
    }
}
