//! The faults that heartbeats report: paths between nodes that do not work, and clocks that differ from the leader's.
//! Only nodes with something to report have an entry.

use std::collections::BTreeMap;

use imbl::OrdMap;
use shoal_proto::id::NodeId;
use shoal_proto::limits::CLOCK_TOLERANCE_MS;
use shoal_proto::net::probe::{ConnectivityProblem, EncryptionProof, PathFault};
use shoal_proto::object::node::Node;
use shoal_proto::time::Timestamp;

/// The faults in the last heartbeat of each open session.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct HostFaults {
    /// The problem on the way from one node to another.
    pub(crate) paths: OrdMap<NodeId, BTreeMap<NodeId, ConnectivityProblem>>,
    /// How far a node's wall clock is ahead of the leader's.
    pub(crate) clock_offsets_ms: OrdMap<NodeId, i64>,
    /// When a node began to report either.
    pub(crate) since: OrdMap<NodeId, Timestamp>,
    /// When a node's description began to list a problem of its host or its network.
    pub(crate) listed_since: OrdMap<NodeId, Timestamp>,
    /// The paths that a node has yet to prove, while the cluster waits to encrypt them.
    pub(crate) proofs: OrdMap<NodeId, EncryptionProof>,
}

impl HostFaults {
    pub(super) fn record(&mut self, node: NodeId, paths: &[PathFault], clock_offset_ms: i64, now: Timestamp) {
        let since = self.since.get(&node).copied().unwrap_or(now);
        self.forget_heartbeat(node);
        if !paths.is_empty() {
            let problems = paths.iter().map(|fault| (fault.node, fault.problem));
            self.paths.insert(node, problems.collect());
        }
        if clock_offset_ms.unsigned_abs() > CLOCK_TOLERANCE_MS {
            self.clock_offsets_ms.insert(node, clock_offset_ms);
        }
        if self.paths.contains_key(&node) || self.clock_offsets_ms.contains_key(&node) {
            self.since.insert(node, since);
        }
    }

    pub(super) fn record_description(&mut self, node: &Node, now: Timestamp) {
        let lists_problem = node.status.description.as_ref().is_some_and(|description| {
            !(description.network_problems.is_empty() && description.host_problems.is_empty())
        });
        if lists_problem || node.full_disk().is_some() {
            self.listed_since.entry(node.id).or_insert(now);
        } else {
            self.listed_since.remove(&node.id);
        }
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.listed_since.remove(&node);
        self.forget_heartbeat(node);
    }

    fn forget_heartbeat(&mut self, node: NodeId) {
        self.paths.remove(&node);
        self.since.remove(&node);
        self.proofs.remove(&node);
        self.clock_offsets_ms.remove(&node);
    }
}
