//! The status of all managers as seen from this one, for API responses and the cluster's health.

use shoal_core::state::State;
use shoal_core::status::ManagerReport;
use shoal_proto::wire;

use super::Api;
use super::read::ReadView;
use crate::manager_health::{self, node_of};
use crate::raft::RaftMember;

/// Returns the status of each manager: voters first, then learners.
pub(super) fn rows(api: &Api, state: &State) -> Vec<wire::ManagerStatus> {
    let raft = &api.store.raft;
    let (members, metrics) = (raft.members(), raft.metrics());
    // Raft keeps reporting the last leader until an election succeeds, so ignore it once quorum is lost.
    let leader = raft
        .current_leadership()
        .leader
        .filter(|_| !raft.is_quorum_lost());
    let row = |manager: &RaftMember, voter: bool| {
        let id = manager.raft_id;
        // For another manager, use the last entry replicated to it. Only the leader knows that index.
        let applied = if id == raft.id() {
            metrics.applied_index
        } else {
            metrics.matched.get(&id).copied()
        };
        let (version, level) = raft.release_of(id).unwrap_or_default();
        let reachable = raft.is_reachable(id);
        wire::ManagerStatus {
            version,
            level,
            node_id: manager.node.clone(),
            hostname: node_of(state, manager)
                .map(|node| node.name().into_owned())
                .unwrap_or_default(),
            addr: manager.address.clone(),
            leader: reachable && leader.as_ref().is_some_and(|leader| leader.raft_id == id),
            reachable,
            voter,
            applied_index: applied.unwrap_or_default(),
            disk_full: raft.is_disk_full(id),
        }
    };
    let voters = members.voters.iter().map(|manager| row(manager, true));
    voters
        .chain(members.learners.iter().map(|manager| row(manager, false)))
        .collect()
}

pub(super) fn reports(api: &Api, view: &ReadView) -> Vec<ManagerReport> {
    manager_health::reports(
        &api.store.raft,
        api.store.leader.supervisor(),
        &view.state,
        view.now,
    )
}
