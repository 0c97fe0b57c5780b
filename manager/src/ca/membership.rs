//! Looks up whether a certificate's holder is still a cluster member. The authorization layer checks this on
//! every request.
//!
//! The state records the key of each daemon and named operator. A holder is `Current` if its key is the
//! recorded one, `Superseded` if it is not, `Removed` if it was removed or revoked, and `Unknown` if the
//! state does not contain its node.

use std::sync::Arc;

use shoal_core::ops::access::docker_socket_role;
use shoal_core::state::State;
use shoal_identity::{Identity, MembershipLookup, MembershipState, SignedAt, Subject};
use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, OperatorId};
use shoal_proto::object::Meta;
use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::operator::{Operator, Rights};
use shoal_proto::spec::docker_api::HOST_SOCKET_ID;
use shoal_proto::time::Timestamp;

use crate::names::{node_name, task_name, with_names};
use crate::old_data::unnamed_operator_state;

const READ_LOGS: &str = "/shoal.v1.Control/ReadServiceLogs";

/// Returns the membership state of `identity`, which authenticated with the key that has the digest `key`.
pub fn membership_state(state: &State, identity: &Identity, key: &Digest) -> MembershipState {
    let Some(cluster) = state.cluster() else {
        return MembershipState::Unknown;
    };
    if cluster.id != identity.cluster {
        return MembershipState::Removed;
    }
    let id = match identity.subject {
        Subject::Worker(id) | Subject::Manager(id) => id,
        Subject::Operator(id) => {
            return named_operator_state(state, cluster, id, key)
                .unwrap_or_else(|| unnamed_operator_state(state, cluster, id, key));
        }
        Subject::NamedOperator(id) => {
            return named_operator_state(state, cluster, id, key).unwrap_or(MembershipState::Superseded);
        }
    };
    let Some(node) = state.node(id) else {
        let removed = cluster
            .removed_nodes
            .iter()
            .any(|(removed_id, _)| *removed_id == id);
        return if removed {
            MembershipState::Removed
        } else {
            MembershipState::Unknown
        };
    };
    let keys = &node.plan.keys;
    // During a key change, both of a manager's keys are valid.
    let recorded = match identity.subject {
        Subject::Manager(_) => [keys.manager, keys.manager_next],
        _ => [keys.agent, None],
    };
    if recorded.contains(&Some(*key)) {
        MembershipState::Current
    } else {
        MembershipState::Superseded
    }
}

/// Returns the state of a named operator, or `None` if the state has no named operator with this id. The
/// authorization layer checks its expiry.
fn named_operator_state(
    state: &State,
    cluster: &Cluster,
    id: OperatorId,
    key: &Digest,
) -> Option<MembershipState> {
    let operator = state.operator(id).filter(|operator| operator.name.is_some())?;
    Some(
        if operator.revoked_at.is_some() || operator.is_revoked_by_rotation(cluster) {
            MembershipState::Removed
        } else if operator.key != Some(*key) {
            MembershipState::Superseded
        } else if cluster.awaits_confirmation(id) {
            MembershipState::Unconfirmed
        } else {
            MembershipState::Current
        },
    )
}

/// Like `membership_state`, for a state that may lag behind the leader's. An unrecorded key is `Unknown`
/// rather than `Superseded` if its certificate is newer than the state. Otherwise a follower would reject a
/// leader that has a new key, and would never receive the entry that records the key.
pub fn local_membership_state(
    state: &State,
    identity: &Identity,
    key: &Digest,
    signed_at: SignedAt,
) -> MembershipState {
    match membership_state(state, identity, key) {
        MembershipState::Superseded if log_position(state) < signed_at => MembershipState::Unknown,
        other => other,
    }
}

/// Returns the log position of a state: the cluster's incarnation and the applied index.
pub fn log_position(state: &State) -> SignedAt {
    SignedAt {
        incarnation: state.cluster().map_or(0, |cluster| cluster.incarnation),
        index: state.index(),
    }
}

/// A membership lookup that applies [`local_membership_state`] to the current state, which the closure
/// returns.
pub struct StateMembership<F>(pub F);

impl<F: Fn() -> Arc<State> + Send + Sync + 'static> MembershipLookup for StateMembership<F> {
    fn membership_status(&self, identity: &Identity, key: &Digest, signed_at: SignedAt) -> MembershipState {
        local_membership_state(&(self.0)(), identity, key, signed_at)
    }

    fn operator(&self, id: OperatorId) -> Option<Arc<Operator>> {
        (self.0)().operator(id).cloned()
    }

    fn with_names(&self, text: &str) -> String {
        with_names(&(self.0)(), text)
    }

    fn docker_socket(&self, node: NodeId, socket: &str, method: &str) -> Option<Arc<Operator>> {
        socket_operator(&(self.0)(), node, socket, method)
    }
}

/// Returns the operator that an agent's Docker API socket acts as, or `None` if the socket has no rights. The record
/// is never stored. Its name identifies the socket in history and in the audit log.
fn socket_operator(state: &State, node: NodeId, socket: &str, method: &str) -> Option<Arc<Operator>> {
    let task = match socket {
        HOST_SOCKET_ID => None,
        id => Some(state.task(id.parse().ok()?)?),
    };
    let role = docker_socket_role(state, node, task.map(|task| task.id), method == READ_LOGS)?;
    let name = match task {
        Some(task) => format!("task {} ({})", task_name(state, task), task.id),
        None => format!("docker:{}", node_name(state, node)),
    };
    Some(Arc::new(Operator {
        id: OperatorId::new(Timestamp::ZERO, 0),
        meta: Meta::default(),
        name: Some(name),
        used_shared_token: false,
        rights: Rights::for_role(role),
        key: None,
        token: None,
        expires_at: None,
        revoked_at: None,
        last_use: None,
    }))
}
