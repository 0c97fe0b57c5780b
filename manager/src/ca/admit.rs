//! Admission of certificate requests. Decides from the state whether to issue a certificate, and returns the
//! identity to sign with the changes to commit.
//!
//! The caller must commit the changes before it signs, so that the state records the key of every node
//! certificate that exists.
//!
//! A node is one host. It can run an agent, a manager or both, and each daemon has its own key and
//! certificate. The agent's role is `Worker`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use shoal_core::allocator::subnet;
use shoal_core::ids::IdSource;
use shoal_core::state::predicates::has_encrypted_peer;
use shoal_core::state::{State, Transaction};
use shoal_identity::{Identity, JoinToken, MembershipState, Role, Subject};
use shoal_proto::digest::Digest;
use shoal_proto::id::NodeId;
use shoal_proto::level::{FIFTH, VERSION};
use shoal_proto::object::Meta;
use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::node::{Node, NodeDescription, NodeKeys, NodePlan, NodeRole, NodeState, NodeStatus};
use shoal_proto::time::Timestamp;

use super::authority::Authority;
use super::operator;
use super::token::{TokenError, TokenGrant, mark_used, validate_token};

/// Clock skew above which the requester gets a warning.
const SKEW_WARN_MS: u64 = 5_000;
/// A requester is rejected if its clock is further behind than this. Certificates are backdated by only one
/// hour, so it could not use its certificate.
const SKEW_REJECT_MS: u64 = 55 * 60 * 1_000;
/// Maximum length of a hostname, in bytes.
const HOSTNAME_MAX: usize = 253;
/// Maximum number of labels in a join request. `LABEL_LEN_MAX` limits each key and value, in bytes.
const LABELS_MAX: usize = 64;
const LABEL_LEN_MAX: usize = 256;
/// Maximum number of duplicate-node warnings in a response.
const WARNINGS_MAX: usize = 8;
/// The operator's options when the cluster is near or at the node limit.
pub const NODE_LIMIT_REMEDY: &str = "remove unused nodes with `shoal node rm`, or raise SHOAL_MAX_NODES in \
                                     /etc/shoal/manager.env and restart shoal-manager, on every manager";

/// A request for a first certificate, with the requester's credentials and host details.
#[derive(Debug, Clone)]
pub struct AdmissionRequest {
    /// The join token. `None` if a manager requests the certificate for the agent on its own host.
    pub token: Option<JoinToken>,
    /// SHA-256 of the public key to certify.
    pub key: Digest,
    /// The identity that the connection authenticated as, if the state records its key.
    pub caller: Option<Identity>,
    /// The source address of the request.
    pub address: Option<IpAddr>,
    /// The address at which other nodes reach a joining agent, if it advertises one.
    pub advertised: Option<IpAddr>,
    /// The requester's hostname.
    pub hostname: String,
    /// SHA-256 of the host's machine id.
    pub machine: Option<Digest>,
    /// Labels for a new node.
    pub labels: BTreeMap<String, String>,
    /// The requester's system time.
    pub clock: Timestamp,
    /// The newest feature level that the requester supports.
    pub level: u32,
    /// Set by an agent that wants to keep its node id after a cluster restore.
    pub reconnection: Option<Reconnection>,
    /// This manager's limit on the number of nodes.
    pub max_nodes: usize,
}

/// An existing agent's claim to its node in a restored cluster.
#[derive(Debug, Clone, Copy)]
pub struct Reconnection {
    /// The agent's node.
    pub node: NodeId,
    /// Whether the host also has a manager's certificate.
    pub has_manager: bool,
}

/// An approved certificate request. It takes effect once `transaction` is committed.
#[derive(Debug)]
pub struct Admission {
    /// The identity to put in the certificate.
    pub identity: Identity,
    /// The changes to commit before signing. May be empty.
    pub transaction: Transaction,
    /// Warnings for the operator who runs the join.
    pub warnings: Vec<String>,
}

/// The reason why a certificate request is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionError {
    /// The state has no cluster object yet.
    #[error("this manager has no cluster state yet")]
    NoCluster,
    /// The request needs a join token and has none.
    #[error("a join token is required: print one with `shoal cluster join-token worker` on a manager")]
    TokenRequired,
    /// The join token is invalid.
    #[error(transparent)]
    Token(#[from] TokenError),
    /// The one-use token of a named operator is no longer valid.
    #[error(
        "the token of operator {name} {problem}: ask an admin for a new one (`shoal operator token {name}`)"
    )]
    OperatorToken {
        name: String,
        /// What happened to the token.
        problem: &'static str,
    },
    /// A named operator tried to renew its certificate for another key.
    #[error("a named operator cannot change its key by a renewal: ask an admin for a new token")]
    OperatorKey,
    /// The token is for an operator, but for none on record.
    #[error(
        "the token belongs to no operator of this cluster: ask an admin for a new one (`shoal operator add` or `shoal operator token`)"
    )]
    UnknownOperator,
    /// The token is bound to a different node.
    #[error("the join token is for node {0} only")]
    OtherNode(NodeId),
    /// The node has been removed.
    #[error("node {0} is not a member any more: join again with --reset")]
    NodeRemoved(NodeId),
    /// The caller's key was replaced or revoked while the request was in flight.
    #[error("the key used for this renewal is no longer the key of node {0}")]
    StaleKey(NodeId),
    /// The requester's clock is too far behind the leader's.
    #[error(
        "this host's clock is {behind_s} s behind that of the leading manager: set the one that is wrong, then try again"
    )]
    ClockBehind {
        /// The difference, in seconds.
        behind_s: u64,
    },
    /// The joining manager is too old to read the log.
    #[error(
        "the cluster is at level {level}, which this manager does not support: upgrade Shoal on this host first"
    )]
    ManagerTooOld {
        /// The cluster's level.
        level: u32,
    },
    /// The joining agent would send clear text to nodes that drop it.
    #[error(
        "the cluster encrypts the traffic between its nodes, which this agent does not support: install Shoal {VERSION} on \
         this host, then join again"
    )]
    AgentTooOld,
    /// The reconnecting node was removed, or has a different recorded key.
    #[error(
        "node {0} was removed, or is registered with a different key: run `shoal-agent leave --force`, \
         which removes its containers, and join again"
    )]
    NotReconnectable(NodeId),
    /// The host still has a manager of the lost cluster, which would redirect the agent back to that cluster.
    #[error(
        "this host's manager still holds the state of the lost cluster: delete it with `shoal-manager leave --force`, then \
         reconnect"
    )]
    FormerManager,
    /// The host has the same machine id as a live node.
    #[error(
        "this host has the machine id of node {0}, so it is a clone. Give it its own with `rm -f /etc/machine-id \
         /var/lib/dbus/machine-id && systemd-machine-id-setup && systemctl try-restart shoal-agent shoal-manager`, then join again"
    )]
    ClonedHost(String),
    /// The host's address is inside a subnet that the nodes route to the cluster's own networks.
    #[error("this host cannot join, because its address {address} is inside {conflict}")]
    AddressInCluster {
        /// The host's address.
        address: Ipv4Addr,
        /// The subnet and its owner, with the remedy.
        conflict: String,
    },
    /// The cluster has its maximum number of nodes.
    #[error("too many nodes in the cluster: the limit is {0}, including down nodes; {NODE_LIMIT_REMEDY}")]
    ClusterFull(usize),
    /// A size or count limit is exceeded.
    #[error("too many {what}: the limit is {max}")]
    LimitExceeded {
        /// The quantity that is limited.
        what: &'static str,
        max: usize,
    },
}

/// Validates a request for a first certificate, and plans the changes that record the requester. `now` is
/// the wall-clock time.
///
/// Returns the reason for rejecting the request.
pub fn admit(
    state: &State,
    authority: &Authority,
    request: &AdmissionRequest,
    ids: &mut IdSource,
    now: Timestamp,
) -> Result<Admission, AdmissionError> {
    let cluster = state.cluster().ok_or(AdmissionError::NoCluster)?;
    check_sizes(request)?;
    let mut warnings = check_clock(request.clock, now)?;
    // A named operator's token needs none of the checks below.
    if let Some(named_operator) = request
        .token
        .as_ref()
        .and_then(|token| operator::find_by_token(state, token))
    {
        let admission = operator::admit_named(cluster, named_operator, request, now)?;
        return Ok(Admission {
            warnings,
            ..admission
        });
    }
    let grant = authenticate(authority, cluster, request, now)?;
    if grant.role == Role::Manager && request.level < cluster.level {
        return Err(AdmissionError::ManagerTooOld { level: cluster.level });
    }
    let mut transaction = Transaction::new();
    consume_token(&mut transaction, cluster, &grant, request.key, now);
    // An id's time is compared with those of rotations and restores, which are cluster time.
    let cluster_time = now.max(state.newest_time());
    let subject = match grant.role {
        Role::Operator => return Err(AdmissionError::UnknownOperator),
        Role::Worker | Role::Manager => {
            check_address(state, request)?;
            let node = resolve_node(state, request, &grant, ids, cluster_time)?;
            check_encryption(state, &node, request)?;
            warnings.extend(duplicate_warnings(state, &node, request));
            let id = node.id;
            // Write the node only if it is new (version 0), is reconnecting, or has a new key.
            if node.meta.version == 0
                || request.reconnection.is_some()
                || recorded_key(&node.plan.keys, grant.role) != Some(request.key)
            {
                let held = HeldCredentials {
                    key: request.key,
                    roots: Some(super::rotation::roots_digest(cluster)),
                    presented_key: None,
                };
                let mut node = with_key(node, grant.role, held);
                if grant.role == Role::Manager {
                    node.plan.keys.manager_next = None;
                    node.plan.desired_role = NodeRole::Manager;
                }
                transaction.put(node);
            }
            Subject::new(grant.role, &id.text()).expect("a node id is a valid subject id")
        }
    };
    Ok(Admission {
        identity: Identity {
            cluster: cluster.id,
            subject,
        },
        transaction,
        warnings,
    })
}

/// The key and the trust roots that a daemon has on disk.
#[derive(Debug, Clone, Copy)]
pub struct HeldCredentials {
    /// SHA-256 of the public key to certify.
    pub key: Digest,
    /// SHA-256 of the root certificates that the daemon trusts. `None` if its build does not report them.
    pub roots: Option<Digest>,
    /// SHA-256 of the public key that the daemon authenticated with.
    pub presented_key: Option<Digest>,
}

/// Validates a certificate renewal by `caller`, and plans the changes that record its key and roots.
///
/// Fails if the node was removed, its key has been replaced, or its clock is too far behind.
pub fn renew(
    state: &State,
    caller: &Identity,
    held: HeldCredentials,
    clock: Timestamp,
    now: Timestamp,
) -> Result<Admission, AdmissionError> {
    let warnings = check_clock(clock, now)?;
    let mut transaction = Transaction::new();
    if let Some(id) = caller.node() {
        let node = state.node(id).ok_or(AdmissionError::NodeRemoved(id))?;
        if held
            .presented_key
            .is_none_or(|key| super::membership_state(state, caller, &key) != MembershipState::Current)
        {
            return Err(AdmissionError::StaleKey(id));
        }
        let next = match caller.role() {
            Role::Manager => with_manager_key(Node::clone(node), held),
            role => with_key(Node::clone(node), role, held),
        };
        if next.plan.keys != node.plan.keys {
            transaction.put(next);
        }
    }
    Ok(Admission {
        identity: Identity {
            subject: operator::renewed_subject(state, caller.subject, held.key)?,
            ..*caller
        },
        transaction,
        warnings,
    })
}

/// Returns the access that the request is granted. A manager needs no token to request a worker certificate
/// for the agent of its own node.
fn authenticate(
    authority: &Authority,
    cluster: &Cluster,
    request: &AdmissionRequest,
    now: Timestamp,
) -> Result<TokenGrant, AdmissionError> {
    if let Some(token) = &request.token {
        if token.role() == Role::Operator {
            return Err(AdmissionError::UnknownOperator);
        }
        return Ok(validate_token(authority, cluster, token, request.key, now)?);
    }
    match request.caller.map(|caller| caller.subject) {
        Some(Subject::Manager(node)) => Ok(TokenGrant {
            role: Role::Worker,
            node: Some(node),
            one_use: None,
        }),
        _ => Err(AdmissionError::TokenRequired),
    }
}

/// Finds or creates the requester's node. The first of these that applies is used:
///
/// 1. The node of the other daemon on the same host, or the node that the token is bound to. The two must
///    agree.
/// 2. The node that a reconnecting agent claims.
/// 3. The node that already has this key, which means that the response to an earlier request was lost.
/// 4. A new node.
fn resolve_node(
    state: &State,
    request: &AdmissionRequest,
    grant: &TokenGrant,
    ids: &mut IdSource,
    now: Timestamp,
) -> Result<Node, AdmissionError> {
    let caller_node_id = request.caller.and_then(|caller| caller.node());
    if let Some(token_node) = grant.node
        && let Some(caller_node) = caller_node_id
        && token_node != caller_node
    {
        return Err(AdmissionError::OtherNode(token_node));
    }
    if let Some(id) = caller_node_id.or(grant.node) {
        return state
            .node(id)
            .map(|node| Node::clone(node))
            .ok_or(AdmissionError::NodeRemoved(id));
    }
    let mut claimed_id = None;
    if let Some(reconnection) = request.reconnection.filter(|_| grant.role == Role::Worker) {
        match reconnecting_node(state, reconnection, request.key)? {
            Some(node) => return Ok(node),
            None => claimed_id = Some(reconnection.node),
        }
    }
    let same_key = |node: &&Arc<Node>| recorded_key(&node.plan.keys, grant.role) == Some(request.key);
    if let Some(node) = state.nodes().find(same_key) {
        return Ok(Node::clone(node));
    }
    if claimed_id.is_none()
        && let Some(original) =
            nodes_on_same_machine(state, request).find(|node| is_live_elsewhere(node, request))
    {
        return Err(AdmissionError::ClonedHost(original.name().into_owned()));
    }
    if state.node_count() >= request.max_nodes {
        return Err(AdmissionError::ClusterFull(request.max_nodes));
    }
    Ok(new_node(
        claimed_id.unwrap_or_else(|| ids.node(now)),
        request,
        now,
    ))
}

/// Returns the nodes that have the requester's machine id.
fn nodes_on_same_machine<'a>(
    state: &'a State,
    request: &AdmissionRequest,
) -> impl Iterator<Item = &'a Arc<Node>> {
    request
        .machine
        .into_iter()
        .flat_map(|machine| state.nodes_with_machine(machine))
}

/// Returns whether `node` is live at another address than the requester's. At the same address, it is the same
/// host, which may join again under a new id.
fn is_live_elsewhere(node: &Node, request: &AdmissionRequest) -> bool {
    let is_live = node.status.state == NodeState::Ready
        || (node.status.state == NodeState::Unknown && node.plan.manager.is_some());
    is_live && request.address != node.status.addr
}

/// Returns the node of a reconnecting agent, or `None` if the node joined after the backup and must be
/// created. A join token alone can never take over an existing node: the agent must also have the recorded
/// key.
fn reconnecting_node(
    state: &State,
    claim: Reconnection,
    key: Digest,
) -> Result<Option<Node>, AdmissionError> {
    let cluster = state.cluster().ok_or(AdmissionError::NoCluster)?;
    let stored = state.node(claim.node);
    let is_allowed = match stored {
        Some(node) => node.plan.keys.agent == Some(key),
        None => {
            let joined_after_backup = cluster
                .restore
                .is_some_and(|restore| claim.node.created_at() >= restore.backup_at);
            joined_after_backup
                && !cluster
                    .removed_nodes
                    .iter()
                    .any(|(removed, _)| *removed == claim.node)
        }
    };
    if !is_allowed {
        return Err(AdmissionError::NotReconnectable(claim.node));
    }
    if claim.has_manager && stored.is_none_or(|node| node.plan.keys.manager.is_none()) {
        return Err(AdmissionError::FormerManager);
    }
    Ok(stored.map(|node| Node::clone(node)))
}

fn new_node(id: NodeId, request: &AdmissionRequest, now: Timestamp) -> Node {
    let description = NodeDescription {
        hostname: request.hostname.clone(),
        machine: request.machine.unwrap_or_default(),
        ..NodeDescription::default()
    };
    Node {
        id,
        meta: Meta::default(),
        plan: NodePlan {
            labels: request.labels.clone(),
            ..NodePlan::default()
        },
        status: NodeStatus {
            since: now,
            addr: request.advertised.or(request.address),
            description: Some(description),
            ..NodeStatus::default()
        },
    }
}

const fn recorded_key(keys: &NodeKeys, role: Role) -> Option<Digest> {
    match role {
        Role::Manager => keys.manager,
        _ => keys.agent,
    }
}

/// Records `held` as the key and the roots of the node's daemon for `role`.
fn with_key(mut node: Node, role: Role, held: HeldCredentials) -> Node {
    let keys = &mut node.plan.keys;
    let (key, roots) = match role {
        Role::Manager => (&mut keys.manager, &mut keys.manager_roots),
        _ => (&mut keys.agent, &mut keys.agent_roots),
    };
    *key = Some(held.key);
    *roots = held.roots.or(*roots);
    node
}

/// Records a manager's key in two steps. A new key is stored as `manager_next`, and replaces the current key
/// only once the manager authenticates with it. Otherwise a lost response would leave the manager with a
/// superseded key, and it would wipe its log.
fn with_manager_key(mut node: Node, held: HeldCredentials) -> Node {
    let keys = &mut node.plan.keys;
    // The manager authenticated with its next key, which therefore becomes the current one.
    if keys.manager_next.is_some() && keys.manager_next == held.presented_key {
        keys.manager = keys.manager_next.take();
    }
    // The manager authenticated with its current key and requests a certificate for another.
    if keys
        .manager
        .is_some_and(|key| Some(key) == held.presented_key && key != held.key)
    {
        keys.manager_next = Some(held.key);
    }
    keys.manager_roots = held.roots.or(keys.manager_roots);
    node
}

/// Adds the change that marks a one-use token as used. Does nothing for other grants or for a retry.
fn consume_token(
    transaction: &mut Transaction,
    cluster: &Arc<Cluster>,
    grant: &TokenGrant,
    key: Digest,
    now: Timestamp,
) {
    if let Some(secret) = &grant.one_use {
        let mut next = Cluster::clone(cluster);
        mark_used(&mut next, secret, key, now);
        if next.one_use_tokens != cluster.one_use_tokens {
            transaction.put(next);
        }
    }
}

/// Rejects a host that the other nodes could not reach once they route the cluster's subnets. A node that reconnects
/// after a restore is a member already.
fn check_address(state: &State, request: &AdmissionRequest) -> Result<(), AdmissionError> {
    let addresses = [request.advertised, request.address].into_iter().flatten();
    for address in addresses.filter(|_| request.reconnection.is_none()) {
        if let IpAddr::V4(address) = address.to_canonical()
            && let Some(conflict) = subnet::covering(state, address)
        {
            return Err(AdmissionError::AddressInCluster { address, conflict });
        }
    }
    Ok(())
}

/// Rejects an older agent that would have to encrypt its traffic. A node that reconnects is a member already, and its
/// health names the remedy.
fn check_encryption(state: &State, node: &Node, request: &AdmissionRequest) -> Result<(), AdmissionError> {
    if request.level < FIFTH && request.reconnection.is_none() && has_encrypted_peer(state, node) {
        return Err(AdmissionError::AgentTooOld);
    }
    Ok(())
}

fn check_sizes(request: &AdmissionRequest) -> Result<(), AdmissionError> {
    let labels = &request.labels;
    check_limit("bytes in the hostname", request.hostname.len(), HOSTNAME_MAX)?;
    check_limit("node labels in the join request", labels.len(), LABELS_MAX)?;
    let mut texts = labels.keys().chain(labels.values());
    texts.try_for_each(|text| check_limit("bytes in a label key or value", text.len(), LABEL_LEN_MAX))
}

const fn check_limit(what: &'static str, count: usize, max: usize) -> Result<(), AdmissionError> {
    if count > max {
        return Err(AdmissionError::LimitExceeded { what, max });
    }
    Ok(())
}

/// Compares the requester's clock with the leader's. Returns a warning if they differ, and fails if the
/// requester's is too far behind.
fn check_clock(remote: Timestamp, now: Timestamp) -> Result<Vec<String>, AdmissionError> {
    let behind_ms = now.ms_since(remote);
    let ahead_ms = remote.ms_since(now);
    if behind_ms > SKEW_REJECT_MS {
        return Err(AdmissionError::ClockBehind {
            behind_s: behind_ms / 1_000,
        });
    }
    let (ms, direction) = if behind_ms > ahead_ms {
        (behind_ms, "behind")
    } else {
        (ahead_ms, "ahead of")
    };
    if ms <= SKEW_WARN_MS {
        return Ok(Vec::new());
    }
    let seconds = ms / 1_000;
    Ok(vec![format!(
        "this host's clock is {seconds} s {direction} that of the leading manager, which affects log timestamps and \
         certificate validity"
    )])
}

/// Returns warnings about other nodes with the same hostname or machine id.
fn duplicate_warnings(state: &State, node: &Node, request: &AdmissionRequest) -> Vec<String> {
    let is_other = |other: &&Arc<Node>| other.id != node.id;
    let namesakes = state
        .nodes_with_hostname(&request.hostname)
        .filter(is_other)
        .map(|other| {
            format!(
                "node {} has the hostname {} too: `node.hostname` constraints will match both",
                other.id, request.hostname
            )
        });
    let clones = nodes_on_same_machine(state, request).filter(is_other).map(|other| {
        format!(
            "node {} has the same machine-id; if it is a former membership of this host, remove it with `shoal node rm {0}`",
            other.id
        )
    });
    namesakes.chain(clones).take(WARNINGS_MAX).collect()
}
