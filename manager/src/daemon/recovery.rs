//! Recovery from permanent quorum loss: one surviving manager restarts as the only member.
//!
//! The request is stored as a file in the state directory and executed at the next start, before the manager
//! accepts connections. After a crash it is executed again, and no other manager can connect in between.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use shoal_core::controllers::housekeeping::demoted;
use shoal_core::state::{State, Transaction};
use shoal_proto::digest::Digest;
use shoal_proto::id::NodeId;
use shoal_proto::object::cluster::{Cluster, Recovery};
use shoal_proto::object::node::Node;
use shoal_proto::time::Timestamp;
use tonic::Status;

use crate::raft::{self, RaftHandle};

/// How long to wait for each other manager to respond, and the retry interval during that wait.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The planned effect of a recovery on this manager.
pub(crate) struct RecoveryPlan {
    /// The only member after the recovery.
    pub(crate) survivor: raft::RaftMember,
    /// A description of the plan for the operator.
    pub(crate) description: String,
}

/// Probes the other managers and plans the recovery. Fails if a quorum is reachable or this manager has not
/// finished joining.
pub(crate) async fn plan(raft: &RaftHandle, state: &State) -> Result<RecoveryPlan, Status> {
    let voters = raft.members().voters;
    let survivor = voters.iter().find(|voter| voter.raft_id == raft.id());
    let survivor = survivor.filter(|_| state.cluster().is_some()).cloned();
    let survivor = survivor.ok_or_else(|| {
        Status::failed_precondition(
            "this manager has not finished joining: run the recovery on a manager that has",
        )
    })?;
    let last_index = raft.metrics().last_index.unwrap_or_default();
    let mut lines = vec![format!(
        "this manager would continue as the only manager, with its log up to entry {last_index}, and \
         demote:"
    )];
    // This manager counts as reachable.
    let mut reachable = 1;
    let others = voters.iter().filter(|voter| **voter != survivor);
    let probes: Vec<_> = others.clone().map(|other| is_reachable(raft, other)).collect();
    for (other, responded) in others.zip(futures::future::join_all(probes).await) {
        reachable += usize::from(responded);
        let node = other.node.parse().ok().and_then(|id| state.node(id));
        let name = node.map_or(other.node.as_str().into(), |node| node.name());
        let status = if responded {
            "is reachable: check there too, and recover on the manager with the highest entry"
        } else if raft.is_reverted(other.raft_id) {
            "has returned with an older copy of its data"
        } else if state
            .cluster()
            .is_some_and(|cluster| cluster.autolock.key.is_some())
        {
            "is unreachable, and may just be waiting for `shoal-manager unlock`"
        } else {
            "is unreachable"
        };
        lines.push(format!("  {name} at {}, which {status}", other.address));
    }
    if reachable > voters.len() / 2 {
        return Err(Status::failed_precondition(format!(
            "nothing to recover: {reachable} of {} managers are reachable, which is a quorum; remove a \
             lost manager with `shoal node rm --force`",
            voters.len()
        )));
    }
    lines.push(
        "Changes stored only on those managers will be lost. If they are only partitioned, recovery \
         creates two separate clusters."
            .to_owned(),
    );
    lines.push("If they are permanently lost, run: shoal-manager recover --force".to_owned());
    Ok(RecoveryPlan {
        survivor,
        description: lines.join("\n"),
    })
}

/// Returns whether `other` responds before the timeout. Retries, because a single lost request must not cause
/// a split brain.
async fn is_reachable(raft: &RaftHandle, other: &raft::RaftMember) -> bool {
    let greeted = async {
        while !raft.greet(other).await {
            tokio::time::sleep(PROBE_RETRY_INTERVAL).await;
        }
    };
    tokio::time::timeout(PROBE_TIMEOUT, greeted).await.is_ok()
}

/// Stores the recovery request durably.
pub(crate) fn write_request(state_dir: &Path, survivor: &raft::RaftMember) -> io::Result<()> {
    raft::write_atomically(&request_path(state_dir), &serde_json::to_vec(survivor)?)
}

/// Returns the survivor of a pending recovery request, if there is one.
pub(crate) fn pending_request(state_dir: &Path) -> io::Result<Option<raft::RaftMember>> {
    match fs::read(request_path(state_dir)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => Ok(Some(serde_json::from_slice(&read?)?)),
    }
}

/// Deletes the recovery request durably. It must not reappear after new managers have joined.
pub(crate) fn clear_request(state_dir: &Path) -> io::Result<()> {
    fs::remove_file(request_path(state_dir))?;
    raft::sync_parent_dir(&request_path(state_dir))
}

/// Returns the changes that demote all managers except `survivor` and start a new incarnation of the cluster.
/// Agents follow the highest incarnation, even if its log index is lower.
///
/// Also records `key` as the survivor's key, because the entry that recorded it may have been lost with the
/// other managers.
pub(crate) fn recovery_changes(state: &State, survivor: NodeId, key: Digest, now: Timestamp) -> Transaction {
    let mut transaction = Transaction::new();
    for node in state
        .nodes()
        .filter(|node| node.id != survivor && node.plan.keys.manager.is_some())
    {
        transaction.put(demoted(node));
    }
    if let Some(node) = state
        .node(survivor)
        .filter(|node| node.plan.keys.manager != Some(key))
    {
        let mut node = Node::clone(node);
        node.plan.keys.manager = Some(key);
        node.plan.keys.manager_next = None;
        transaction.put(node);
    }
    if let Some(cluster) = state.cluster() {
        // The gap is the period whose log entries may be lost. An earlier gap that is still open is extended.
        let since = match cluster.recovery {
            Some(Recovery::Gap { since, .. }) => since,
            Some(Recovery::Purged) | None => state.newest_time(),
        };
        transaction.put(Cluster {
            incarnation: cluster.incarnation + 1,
            recovery: Some(Recovery::Gap { since, until: now }),
            ..Cluster::clone(cluster)
        });
    }
    transaction
}

fn request_path(state_dir: &Path) -> PathBuf {
    state_dir.join("recover")
}
