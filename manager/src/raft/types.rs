//! The openraft type configuration: commands, replies and members.
//!
//! openraft's types must not leak out of the `raft` module. `RaftMember` is Shoal's own type, which openraft
//! stores for each member.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

openraft::declare_raft_types!(
    /// Standard Raft, with one leader per term and opaque commands and replies.
    pub(crate) Types:
        D = RaftCommand,
        R = RaftReply,
        NodeId = u64,
        Node = RaftMember,
        Term = u64,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
);

pub(crate) type Raft = openraft::Raft<Types, super::store::MachineStore>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<Types>;
pub(crate) type LogId = openraft::type_config::alias::LogIdOf<Types>;
pub(crate) type Entry = openraft::type_config::alias::EntryOf<Types>;
pub(crate) type Payload = openraft::type_config::alias::EntryPayloadOf<Types>;
pub(crate) type Membership = openraft::Membership<u64, RaftMember>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;

/// The opaque payload of an entry. Clones share the bytes.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename = "Command")]
pub(crate) struct RaftCommand(pub(crate) Arc<[u8]>);

impl fmt::Debug for RaftCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for RaftCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Never print the content: it may contain a secret, and this text is logged.
        write!(f, "command of {} bytes", self.0.len())
    }
}

/// The state machine's reply to a command.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename = "Reply")]
pub(crate) struct RaftReply(pub(crate) Vec<u8>);

impl fmt::Debug for RaftReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "reply of {} bytes", self.0.len())
    }
}

/// One member of the Raft group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Manager")]
pub struct RaftMember {
    /// The member's Raft id. It is never reused: a manager that returns without its data is a new member.
    pub raft_id: u64,
    /// The id of the manager's node.
    pub node: String,
    /// The manager's `host:port`.
    pub address: String,
}

/// Shows the node by id. The API replaces the id with the hostname before a user sees it.
impl fmt::Display for RaftMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.node, self.address)
    }
}

pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new_term_index(term, index)
}

pub(crate) fn term_of(id: &LogId) -> u64 {
    id.leader_id.term
}
