//! The leadership state that the rest of the manager subscribes to.

use super::types::{Manager, Types, term_of};

/// This manager's view of the current leader and term.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The leader, or `None` if no leader is known.
    pub leader: Option<Manager>,
    /// This manager's current term.
    pub term: u64,
    /// This manager's own role.
    pub mine: Mine,
}

/// The role of this manager in the Raft group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Mine {
    /// Not the leader. This includes candidates and learners.
    #[default]
    Follower,
    /// Elected, but no entry of this term is applied yet. The state may be stale and must not be used for
    /// decisions.
    Elected,
    /// The leader, with an entry of its own term applied. The state includes every acknowledged write.
    Leading,
}

impl Leadership {
    /// Returns whether this manager is the leader and its state is current enough for decisions.
    pub fn may_decide(&self) -> bool {
        self.mine == Mine::Leading
    }

    /// Returns whether this manager is the elected leader, even if its state is not current yet.
    pub fn am_leader(&self) -> bool {
        self.mine != Mine::Follower
    }

    pub(crate) fn read(metrics: &openraft::RaftMetrics<Types>, me: u64) -> Self {
        let members = metrics.membership_config.membership();
        let leader = metrics
            .current_leader
            .and_then(|id| members.get_node(&id).cloned());
        let applied_term = metrics.last_applied.as_ref().map(term_of);
        let mine = match metrics.current_leader {
            Some(id) if id != me => Mine::Follower,
            None => Mine::Follower,
            Some(_) if applied_term == Some(metrics.current_term) => Mine::Leading,
            Some(_) => Mine::Elected,
        };
        Leadership {
            leader,
            term: metrics.current_term,
            mine,
        }
    }
}
