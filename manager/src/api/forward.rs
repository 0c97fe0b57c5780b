//! Request forwarding. Any manager accepts any request; a follower proxies those that need the leader,
//! unchanged and with the caller's identity in a header.
//!
//! The follower authorizes the request first, and the leader authorizes it again as the original caller, so
//! forwarding never grants the follower's own permissions. A request is forwarded at most once. If it arrives
//! at a manager that is no longer the leader, it fails with `Unavailable`.
//!
//! Every response passes through this layer, so it also replaces the ids in error messages with names.

mod outage;

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::TryFutureExt as _;
use prost::Message as _;
use shoal_identity::{Caller, FORWARDED_FOR, FORWARDED_USER};
use shoal_proto::digest::Digest;
use shoal_proto::limits::FRAME_HEADER_BYTES;
use shoal_proto::wire;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::{Layer, Service, ServiceExt as _};

use super::metrics::REQUEST_DURATION;
use crate::clock::system_now;
use crate::names::with_names;
use crate::raft::{Dial, Leadership, RaftHandle, RaftMember};
use crate::rpc::error;
use crate::state_machine::StateMachine;
use crate::supervisor::essential;

/// How long a request waits for a leader to be known. Longer than an election takes.
const LEADER_WAIT: Duration = Duration::from_secs(4);
/// Maximum size of a read request. The body is buffered to check its `stale` field.
const READ_BYTES_MAX: usize = 64 * 1024;
/// Response metadata key for the comma-separated `host:port` of all managers. It lets a client find the
/// cluster after the manager that it knew is gone.
const MANAGERS_METADATA: &str = "shoal-managers";

/// A tower layer that forwards requests to the leader. Clones share their state.
#[derive(Clone)]
pub(crate) struct Forwarder(Arc<ForwarderState>);

struct ForwarderState {
    raft: RaftHandle,
    machine: Arc<StateMachine>,
    dial: Arc<dyn Dial>,
    shared_channel: Mutex<Option<SharedChannel>>,
    /// The time since which this manager may be missing log entries, because it knows no leader or its disk
    /// is full. `None` if neither is the case.
    behind_since: Mutex<Option<Instant>>,
    started_at: Instant,
}

/// The connection to the leader that most forwarded requests share.
#[derive(Clone)]
struct SharedChannel {
    leader: RaftMember,
    /// This manager's key when the connection was opened.
    own_key: Option<Digest>,
    channel: Channel,
}

/// How a follower handles a gRPC method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ForwardRule {
    /// Handle locally.
    Local,
    /// Forward to the leader over the shared connection.
    Leader,
    /// Forward over a dedicated connection. These methods stream data indefinitely, and a slow reader must
    /// not block other requests.
    LeaderDedicated,
    /// Forward unless `stale`, field 1 of the request, is set.
    LeaderUnlessStaleField1,
    /// Forward unless `stale`, field 2 of the request, is set.
    LeaderUnlessStaleField2,
}

/// Returns the forwarding rule for the full path of a gRPC method.
fn rule(method: &str) -> ForwardRule {
    match method {
        // A watch is served from the local event buffer, so it survives a leader change.
        "/shoal.v1.Control/Watch" | "/shoal.v1.Ca/GetRootCa" => ForwardRule::Local,
        "/shoal.v1.Control/Exec"
        | "/shoal.v1.Control/BackupCluster"
        | "/shoal.v1.Control/BackupVolume"
        | "/shoal.v1.Control/OpenTaskStream"
        | "/shoal.v1.Control/RestoreVolume"
        | "/shoal.v1.Control/ReadServiceLogs"
        | "/shoal.v1.Control/SendImage" => ForwardRule::LeaderDedicated,
        "/shoal.v1.Control/GetClusterStatus" => ForwardRule::LeaderUnlessStaleField1,
        "/shoal.v1.Control/GetJoinToken" => ForwardRule::Leader,
        _ if method.starts_with("/shoal.v1.Control/List") => ForwardRule::LeaderUnlessStaleField2,
        _ if method.starts_with("/shoal.v1.Control/Get") => ForwardRule::LeaderUnlessStaleField2,
        _ if method.starts_with("/shoal.v1.Control/") || method.starts_with("/shoal.v1.Ca/") => {
            ForwardRule::Leader
        }
        _ => ForwardRule::Local,
    }
}

/// Returns whether the request in `frame` allows a stale read. A malformed request counts as not stale, and
/// the handler rejects it later.
fn allows_stale(rule: ForwardRule, frame: &[u8]) -> bool {
    let uncompressed = frame.first() == Some(&0);
    let Some(message) = frame.get(FRAME_HEADER_BYTES..).filter(|_| uncompressed) else {
        return false;
    };
    match rule {
        ForwardRule::LeaderUnlessStaleField1 => {
            wire::GetClusterStatusRequest::decode(message).is_ok_and(|request| request.stale)
        }
        ForwardRule::LeaderUnlessStaleField2 => {
            // The other `List` and `Get` requests are decoded as this type too, because only field 2 matters.
            wire::ListRequest::decode(message).is_ok_and(|request| request.stale)
        }
        ForwardRule::Local | ForwardRule::Leader | ForwardRule::LeaderDedicated => false,
    }
}

impl Forwarder {
    /// Must be called within a tokio runtime, because it spawns a task that tracks leadership and disk space.
    pub(crate) fn new(raft: RaftHandle, machine: Arc<StateMachine>, dial: Arc<dyn Dial>) -> Self {
        let leadership = raft.leadership();
        let started_at = Instant::now();
        let shared = Arc::new(ForwarderState {
            raft,
            machine,
            dial,
            shared_channel: Mutex::new(None),
            behind_since: Mutex::new(Some(started_at)),
            started_at,
        });
        tokio::spawn(essential(track_lag(Arc::downgrade(&shared), leadership)));
        Self(shared)
    }

    /// Returns for how many milliseconds this manager has been out of contact with a leader and a quorum, or
    /// has had a full disk. Zero if it is healthy. Without any contact since the start, the time counts from the
    /// newest entry in the state, because the length of the downtime is unknown.
    pub(super) fn behind_ms(&self) -> u64 {
        let uptime = self.0.started_at.elapsed();
        let since = *self.0.behind_since.lock().unwrap_or_else(PoisonError::into_inner);
        let behind = since
            .map(|since| since.elapsed())
            .unwrap_or_default()
            .max(self.0.raft.isolated_for());
        let behind_ms = u64::try_from(behind.as_millis()).unwrap_or(u64::MAX);
        if behind < uptime {
            return behind_ms;
        }
        behind_ms.max(system_now().ms_since(self.0.machine.state().newest_time()))
    }

    /// Returns a warning if quorum is lost and a reboot has stopped this host's tasks.
    pub(super) fn reboot_warning(&self) -> Option<String> {
        let raft = Some(&self.0.raft).filter(|raft| raft.is_quorum_lost())?;
        outage::reboot_notice(raft, &self.0.machine.state()).map(str::to_owned)
    }

    /// Returns the leader, or `None` if this manager is the leader. Waits up to `LEADER_WAIT` for an
    /// election.
    async fn remote_leader(&self) -> Result<Option<RaftMember>, Status> {
        if self.0.raft.is_quorum_lost() {
            let message = outage::quorum_lost_message(&self.0.raft, &self.0.machine.state());
            return Err(error::quorum_lost(message));
        }
        let mut leadership = self.0.raft.leadership();
        let leader_known = leadership.wait_for(|current| current.is_leader() || current.leader.is_some());
        match tokio::time::timeout(LEADER_WAIT, leader_known).await {
            Ok(Ok(current)) if current.is_leader() => Ok(None),
            Ok(Ok(current)) => Ok(current
                .leader
                .clone()
                .filter(|leader| leader.raft_id != self.0.raft.id())),
            Ok(Err(_)) => Err(Status::unavailable("this manager is shutting down")),
            Err(_) => Err(Status::unavailable(format!(
                "the cluster has no leader: {}",
                outage::missing_managers(&self.0.raft)
            ))),
        }
    }

    /// Adds the addresses of all managers to a response. The leader also marks the response if scheduling is
    /// paused.
    fn add_metadata(&self, response: &mut http::Response<Body>) {
        if self.0.raft.leadership().borrow().is_leader() && self.0.machine.state().is_paused() {
            response
                .headers_mut()
                .insert(wire::PAUSED_METADATA, http::HeaderValue::from_static("true"));
        }
        let addresses = self.0.raft.voter_addresses();
        match http::HeaderValue::from_str(&addresses.join(",")) {
            Ok(value) => drop(response.headers_mut().insert(MANAGERS_METADATA, value)),
            Err(error) => {
                tracing::warn!(%error, ?addresses, "failed to encode the manager addresses as a header")
            }
        }
    }

    /// Replaces the ids in the message of an error response with names.
    fn replace_ids_with_names(&self, mut response: http::Response<Body>) -> http::Response<Body> {
        if let Some(status) = Status::from_header_map(response.headers()) {
            let message = with_names(&self.0.machine.state(), status.message());
            // If the new message cannot be encoded, the original one stays.
            Status::new(status.code(), message)
                .add_header(response.headers_mut())
                .ok();
        }
        response
    }

    /// Returns a dedicated channel to the leader or the shared one, according to `rule`. The shared channel
    /// is replaced when the leader or the key of this manager has changed.
    async fn channel(&self, leader: &RaftMember, rule: ForwardRule) -> Result<Channel, Status> {
        if rule == ForwardRule::LeaderDedicated {
            return self.connect(leader).await;
        }
        let cached = self
            .0
            .shared_channel
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        let own_key = self.0.dial.own_key();
        if let Some(cached) = cached
            && cached.own_key == own_key
            && cached.leader == *leader
        {
            return Ok(cached.channel);
        }
        let channel = self.connect(leader).await?;
        let mut cached = self
            .0
            .shared_channel
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        *cached = Some(SharedChannel {
            leader: leader.clone(),
            own_key,
            channel: channel.clone(),
        });
        Ok(channel)
    }

    async fn connect(&self, leader: &RaftMember) -> Result<Channel, Status> {
        let result = self.0.dial.channel(leader).await;
        result.map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Forwards a request to the leader, with the caller's identity in a header.
    async fn forward(
        &self,
        leader: &RaftMember,
        rule: ForwardRule,
        mut request: http::Request<Body>,
    ) -> Result<http::Response<Body>, Status> {
        let caller = request.extensions().get::<Arc<Caller>>().cloned();
        let caller = caller
            .ok_or_else(|| Status::internal("the request did not pass through the authorization layer"))?;
        if caller.forwarded_by.is_some() {
            return Err(Status::unavailable(format!(
                "the leader has changed to {leader}: try again"
            )));
        }
        let forwarded = caller.to_forwarded();
        let value = http::HeaderValue::from_bytes(forwarded.as_encoded_bytes())
            .map_err(|_| Status::internal("failed to encode the caller as a header"))?;
        request.headers_mut().insert(FORWARDED_FOR, value);
        // The leader trusts this header, so the client's own value must not pass through.
        match caller.unix_user.as_ref().and_then(|user| user.parse().ok()) {
            Some(user) => request.headers_mut().insert(FORWARDED_USER, user),
            None => request.headers_mut().remove(FORWARDED_USER),
        };
        *request.version_mut() = http::Version::HTTP_2;
        let mut leadership = self.0.raft.leadership();
        let leader_changed =
            leadership.wait_for(|current| current.leader.as_ref().is_some_and(|elected| elected != leader));
        let exchange = async {
            let mut channel = self.channel(leader, rule).await?;
            let ready = channel.ready().await;
            let channel = ready.map_err(|error| leader_unreachable(leader, &error))?;
            channel
                .call(request)
                .await
                .map_err(|error| error::with_unknown_outcome(leader_unreachable(leader, &error)))
        };
        // A leader that lost power never responds, and its connection takes long to time out. Stop waiting
        // once another leader is elected.
        tokio::select! {
            response = exchange => response,
            _ = leader_changed => Err(error::with_unknown_outcome(Status::unavailable(format!(
                "the leader changed before {leader} responded: try again"
            )))),
        }
    }
}

fn leader_unreachable(leader: &RaftMember, error: &tonic::transport::Error) -> Status {
    let cause = std::error::Error::source(error).map_or_else(|| error.to_string(), ToString::to_string);
    Status::unavailable(format!("cannot reach the leader {leader}: {cause}"))
}

/// Keeps `behind_since` up to date until the forwarder is dropped or Raft stops.
async fn track_lag(
    shared: std::sync::Weak<ForwarderState>,
    mut leadership: tokio::sync::watch::Receiver<Leadership>,
) {
    let Some(mut disk_full) = shared.upgrade().map(|shared| shared.raft.disk()) else {
        return;
    };
    loop {
        let is_current =
            leadership.borrow_and_update().leader.is_some() && disk_full.borrow_and_update().is_none();
        match shared.upgrade() {
            Some(shared) => shared.set_current(is_current),
            None => return,
        }
        let changed = tokio::select! {
            changed = leadership.changed() => changed,
            changed = disk_full.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

impl ForwarderState {
    /// Clears `behind_since` if this manager is up to date. Otherwise sets it to now, unless it is already
    /// set.
    fn set_current(&self, is_current: bool) {
        let mut since = self.behind_since.lock().unwrap_or_else(PoisonError::into_inner);
        *since = if is_current {
            None
        } else {
            since.or_else(|| Some(Instant::now()))
        };
    }
}

impl<S> Layer<S> for Forwarder {
    type Service = ForwardService<S>;

    fn layer(&self, inner: S) -> ForwardService<S> {
        ForwardService {
            inner,
            forwarder: self.clone(),
        }
    }
}

/// A service that forwards leader-only requests to the leader.
#[derive(Clone)]
pub(crate) struct ForwardService<S> {
    inner: S,
    forwarder: Forwarder,
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<http::Response<Body>, !>> + Send>>;

impl<S> Service<http::Request<Body>> for ForwardService<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = !> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = !;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> ResponseFuture {
        // Use the instance that `poll_ready` was called on, and leave the clone in its place.
        let clone = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, clone);
        let rule = rule(request.uri().path());
        let forwarder = self.forwarder.clone();
        if rule == ForwardRule::Local {
            return Box::pin(
                inner
                    .call(request)
                    .map_ok(move |response| forwarder.replace_ids_with_names(response)),
            );
        }
        // `method` becomes a metric label. The authorization layer has checked the path, so it is bounded.
        let method = request
            .uri()
            .path()
            .rsplit('/')
            .next()
            .unwrap_or_default()
            .to_owned();
        // Anyone can request a certificate, and an error that quotes the request must not reveal names.
        let may_see_names = method != "IssueCertificate";
        let started = Instant::now();
        Box::pin(async move {
            let mut response = match route(&forwarder, rule, request).await {
                Ok((request, None)) => inner.call(request).await?,
                Ok((request, Some(leader))) => forwarder
                    .forward(&leader, rule, request)
                    .await
                    .unwrap_or_else(Status::into_http),
                Err(status) => status.into_http(),
            };
            forwarder.add_metadata(&mut response);
            metrics::histogram!(REQUEST_DURATION, "method" => method).record(started.elapsed());
            if may_see_names {
                response = forwarder.replace_ids_with_names(response);
            }
            Ok(response)
        })
    }
}

/// Returns the request with the leader to forward it to, or with `None` if this manager handles it.
async fn route(
    forwarder: &Forwarder,
    rule: ForwardRule,
    request: http::Request<Body>,
) -> Result<(http::Request<Body>, Option<RaftMember>), Status> {
    let request = match rule {
        ForwardRule::LeaderUnlessStaleField1 | ForwardRule::LeaderUnlessStaleField2 => {
            let (head, body) = request.into_parts();
            let frame = axum::body::to_bytes(axum::body::Body::new(body), READ_BYTES_MAX).await;
            let frame = frame.map_err(|_| {
                Status::invalid_argument(format!(
                    "the read request exceeds the limit of {READ_BYTES_MAX} bytes"
                ))
            })?;
            let stale = allows_stale(rule, &frame);
            let request = http::Request::from_parts(head, Body::new(axum::body::Body::from(frame)));
            if stale {
                return Ok((request, None));
            }
            request
        }
        ForwardRule::Leader | ForwardRule::LeaderDedicated | ForwardRule::Local => request,
    };
    Ok((request, forwarder.remote_leader().await?))
}

#[cfg(test)]
mod tests {
    use shoal_identity::ACCESS_RULES;
    use shoal_proto::wire;

    use super::{ForwardRule, allows_stale, rule};

    /// Encodes a gRPC frame: the compression flag, the length, and the message.
    fn frame(message: &impl prost::Message) -> Vec<u8> {
        let bytes = message.encode_to_vec();
        let mut frame = vec![0];
        frame.extend_from_slice(&u32::try_from(bytes.len()).unwrap().to_be_bytes());
        frame.extend_from_slice(&bytes);
        frame
    }

    /// Streaming methods that need a dedicated connection, so that a slow reader cannot block other requests.
    const DEDICATED: [&str; 7] = [
        "BackupCluster",
        "BackupVolume",
        "Exec",
        "OpenTaskStream",
        "ReadServiceLogs",
        "RestoreVolume",
        "SendImage",
    ];

    #[test]
    fn writes_are_forwarded_but_agent_and_raft_methods_are_not() {
        for row in ACCESS_RULES {
            let (service, name) = row.method.rsplit_once('/').unwrap();
            let rule = rule(row.method);
            let reads = name.starts_with("Get") || name.starts_with("List") || name == "Watch";
            match service {
                "/shoal.v1.Control" if DEDICATED.contains(&name) => {
                    assert_eq!(rule, ForwardRule::LeaderDedicated, "{name}")
                }
                "/shoal.v1.Control" | "/shoal.v1.Ca" if !reads => {
                    assert_eq!(rule, ForwardRule::Leader, "{}", row.method)
                }
                "/shoal.v1.Control" | "/shoal.v1.Ca" => {}
                _ => assert_eq!(rule, ForwardRule::Local, "{}", row.method),
            }
        }
    }

    #[test]
    fn detects_the_stale_field_of_each_request_type() {
        let get = |stale| {
            frame(&wire::GetRequest {
                r#ref: "web".to_owned(),
                stale,
            })
        };
        assert!(
            allows_stale(ForwardRule::LeaderUnlessStaleField2, &get(true))
                && !allows_stale(ForwardRule::LeaderUnlessStaleField2, &get(false))
        );
        let status = frame(&wire::GetClusterStatusRequest {
            stale: true,
            brief: false,
            without_spare: false,
        });
        assert!(allows_stale(ForwardRule::LeaderUnlessStaleField1, &status));
        let tasks = frame(&wire::ListTasksRequest {
            filters: vec!["node=x".to_owned()],
            stale: true,
        });
        assert!(allows_stale(ForwardRule::LeaderUnlessStaleField2, &tasks));
        assert!(
            !allows_stale(ForwardRule::LeaderUnlessStaleField2, &[])
                && !allows_stale(ForwardRule::LeaderUnlessStaleField1, &[0, 0])
        );
    }
}
