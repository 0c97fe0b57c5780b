//! The agent's session with the leader. Finds the leader, keeps one session open to it, forwards its commands
//! to the agent loop and sends reports back. All conversion to and from wire types happens here. The session
//! makes no decisions about tasks.
//!
//! ```text
//! agent                                                        leader
//!   session stream    -- hello, reports, node description -->
//!                     <-- welcome, assignments, commands ----
//!   heartbeat thread  -- heartbeats, applied index --------->  (separate connection)
//!   bulk stream       <-- logs, exec, images, volumes ------>  (separate connection, on demand)
//! ```
//!
//! To find the leader, the agent dials the known managers in random order and follows their redirects. After
//! a round in which no manager accepts the session, it retries with jittered exponential backoff. It gives up
//! only if the node has been removed from the cluster or the agent stops.
//!
//! The welcome accepts the session and carries its epoch, a number that increases with each of the node's
//! sessions. The applied index shows the leader which assignments the node's network already reflects.
//!
//! Certificate renewal and polling of the node description run in the background, across sessions.

mod access_log;
mod backoff;
mod bulk;
mod content;
mod convert;
mod describe;
mod exec;
mod heartbeat;
mod host_paths;
mod host_usage;
mod image;
mod logs;
mod renewal;
mod stream;
mod task_stream;
mod upload;
mod usage;
mod volume;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rand::seq::SliceRandom as _;
use shoal_identity::{
    ExpectedPeer, IdentityDir, LiveCredentials, MANAGERS_MAX, dial, dial_candidate, is_expired, is_removed,
};
use shoal_proto::digest::Digest;
use tokio::sync::watch;
use tonic::Status;
use tonic::transport::Channel;

pub use self::bulk::close_bulk_connections;
use crate::clock;
use crate::engine::Engine;
use crate::handle::AgentHandle;
use crate::task::plan::NodeInfo;

use backoff::{Backoff, FailureLogLimiter};
pub use content::ContentFetcher;
pub use usage::export as export_usage;

/// Maximum number of consecutive redirects to follow before backing off.
const REDIRECTS_MAX: usize = 4;
/// Delay after a manager responds that there is no leader. An election takes about this long.
const NO_LEADER_MS: u64 = 150;

/// The dependencies and shared state of the session and its background tasks.
#[derive(Clone)]
pub struct SessionContext {
    /// The node's current TLS credentials.
    pub credentials: LiveCredentials,
    /// The directory that stores the credentials and the membership.
    pub identity_dir: IdentityDir,
    /// Digest of this host's machine-id.
    pub machine: Option<Digest>,
    /// The node's ids and host properties.
    pub node_info: NodeInfo,
    /// The Engine client, used for the node description and for bulk requests such as logs and registry
    /// lookups.
    pub engine: Arc<dyn Engine>,
    /// Handle to the agent loop.
    pub agent: AgentHandle,
    /// The node's advertised address. If empty, the manager uses the connection's source address.
    pub advertise: String,
    /// The latest known manager addresses.
    pub managers: Arc<Mutex<Vec<String>>>,
    /// Fetches secrets and configs while a session is open.
    pub contents: ContentFetcher,
    /// Control socket of this host's manager daemon, which may be waiting for a promotion.
    pub manager_socket: std::path::PathBuf,
    /// Triggers an immediate certificate renewal, for example at the leader's request.
    pub renew: Arc<tokio::sync::Notify>,
    /// Publishes the session's status.
    pub session_status: watch::Sender<SessionStatus>,
}

/// The session's status, for display to operators.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SessionStatus {
    /// Address of the connected manager, or empty if there is no session.
    pub manager: String,
    /// The latest error, or the manager's warnings.
    pub message: String,
}

/// Why one session ended.
#[derive(Debug)]
enum DisconnectReason {
    /// The manager is not the leader. Holds the leader's address, which is empty if there is no leader.
    Redirect(String),
    /// The connection failed, timed out or closed. Holds the error message.
    Lost(String),
    /// The RPC returned an error status.
    Rejected(Box<Status>),
    /// The node was removed from the cluster.
    Removed(String),
}

impl SessionContext {
    /// Returns the known managers in random order.
    fn candidates(&self) -> Vec<String> {
        let mut list = self
            .managers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        list.shuffle(&mut rand::rng());
        list
    }

    /// Replaces the known manager addresses and stores them on disk. Ignores an empty list.
    fn save_managers(&self, mut managers: Vec<String>) {
        managers.truncate(MANAGERS_MAX);
        if managers.is_empty() {
            return;
        }
        let mut known = self.managers.lock().unwrap_or_else(PoisonError::into_inner);
        if *known == managers {
            return;
        }
        known.clone_from(&managers);
        drop(known);
        let written = self.identity_dir.membership(self.machine).and_then(|membership| {
            membership.map_or(Ok(()), |mut membership| {
                membership.managers = managers;
                self.identity_dir.write_membership(&membership)
            })
        });
        if let Err(error) = written {
            tracing::error!(%error, "failed to save the manager list");
        }
    }

    async fn dial(&self, address: &str) -> anyhow::Result<Channel> {
        Ok(dial(
            address,
            ExpectedPeer::manager(self.node_info.cluster),
            &self.credentials,
        )
        .await?)
    }

    fn set_message(&self, message: String) {
        self.session_status.send_modify(|status| status.message = message);
    }
}

/// Converts an RPC status into an error that prints only the status message.
fn status_error(status: Status) -> anyhow::Error {
    anyhow::Error::msg(status.message().to_owned())
}

/// Maintains a session with the leader until the node is removed or `stop` becomes true. After a removal, the
/// session's status holds the manager's message.
pub async fn run(context: SessionContext, mut stop: watch::Receiver<bool>) {
    let renewal = tokio::spawn(renewal::run(context.clone()));
    let (description_tx, description) = watch::channel(None);
    let describer = tokio::spawn(describe::run(context.clone(), description_tx));
    let (engine, cluster) = (Arc::clone(&context.engine), context.node_info.cluster);
    crate::engine::held_input::terminate_orphans(&engine);
    let volume_sweep = tokio::spawn(async move { crate::volumes::sweep(&*engine, cluster).await });
    let heartbeats = heartbeat::start(&context);
    tokio::select! {
        _ = stop.wait_for(|stop| *stop) => {}
        message = reconnect_loop(&context, &heartbeats, &description) => context.set_message(message),
    }
    renewal.abort();
    describer.abort();
    volume_sweep.abort();
}

/// Runs sessions one after another until the node is removed. Returns the manager's removal message.
async fn reconnect_loop(
    context: &SessionContext,
    heartbeats: &heartbeat::HeartbeatHandle,
    description: &describe::DescriptionReceiver,
) -> String {
    let mut backoff = Backoff::RECONNECT;
    let mut log_limiter = FailureLogLimiter::default();
    let mut leader_hint: Option<String> = None;
    let mut previous_manager: Option<String> = None;
    let mut redirects = 0;
    loop {
        // One round dials each address at most once. A redirect starts the next round without a delay.
        let mut tried = Vec::new();
        for address in dial_order(
            leader_hint.take(),
            context.candidates(),
            previous_manager.as_ref(),
        ) {
            if tried.contains(&address) {
                continue;
            }
            let (reason, accepted) = run_session(context, heartbeats, description, &address).await;
            if accepted {
                // A session was open, so the earlier failures no longer count.
                backoff = Backoff::RECONNECT;
                redirects = 0;
                log_limiter.reset();
                tried.clear();
                previous_manager = Some(address.clone());
            }
            tried.push(address.clone());
            match handle_disconnect(context, &mut log_limiter, &address, reason).await {
                NextStep::Removed(message) => return message,
                NextStep::FollowRedirect(leader) if redirects < REDIRECTS_MAX => {
                    redirects += 1;
                    leader_hint = Some(leader);
                    break;
                }
                NextStep::FollowRedirect(_) | NextStep::TryNextManager => {}
            }
        }
        if leader_hint.is_none() {
            redirects = 0;
            backoff.sleep().await;
        }
    }
}

/// Orders the addresses to dial: the hinted leader first, and the manager of the previous session last. That
/// manager's host may be down, and dialling it would wait for a timeout.
fn dial_order(leader: Option<String>, mut managers: Vec<String>, previous: Option<&String>) -> Vec<String> {
    managers.sort_by_key(|address| Some(address) == previous);
    leader.into_iter().chain(managers).collect()
}

/// The next step after a session has ended.
enum NextStep {
    /// Stop, because the node was removed from the cluster. Holds the manager's message.
    Removed(String),
    /// Dial the leader at this address.
    FollowRedirect(String),
    /// Dial the next manager of this round.
    TryNextManager,
}

/// Reports why a session ended and decides what to do next. Renews an expired certificate.
async fn handle_disconnect(
    context: &SessionContext,
    log_limiter: &mut FailureLogLimiter,
    address: &str,
    reason: DisconnectReason,
) -> NextStep {
    match reason {
        DisconnectReason::Removed(error) => NextStep::Removed(error),
        DisconnectReason::Redirect(leader) if leader.is_empty() => {
            context.set_message("the cluster currently has no leader".to_owned());
            tokio::time::sleep(Duration::from_millis(NO_LEADER_MS)).await;
            NextStep::TryNextManager
        }
        DisconnectReason::Redirect(leader) => NextStep::FollowRedirect(leader),
        DisconnectReason::Lost(error) => {
            if let Some(suppressed) = log_limiter.should_log(address, &error, clock::now()) {
                tracing::warn!(address, error, suppressed, "cannot connect to manager");
            }
            context.set_message(error);
            NextStep::TryNextManager
        }
        DisconnectReason::Rejected(status) if is_removed(&status) => {
            NextStep::Removed(status.message().to_owned())
        }
        DisconnectReason::Rejected(status) => {
            if let Some(suppressed) = log_limiter.should_log(address, status.message(), clock::now()) {
                tracing::warn!(address, code = ?status.code(), message = status.message(), suppressed, "manager rejected the session");
            }
            context.set_message(status.message().to_owned());
            if is_expired(&status) {
                renewal::renew_with(context, address).await;
            }
            NextStep::TryNextManager
        }
    }
}

/// Runs one session. Returns why it ended and whether the manager had accepted it.
async fn run_session(
    context: &SessionContext,
    heartbeats: &heartbeat::HeartbeatHandle,
    description: &describe::DescriptionReceiver,
    address: &str,
) -> (DisconnectReason, bool) {
    let manager = ExpectedPeer::manager(context.node_info.cluster);
    let channel = match dial_candidate(address, manager, &context.credentials).await {
        Ok(channel) => channel,
        Err(error) => return (DisconnectReason::Lost(error.to_string()), false),
    };
    let mut stream = stream::SessionStream {
        context,
        heartbeats,
        address,
        channel,
        epoch: None,
        pruning: None,
        has_ingress_update: false,
    };
    let reason = stream.run(description.clone()).await;
    heartbeats.target.send_replace(None);
    context.contents.set_channel(None);
    context
        .session_status
        .send_modify(|status| status.manager.clear());
    (reason, stream.epoch.is_some())
}

#[cfg(test)]
mod tests {
    use super::dial_order;

    #[test]
    fn dials_the_previous_manager_last_unless_it_is_the_leader() {
        let managers = ["a", "b", "c"].map(str::to_owned).to_vec();
        let previous = Some(&managers[0]);
        assert_eq!(dial_order(None, managers.clone(), previous), ["b", "c", "a"]);
        assert_eq!(dial_order(previous.cloned(), managers.clone(), previous)[0], "a");
    }
}
