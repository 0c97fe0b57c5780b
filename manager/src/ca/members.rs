//! What the state says of a certificate's holder, asked at every call.

use std::fmt;
use std::sync::Arc;

use shoal_core::state::State;
use shoal_proto::digest::Digest;
use shoal_proto::identity::{Identity, Members, SignedAt, Standing, Subject};

/// The standing of `identity`, who showed the key with this digest.
///
/// Operators are believed by their certificate, until a rotation of the root begins: the state holds no operators.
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

/// The same, by a state that may be behind. Were it to turn away a key that it has yet to hear of, it would never hear of
/// it from a leader that has this key.
#[must_use]
pub fn standing_so_far(state: &State, identity: &Identity, key: &Digest, signed_at: SignedAt) -> Standing {
    match standing(state, identity, key) {
        Standing::Superseded if moment(state) < signed_at => Standing::Unknown,
        known => known,
    }
}

/// How far a state has come.
#[must_use]
pub fn moment(state: &State) -> SignedAt {
    SignedAt {
        incarnation: state.cluster().map_or(0, |cluster| cluster.incarnation),
        index: state.index(),
    }
}

/// [`standing_so_far`] of whatever state is current.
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
