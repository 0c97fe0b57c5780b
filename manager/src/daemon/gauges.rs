//! Updates the Raft and cluster gauges that `/metrics` serves.

use std::sync::Arc;
use std::time::Duration;

use metrics::{describe_gauge, gauge};
use shoal_identity::LiveCredentials;
use shoal_proto::object::node::NodeState;
use tokio_util::sync::CancellationToken;

use crate::clock::system_now;
use crate::raft::RaftHandle;
use crate::state_machine::StateMachine;

/// Update interval. Scrapers do not poll more often than this.
const UPDATE_INTERVAL: Duration = Duration::from_secs(2);

/// Updates the gauges periodically until `stop` is cancelled.
pub async fn run(
    raft: RaftHandle,
    machine: Arc<StateMachine>,
    live: LiveCredentials,
    max_nodes: usize,
    stop: CancellationToken,
) {
    set_gauge(
        "shoal_nodes_max",
        "The number of nodes at which this manager rejects joins.",
        max_nodes as u64,
    );
    loop {
        observe_raft(&raft);
        observe_state(&machine, &live);
        tokio::select! {
            () = tokio::time::sleep(UPDATE_INTERVAL) => {}
            () = stop.cancelled() => return,
        }
    }
}

#[expect(
    clippy::cast_precision_loss,
    reason = "gauges are floating point; 2^53 is enough for all of these"
)]
fn set_gauge(name: &'static str, help: &'static str, value: u64) {
    describe_gauge!(name, help);
    gauge!(name).set(value as f64);
}

fn observe_raft(raft: &RaftHandle) {
    let raft_metrics = raft.metrics();
    set_gauge("shoal_raft_term", "The current Raft term.", raft_metrics.term);
    for (name, help, index) in [
        (
            "shoal_raft_last_index",
            "The last entry in the log.",
            raft_metrics.last_index,
        ),
        (
            "shoal_raft_committed_index",
            "The last committed entry.",
            raft_metrics.committed_index,
        ),
        (
            "shoal_raft_applied_index",
            "The last applied entry.",
            raft_metrics.applied_index,
        ),
        (
            "shoal_raft_snapshot_index",
            "The last entry in the snapshot.",
            raft_metrics.snapshot_index,
        ),
        (
            "shoal_raft_purged_index",
            "The last entry deleted from the log.",
            raft_metrics.purged_index,
        ),
    ] {
        set_gauge(name, help, index.unwrap_or(0));
    }
    let is_leader = u64::from(raft.leadership().borrow().is_ready_leader());
    set_gauge(
        "shoal_raft_is_leader",
        "Whether this manager is the leader.",
        is_leader,
    );
    set_gauge(
        "shoal_raft_voters",
        "Managers that vote.",
        raft.members().voters.len() as u64,
    );
    set_gauge(
        "shoal_disk_full",
        "Whether this manager's disk is full.",
        u64::from(raft.disk().borrow().is_some()),
    );
}

fn observe_state(machine: &StateMachine, live: &LiveCredentials) {
    let state = machine.state();
    let ready = state
        .nodes()
        .filter(|node| node.status.state == NodeState::Ready)
        .count();
    set_gauge("shoal_nodes", "Nodes of the cluster.", state.node_count() as u64);
    set_gauge("shoal_nodes_ready", "Nodes that are ready.", ready as u64);
    set_gauge(
        "shoal_services",
        "Services, including those being removed.",
        state.services().count() as u64,
    );
    set_gauge(
        "shoal_tasks",
        "Tasks, including ended ones.",
        state.tasks().count() as u64,
    );
    let remaining_ms = live.load().certificate().not_after().ms_since(system_now());
    set_gauge(
        "shoal_certificate_seconds_left",
        "Seconds until this manager's certificate expires.",
        remaining_ms / 1_000,
    );
}
