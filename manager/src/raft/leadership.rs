//! The leadership state that the rest of the manager subscribes to.

use super::types::{RaftMember, Types, term_of};

/// This manager's view of the current leader and term.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The leader, or `None` if no leader is known.
    pub leader: Option<RaftMember>,
    /// This manager's current term.
    pub term: u64,
    /// This manager's own role.
    pub role: LocalRole,
}

/// The role of this manager in the Raft group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LocalRole {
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
    pub fn is_ready_leader(&self) -> bool {
        self.role == LocalRole::Leading
    }

    /// Returns whether this manager is the elected leader, even if its state is not current yet.
    pub fn is_leader(&self) -> bool {
        self.role != LocalRole::Follower
    }

    pub(crate) fn from_metrics(metrics: &openraft::RaftMetrics<Types>, me: u64) -> Self {
        let members = metrics.membership_config.membership();
        let leader = metrics
            .current_leader
            .and_then(|id| members.get_node(&id).cloned());
        let applied_term = metrics.last_applied.as_ref().map(term_of);
        let role = match metrics.current_leader {
            Some(id) if id != me => LocalRole::Follower,
            None => LocalRole::Follower,
            Some(_) if applied_term == Some(metrics.current_term) => LocalRole::Leading,
            Some(_) => LocalRole::Elected,
        };
        Leadership {
            leader,
            term: metrics.current_term,
            role,
        }
    }
}
