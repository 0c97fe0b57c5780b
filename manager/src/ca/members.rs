//! Looks up whether a certificate's holder is still a cluster member. The authorization layer checks this on
//! every request.

use std::fmt;
use std::sync::Arc;

use shoal_core::state::State;
use shoal_proto::digest::Digest;
use shoal_proto::identity::{Identity, Members, SignedAt, Standing, Subject};

/// Returns the membership state of `identity`, which authenticated with the key that has the digest `key`.
///
/// The state does not record operators, so an operator's certificate is trusted until a root rotation begins.
#[must_use]
pub fn standing(state: &State, identity: &Identity, key: &Digest) -> Standing {
    let Some(cluster) = state.cluster() else {
        return Standing::Unknown;
    };
    if cluster.id != identity.cluster {
        return Standing::Removed;
    }
    if let (Subject::Operator(id), Some(shut_out)) = (identity.subject, cluster.shut_out)
        && id.created_at() < shut_out.before
        && shut_out.but != Some(*key)
    {
        return Standing::Removed;
    }
    let Some(id) = identity.node() else {
        return Standing::Current;
    };
    let Some(node) = state.node(id) else {
        let removed = cluster.removed_nodes.iter().any(|(gone, _)| *gone == id);
        return if removed {
            Standing::Removed
        } else {
            Standing::Unknown
        };
    };
    let keys = &node.plan.keys;
    let recorded = match identity.subject {
        Subject::Manager(_) => [keys.manager, keys.manager_next],
        _ => [keys.agent, None],
    };
    if recorded.contains(&Some(*key)) {
        Standing::Current
    } else {
        Standing::Superseded
    }
}

/// Like `standing`, for a state that may lag behind the leader's. An unrecorded key is `Unknown` rather than
/// `Superseded` if its certificate is newer than the state. Otherwise a follower would reject a leader that
/// has a new key, and would never receive the entry that records the key.
#[must_use]
pub fn standing_so_far(state: &State, identity: &Identity, key: &Digest, signed_at: SignedAt) -> Standing {
    match standing(state, identity, key) {
        Standing::Superseded if moment(state) < signed_at => Standing::Unknown,
        known => known,
    }
}

/// Returns the log position of a state: the cluster's incarnation and the applied index.
#[must_use]
pub fn moment(state: &State) -> SignedAt {
    SignedAt {
        incarnation: state.cluster().map_or(0, |cluster| cluster.incarnation),
        index: state.index(),
    }
}

/// A membership lookup that applies [`standing_so_far`] to the current state, which the closure returns.
pub struct StateMembers<F>(pub F);

impl<F> fmt::Debug for StateMembers<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StateMembers")
    }
}

impl<F: Fn() -> Arc<State> + Send + Sync + 'static> Members for StateMembers<F> {
    fn standing(&self, identity: &Identity, key: &Digest, signed_at: SignedAt) -> Standing {
        standing_so_far(&(self.0)(), identity, key, signed_at)
    }
}
