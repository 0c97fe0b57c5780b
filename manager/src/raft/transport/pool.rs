//! The connection pool for the other managers, and the status that each peer last reported.
//!
//! The `Dial` implementation handles addresses, TLS and peer authentication.
//!
//! A peer is *lost* from the time its heartbeat connection is dropped until it responds on a new one. Its
//! other connections are then replaced too. `Greet` is the ping that managers send each other twice a second.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use shoal_proto::digest::Digest;
use shoal_proto::wire::RaftEnvelope;
use shoal_proto::wire::raft_client::RaftClient;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::transport::Channel;

use super::convert::{FORMAT, MAX_MESSAGE_BYTES};
use super::latency::RoundTrips;
use crate::raft::followers::Followers;
use crate::raft::types::RaftMember;

/// Opens connections to other managers.
#[async_trait::async_trait]
pub trait Dial: Send + Sync + 'static {
    /// Returns a new channel to `manager`, which may connect lazily. The peer must authenticate as that
    /// manager's node.
    async fn channel(&self, manager: &RaftMember) -> Result<Channel, DialError>;

    /// Returns the digest of the key that new channels present. Channels opened with another key are not
    /// reused, because peers will soon reject them.
    fn own_key(&self) -> Option<Digest> {
        None
    }
}

/// An error that prevents even a connection attempt.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot dial manager {manager}: {reason}")]
pub struct DialError {
    pub manager: RaftMember,
    /// The cause, such as an invalid node id.
    pub reason: String,
}

/// The class of traffic on a connection. Each class has its own connection, so that heartbeats and votes
/// never queue behind entries, nor entries behind a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum ChannelClass {
    Heartbeat,
    Log,
    Snapshot,
}

/// Time without a response after which an established connection is replaced. When a link comes back, a new
/// connection works immediately, while the old one waits for its next TCP retransmission.
const DEAD_AFTER: Duration = Duration::from_millis(1000);

/// The same limit for a connection that has never responded. It is longer, because the handshake may be slow
/// on a busy machine or a distant link.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// A cached connection to one peer, for one channel class.
struct Link {
    channel: Channel,
    address: String,
    /// This manager's key when the channel was opened.
    own_key: Option<Digest>,
    created: Instant,
    last_response: Option<Instant>,
}

impl Link {
    fn is_dead(&self) -> bool {
        match self.last_response {
            Some(at) => at.elapsed() > DEAD_AFTER,
            None => self.created.elapsed() > HANDSHAKE_TIMEOUT,
        }
    }
}

/// The status that a peer reported in its last response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PeerStatus {
    pub(crate) at: Instant,
    pub(crate) version: String,
    pub(crate) level: u32,
    pub(crate) disk_full: bool,
}

/// The connections from this manager to its peers, and their health.
pub(crate) struct Links {
    /// This manager's Raft id.
    pub(crate) me: u64,
    /// The highest feature level that this manager supports.
    pub(crate) level: u32,
    pub(crate) round_trips: RoundTrips,
    pub(crate) followers: Followers,
    pub(crate) started: Instant,
    dial: Arc<dyn Dial>,
    state: Mutex<LinksState>,
}

#[derive(Default)]
struct LinksState {
    links: HashMap<(u64, ChannelClass), Link>,
    // The members with their current addresses. openraft keeps using the address that it first had for a
    // peer.
    members: Vec<RaftMember>,
    statuses: HashMap<u64, PeerStatus>,
    // When each peer last sent a `Greet` request. This shows that the peer can connect to this manager, not
    // that it is reachable.
    greeted_by: HashMap<u64, Instant>,
    // Peers whose program was replaced while they run.
    restart_due: HashSet<u64>,
    // How far each peer's wall clock was ahead of this manager's at its last response.
    clock_offsets_ms: HashMap<u64, Option<i64>>,
    // When an agent last opened a session. This also shows that inbound connections work.
    new_session_at: Option<Instant>,
    // Peers that lost their heartbeat connection and have not responded on a new one yet.
    lost: HashSet<u64>,
    // The number of times each peer has reconnected after being lost.
    reconnects: HashMap<u64, watch::Sender<u64>>,
    // When a manager with a higher id was last granted a pre-vote.
    rival_at: Option<Instant>,
}

impl Links {
    pub(crate) fn new(me: u64, level: u32, dial: Arc<dyn Dial>) -> Self {
        Links {
            me,
            level,
            round_trips: RoundTrips::default(),
            followers: Followers::default(),
            started: Instant::now(),
            dial,
            state: Mutex::default(),
        }
    }

    /// Updates the members' addresses.
    pub(crate) fn set_members(&self, members: Vec<RaftMember>) {
        self.lock().members = members;
    }

    /// Returns a client on the cached connection. Dials again if the peer's address or this manager's key has
    /// changed.
    pub(crate) async fn client(
        &self,
        to: &RaftMember,
        class: ChannelClass,
    ) -> Result<RaftClient<Channel>, DialError> {
        let member = self
            .lock()
            .members
            .iter()
            .find(|m| m.raft_id == to.raft_id)
            .cloned();
        let to = member.as_ref().unwrap_or(to);
        let key = (to.raft_id, class);
        if let Some(channel) = self.cached_channel(&key, to) {
            return Ok(client(channel));
        }
        let own_key = self.dial.own_key();
        let channel = self.dial.channel(to).await?;
        let link = Link {
            channel: channel.clone(),
            address: to.address.clone(),
            own_key,
            created: Instant::now(),
            last_response: None,
        };
        self.lock().links.insert(key, link);
        Ok(client(channel))
    }

    fn cached_channel(&self, key: &(u64, ChannelClass), to: &RaftMember) -> Option<Channel> {
        let state = self.lock();
        state
            .links
            .get(key)
            .filter(|link| link.address == to.address && link.own_key == self.dial.own_key())
            .map(|link| link.channel.clone())
    }

    /// Records that a connection works. A heartbeat response also ends the peer's time as lost.
    pub(crate) fn record_response(&self, to: u64, class: ChannelClass) {
        let mut state = self.lock();
        if let Some(link) = state.links.get_mut(&(to, class)) {
            link.last_response = Some(Instant::now());
        }
        if class == ChannelClass::Heartbeat && state.lost.remove(&to) {
            // The peer is back. Drop its other connections, which would stall until their next TCP
            // retransmission.
            state.links.remove(&(to, ChannelClass::Log));
            state.links.remove(&(to, ChannelClass::Snapshot));
            state
                .reconnects
                .entry(to)
                .or_default()
                .send_modify(|count| *count += 1);
        }
    }

    /// Handles a request that timed out: drops the connection if it has not responded for too long.
    pub(crate) fn record_timeout(&self, to: u64, class: ChannelClass) {
        let dead = self.lock().links.get(&(to, class)).is_some_and(Link::is_dead);
        if dead {
            self.disconnect(to, class);
        }
    }

    /// Drops a connection. Without its heartbeat connection, the peer counts as lost.
    pub(crate) fn disconnect(&self, to: u64, class: ChannelClass) {
        let mut state = self.lock();
        state.links.remove(&(to, class));
        if class == ChannelClass::Heartbeat {
            state.lost.insert(to);
            // The peer may be restarting. Otherwise the next greeting restores the flag.
            state.restart_due.remove(&to);
        }
    }

    /// Returns a receiver that changes whenever the peer reconnects after being lost.
    pub(crate) fn watch_reconnects(&self, to: u64) -> watch::Receiver<u64> {
        self.lock().reconnects.entry(to).or_default().subscribe()
    }

    pub(crate) fn record_status(&self, from: u64, version: &str, level: u32, disk_full: bool) {
        let status = PeerStatus {
            at: Instant::now(),
            version: version.to_owned(),
            level,
            disk_full,
        };
        self.lock().statuses.insert(from, status);
    }

    pub(crate) fn record_restart_due(&self, peer: u64, is_due: bool) {
        let peers = &mut self.lock().restart_due;
        if is_due {
            peers.insert(peer);
        } else {
            peers.remove(&peer);
        }
    }

    pub(crate) fn is_restart_due(&self, peer: u64) -> bool {
        self.lock().restart_due.contains(&peer)
    }

    pub(crate) fn record_clock_offset(&self, peer: u64, offset_ms: Option<i64>) {
        self.lock().clock_offsets_ms.insert(peer, offset_ms);
    }

    pub(crate) fn clock_offset_ms(&self, peer: u64) -> Option<i64> {
        *self.lock().clock_offsets_ms.get(&peer)?
    }

    pub(crate) fn record_greeting(&self, from: u64) {
        self.lock().greeted_by.insert(from, Instant::now());
    }

    pub(crate) fn last_greeting(&self, from: u64) -> Option<Instant> {
        self.lock().greeted_by.get(&from).copied()
    }

    pub(crate) fn record_new_session(&self) {
        self.lock().new_session_at = Some(Instant::now());
    }

    pub(crate) fn last_new_session(&self) -> Option<Instant> {
        self.lock().new_session_at
    }

    pub(crate) fn peer_status(&self, from: u64) -> Option<PeerStatus> {
        self.lock().statuses.get(&from).cloned()
    }

    /// Records that this manager granted a pre-vote to `candidate`.
    pub(crate) fn record_granted_pre_vote(&self, candidate: u64) {
        if candidate > self.me {
            self.lock().rival_at = Some(Instant::now());
        }
    }

    /// Returns whether a manager with a higher id was granted a pre-vote at or after `since`. This manager
    /// then abandons its own pre-vote, so that the two do not split the vote.
    pub(crate) fn has_rival_since(&self, since: Instant) -> bool {
        self.lock().rival_at >= Some(since)
    }

    /// Returns the header for a request to the manager `to`.
    pub(crate) fn envelope(&self, to: u64) -> RaftEnvelope {
        RaftEnvelope {
            format: FORMAT,
            from: self.me,
            to,
            level: self.level,
        }
    }

    fn lock(&self) -> MutexGuard<'_, LinksState> {
        self.state.lock().expect("lock is not poisoned")
    }
}

fn client(channel: Channel) -> RaftClient<Channel> {
    RaftClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}
