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
//! Certificate renewal and polling of the node description run in the background, across sessions.

mod backoff;
mod bulk;
mod content;
mod convert;
mod describe;
mod exec;
mod heartbeat;
mod image;
mod logs;
mod pump;
mod renewal;
mod usage;
mod volume;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rand::seq::SliceRandom as _;
use shoal_proto::digest::Digest;
use shoal_proto::identity::{Expect, Folder, LiveCredentials, MANAGERS_MAX, dial, is_expired, is_removed};
use tokio::sync::watch;
use tonic::Status;
use tonic::transport::Channel;

use crate::agent::AgentHandle;
use crate::clock;
use crate::engine::{Engine, NodeFacts};

use backoff::{Backoff, Said};
pub use content::Contents;
pub use usage::export as export_usage;

/// Maximum number of consecutive redirects to follow before backing off.
const REDIRECTS_MAX: usize = 4;
/// Delay after a manager responds that there is no leader. An election takes about this long.
const NO_LEADER_MS: u64 = 150;

/// The dependencies and shared state of the session and its background tasks.
#[derive(Clone)]
pub struct Link {
    /// The node's current TLS credentials.
    pub live: LiveCredentials,
    /// The directory that stores the credentials and the membership.
    pub folder: Folder,
    /// Digest of this host's machine-id.
    pub machine: Option<Digest>,
    /// The node's ids and host properties.
    pub facts: NodeFacts,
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
    pub contents: Contents,
    /// Control socket of this host's manager daemon, which may be waiting for a promotion.
    pub manager_socket: std::path::PathBuf,
    /// Triggers an immediate certificate renewal, for example at the leader's request.
    pub renew: Arc<tokio::sync::Notify>,
    /// Publishes the session's status.
    pub shown: watch::Sender<Shown>,
}

/// The session's status, for display to operators.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Shown {
    /// Address of the connected manager, or empty if there is no session.
    pub manager: String,
    /// The latest error, or the manager's warnings.
    pub message: String,
    /// The node's epoch in the latest session.
    pub epoch: u64,
}

/// Why the session loop exited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ended {
    /// The node was removed from the cluster. Holds the manager's message.
    Removed(String),
    /// The agent is stopping.
    Stopped,
}

/// Why one session ended.
#[derive(Debug)]
enum Over {
    /// The manager is not the leader. Holds the leader's address, which is empty if there is no leader.
    Redirect(String),
    /// The connection failed, timed out or closed. Holds the error message.
    Lost(String),
    /// The RPC returned an error status.
    Refused(Box<Status>),
    /// The node was removed from the cluster.
    Removed(String),
}

impl Link {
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

    fn keep_managers(&self, mut managers: Vec<String>) {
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
        let written = self.folder.membership(self.machine).and_then(|membership| {
            membership.map_or(Ok(()), |mut membership| {
                membership.managers = managers;
                self.folder.write_membership(&membership)
            })
        });
        if let Err(error) = written {
            tracing::error!(%error, "list of managers could not be kept");
        }
    }

    fn expect(&self) -> Expect {
        Expect::manager(self.facts.cluster)
    }

    async fn dial(&self, address: &str) -> Result<Channel, String> {
        dial(address, self.expect(), &self.live)
            .await
            .map_err(|error| error.to_string())
    }

    fn show(&self, change: impl FnOnce(&mut Shown)) {
        self.shown.send_modify(change);
    }
}

/// Maintains a session with the leader until the node is removed or `stop` becomes true.
pub async fn run(link: Link, mut stop: watch::Receiver<bool>) -> Ended {
    let renewal = tokio::spawn(renewal::run(link.clone()));
    let (described_to, described) = watch::channel(None);
    let describer = tokio::spawn(describe::run(link.clone(), described_to));
    let (engine, cluster) = (Arc::clone(&link.engine), link.facts.cluster);
    let sweeper = tokio::spawn(async move { crate::volumes::sweep(&*engine, cluster).await });
    let beats = heartbeat::start(link.live.clone(), link.expect(), link.agent.progress.clone());
    let ended = tokio::select! {
        _ = stop.wait_for(|stop| *stop) => Ended::Stopped,
        words = sessions(&link, &beats, &described) => Ended::Removed(words),
    };
    renewal.abort();
    describer.abort();
    sweeper.abort();
    if let Ended::Removed(words) = &ended {
        link.show(|shown| shown.message.clone_from(words));
    }
    ended
}

/// Runs sessions one after another until the node is removed. Returns the manager's removal message.
async fn sessions(link: &Link, beats: &heartbeat::Beats, described: &describe::Described) -> String {
    let (mut backoff, mut said) = (Backoff::new(), Said::default());
    let mut hint: Option<String> = None;
    let mut previous: Option<String> = None;
    let mut redirects = 0;
    loop {
        let mut tried = Vec::new();
        for address in dial_order(hint.take(), link.candidates(), previous.as_ref()) {
            if tried.contains(&address) {
                continue;
            }
            let (over, welcomed) = session(link, beats, described, &address).await;
            if welcomed {
                (backoff, redirects) = (Backoff::new(), 0);
                said.forget();
                tried.clear();
                previous = Some(address.clone());
            }
            tried.push(address.clone());
            match after(link, &mut said, &address, over).await {
                After::Removed(words) => return words,
                After::Ask(leader) if redirects < REDIRECTS_MAX => {
                    redirects += 1;
                    hint = Some(leader);
                    break;
                }
                After::Ask(_) | After::Next => {}
            }
        }
        if hint.is_none() {
            redirects = 0;
            let wait_ms = rand::random_range(backoff.next_ms());
            tokio::time::sleep(Duration::from_millis(wait_ms)).await;
        }
    }
}

/// Orders the addresses to dial: the hinted leader first, and the manager of the previous session last. That
/// manager's host may be down, and dialling it would take the whole connect timeout.
fn dial_order(leader: Option<String>, mut managers: Vec<String>, previous: Option<&String>) -> Vec<String> {
    managers.sort_by_key(|address| Some(address) == previous);
    leader.into_iter().chain(managers).collect()
}

/// The next step after a session has ended.
enum After {
    Removed(String),
    Ask(String),
    Next,
}

async fn after(link: &Link, said: &mut Said, address: &str, over: Over) -> After {
    match over {
        Over::Removed(words) => After::Removed(words),
        Over::Redirect(leader) if leader.is_empty() => {
            link.show(|shown| shown.message = "no manager leads at this moment".to_owned());
            tokio::time::sleep(Duration::from_millis(NO_LEADER_MS)).await;
            After::Next
        }
        Over::Redirect(leader) => After::Ask(leader),
        Over::Lost(words) => {
            if let Some(unsaid) = said.is_due(address, &words, clock::now()) {
                tracing::warn!(address, words, unsaid, "no session");
            }
            link.show(|shown| shown.message = words);
            After::Next
        }
        Over::Refused(status) if is_removed(&status) => After::Removed(status.message().to_owned()),
        Over::Refused(status) => {
            if let Some(unsaid) = said.is_due(address, status.message(), clock::now()) {
                tracing::warn!(address, code = ?status.code(), message = status.message(), unsaid, "session refused");
            }
            link.show(|shown| shown.message = status.message().to_owned());
            if is_expired(&status) {
                renewal::now(link, address).await;
            }
            After::Next
        }
    }
}

/// Runs one session. Returns why it ended and whether the manager had accepted it.
async fn session(
    link: &Link,
    beats: &heartbeat::Beats,
    described: &describe::Described,
    address: &str,
) -> (Over, bool) {
    let channel = match link.dial(address).await {
        Ok(channel) => channel,
        Err(words) => return (Over::Lost(words), false),
    };
    let mut pump = pump::Pump::new(link, beats, address, channel, described.clone());
    let over = pump.run().await;
    beats.rest();
    link.contents.set(None);
    link.show(|shown| shown.manager.clear());
    (over, pump.welcomed())
}

#[cfg(test)]
mod tests {
    use super::dial_order;

    #[test]
    fn the_manager_of_the_lost_session_is_dialled_last_unless_it_still_leads() {
        let managers = ["a", "b", "c"].map(str::to_owned).to_vec();
        let previous = Some(&managers[0]);
        assert_eq!(dial_order(None, managers.clone(), previous), ["b", "c", "a"]);
        assert_eq!(dial_order(previous.cloned(), managers.clone(), previous)[0], "a");
    }
}
