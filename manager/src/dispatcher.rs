//! Connects the agents to the leader: their sessions, and the requests and streams that the leader sends to them.
//!
//! Agents open every connection. When the manager needs one, it requests it over the session.
//!
//! | Call | Agent to leader | Leader to agent |
//! | --- | --- | --- |
//! | `Session` | hello, task reports | welcome, assignments, commands |
//! | `Heartbeat` | applied index | heartbeat period, leases |
//! | `FetchContent` | version id | content of a secret or config |
//! | `CopyImage` | task id | the result of copying its image from another node |
//! | `Bulk` | responses, stream output | requests, stream input |
//!
//! Each node has at most one live session. The leader sends the node's complete assignment set (its tasks and
//! networks) at the start, and incremental updates afterwards. A follower, or a leader that loses leadership,
//! redirects the agent, which then opens a new session with a full task report. Slow or large exchanges use
//! the `Bulk` call: either the node's shared connection, or a dedicated pipe for a stream such as exec, logs
//! or volume data.
//!
//! The calling node is always taken from its certificate, so an agent can act only for its own node.

mod assignments;
mod bulk;
mod content;
mod handshake;
mod image_archive;
mod image_query;
mod images;
mod inbox;
mod ingress;
mod leases;
mod pipe;
mod reports;
mod service;
mod session;
mod session_body;
mod sessions;
pub(crate) mod volumes;

use std::sync::Arc;

use shoal_core::dispatcher::liveness::HeartbeatPolicy;
use shoal_core::seen::SeenError;
use shoal_proto::id::{NodeId, SessionId};
use shoal_proto::net::probe::{EncryptionProof, PATH_FAULTS_MAX, PathFault};
use shoal_proto::object::node::NodeState;
use shoal_proto::wire;
pub(crate) use shoal_proto::wire::bulk_down::Message as AgentRequest;
pub(crate) use shoal_proto::wire::bulk_up::Message as AgentResponse;
use tokio_util::sync::CancellationToken;

pub(crate) use self::assignments::credential;
pub(crate) use self::bulk::AgentError;
use self::bulk::BulkConnections;
pub(crate) use self::handshake::duplicate_warnings;
pub(crate) use self::image_archive::with_only_tag;
pub(crate) use self::image_query::ImageQuery;
use self::images::ImageCopies;
use self::ingress::Proxies;
pub(crate) use self::pipe::Pipe;
use self::pipe::{LOG_PIPES_MAX, PIPES_MAX};
use self::reports::ReportQueue;
use self::sessions::Sessions;
use crate::clock;
use crate::commit::Store;
use crate::rpc::ConcurrencyLimit;

/// This manager's connections to the agents.
pub(crate) struct Dispatcher {
    store: Store,
    pub(crate) sessions: Sessions,
    pub(crate) ingress: Proxies,
    reports: ReportQueue,
    bulk: BulkConnections,
    pub(crate) image_copies: ImageCopies,
    pipes: ConcurrencyLimit,
    log_pipes: ConcurrencyLimit,
    stop: CancellationToken,
}

impl Dispatcher {
    /// Starts the queue of task reports. Cancelling `stop` ends it, and all sessions and streams.
    pub(crate) fn start(store: Store, stop: CancellationToken) -> Arc<Self> {
        let dispatcher = Arc::new(Self {
            sessions: Sessions::default(),
            ingress: Proxies::new(store.leader.clone()),
            reports: ReportQueue::start(store.raft.clone(), store.leader.clone(), stop.clone()),
            bulk: BulkConnections::default(),
            image_copies: ImageCopies::new(),
            pipes: ConcurrencyLimit::new(PIPES_MAX, "streams to nodes"),
            log_pipes: ConcurrencyLimit::new(LOG_PIPES_MAX, "log streams from nodes"),
            store,
            stop,
        });
        let supervisor = dispatcher.store.leader.supervisor();
        let roll_calls = supervisor.keep_running("the roll call", dispatcher.clone(), Self::send_roll_calls);
        tokio::spawn(dispatcher.stop.clone().run_until_cancelled_owned(roll_calls));
        dispatcher
    }

    /// Passes the leader's requests for a heartbeat to the agents.
    async fn send_roll_calls(self: Arc<Self>) {
        loop {
            for node in self.store.leader.heartbeat_requests().await {
                // If the request is lost, the next periodic heartbeat takes its place.
                let _lost = self
                    .sessions
                    .send_command(node, wire::session_down::Message::RollCall(wire::RollCall {}));
            }
        }
    }

    /// Records a heartbeat and returns the heartbeat period in milliseconds. Returns `None` if the session is
    /// not the node's current one on this manager.
    fn record_heartbeat(
        &self,
        node: NodeId,
        session: SessionId,
        heartbeat: &wire::HeartbeatRequest,
    ) -> Option<u64> {
        let applied = self
            .sessions
            .record_applied(node, session, heartbeat.applied_index)?;
        // A newer agent may know more kinds of faults. They must not fail its heartbeat.
        let faults = heartbeat.path_faults.iter().take(PATH_FAULTS_MAX).cloned();
        let faults = Vec::from_iter(faults.filter_map(|fault| PathFault::try_from(fault).ok()));
        let proof = heartbeat
            .encryption_proof
            .clone()
            .and_then(|proof| EncryptionProof::try_from(proof).ok());
        let clock_offset_ms = heartbeat.clock_ms.map_or(0, clock::offset_ms);
        let state = self.store.state();
        let period_ms = HeartbeatPolicy::of(&state).period_ms;
        // `seen` is the leader's in-memory record of sessions, from which it decides whether a node is down.
        let recorded = self.store.leader.with_seen(|seen, now| {
            let entry = seen.node(node);
            let same_period = entry.is_some_and(|entry| entry.period_ms == Some(period_ms));
            seen.heartbeat(node, session, applied, now)?;
            seen.set_heartbeat_period(node, session, period_ms)?;
            seen.set_faults(node, &faults, clock_offset_ms, now);
            seen.set_encryption_proof(node, proof);
            if let Some(node) = state.node(node) {
                seen.note_description(node, now);
            }
            Ok::<_, SeenError>(same_period)
        });
        // `recorded` is `None` on a follower, and an error for a session that has been replaced.
        let same_period = recorded?.ok()?;
        self.store.leader.notify_ack();
        let ready = state
            .node(node)
            .is_some_and(|node| node.status.state == NodeState::Ready);
        // Wake the leader if the node is not ready or its period changed. A new period can bring the liveness
        // deadline forward.
        if !same_period || !ready {
            self.store.leader.wake();
        }
        Some(period_ms)
    }
}
