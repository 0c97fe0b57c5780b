//! The faults that heartbeats report: paths between nodes that do not work, and clocks that differ from the leader's.
//! Only nodes with a fault have an entry.

use std::collections::BTreeMap;

use imbl::OrdMap;
use shoal_proto::id::NodeId;
use shoal_proto::limits::CLOCK_TOLERANCE_MS;
use shoal_proto::net::probe::{ConnectivityProblem, PathFault};

/// The faults in the last heartbeat of each open session.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct HostFaults {
    /// The problem on the way from one node to another.
    pub(crate) paths: OrdMap<NodeId, BTreeMap<NodeId, ConnectivityProblem>>,
    /// How far a node's wall clock is ahead of the leader's.
    pub(crate) clock_offsets_ms: OrdMap<NodeId, i64>,
}

impl HostFaults {
    pub(super) fn record(&mut self, node: NodeId, paths: &[PathFault], clock_offset_ms: i64) {
        self.forget(node);
        if !paths.is_empty() {
            let problems = paths.iter().map(|fault| (fault.node, fault.problem));
            self.paths.insert(node, problems.collect());
        }
        if clock_offset_ms.unsigned_abs() > CLOCK_TOLERANCE_MS {
            self.clock_offsets_ms.insert(node, clock_offset_ms);
        }
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.paths.remove(&node);
        self.clock_offsets_ms.remove(&node);
    }
}
