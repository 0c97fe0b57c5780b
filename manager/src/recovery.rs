//! One manager goes on alone, after the majority of them is lost for good.
//!
//! The order is a file beside the log, carried out at the next start before any door opens: after a crash it is carried out
//! again, and no other manager is heard in between.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use shoal_core::state::{Group, State};
use shoal_proto::cluster::{Cluster, Recovery};
use shoal_proto::digest::Digest;
use shoal_proto::id::NodeId;
use shoal_proto::node::Node;
use shoal_proto::time::Timestamp;

use crate::keeper::demoted;
use crate::raft::{self, RaftHandle};

/// How long each other manager may take to answer, and the wait between two greetings.
const PATIENCE: Duration = Duration::from_secs(5);
const GREET_AGAIN: Duration = Duration::from_millis(200);

/// What a recovery on this manager would do.
pub(crate) struct Plan {
    /// The only member afterwards.
    pub(crate) survivor: raft::Manager,
    /// For the operator.
    pub(crate) words: String,
}

/// Looks at the other managers. The error says why there is nothing to recover here.
pub(crate) async fn plan(raft: &RaftHandle, state: &State) -> Result<Plan, String> {
    let voters = raft.members().voters;
    let survivor = voters.iter().find(|voter| voter.raft_id == raft.id());
    let survivor = survivor.filter(|_| state.cluster().is_some()).cloned();
    let survivor = survivor.ok_or("this manager has not finished joining: recover on one that has")?;
    let entry = raft.metrics().last_index.unwrap_or_default();
    let mut lines = vec![format!(
        "this manager would go on alone with what it has, up to entry {entry}, and demote:"
    )];
    let mut in_touch = 1;
    let others = voters.iter().filter(|voter| **voter != survivor);
    let asked: Vec<_> = others.clone().map(|other| is_there(raft, other)).collect();
    for (other, answers) in others.zip(futures::future::join_all(asked).await) {
        in_touch += usize::from(answers);
        let node = other.node.parse().ok().and_then(|id| state.node(id));
        let name = node.map_or(other.node.as_str().into(), |node| node.name());
        let how = if answers {
            "answers: ask there, too, and recover where the entry is highest"
        } else if state
            .cluster()
            .is_some_and(|cluster| cluster.autolock.key.is_some())
        {
            "does not answer, and may only wait for `shoal-manager unlock`"
        } else {
            "does not answer"
        };
        lines.push(format!("  {name} at {}, which {how}", other.address));
    }
    if in_touch > voters.len() / 2 {
        return Err(format!(
            "{in_touch} of {} managers are in touch, which is a majority: there is nothing to recover; `shoal node rm \
             --force` gives up one that is lost",
            voters.len()
        ));
    }
    lines.push(
        "What only they knew is lost. If they are merely cut off, there would be two clusters.".to_owned(),
    );
    lines.push("If they are gone for good: shoal-manager recover --force".to_owned());
    Ok(Plan {
        survivor,
        words: lines.join("\n"),
    })
}

/// One greeting that is lost must not make two clusters.
async fn is_there(raft: &RaftHandle, other: &raft::Manager) -> bool {
    let greeted = async {
        while !raft.greet(other).await {
            tokio::time::sleep(GREET_AGAIN).await;
        }
    };
    tokio::time::timeout(PATIENCE, greeted).await.is_ok()
}

/// Writes the order down.
pub(crate) fn order(state_dir: &Path, survivor: &raft::Manager) -> io::Result<()> {
    raft::write_whole(&path_in(state_dir), &serde_json::to_vec(survivor)?)
}

/// The survivor, while an order is not carried out.
pub(crate) fn ordered(state_dir: &Path) -> io::Result<Option<raft::Manager>> {
    match fs::read(path_in(state_dir)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => Ok(Some(serde_json::from_slice(&read?)?)),
    }
}

/// Strikes the order off, durably: it must not come back when there are other managers again.
pub(crate) fn done(state_dir: &Path) -> io::Result<()> {
    fs::remove_file(path_in(state_dir))?;
    raft::sync_dir_of(&path_in(state_dir))
}

/// A new incarnation of the cluster, in which nobody manages but `survivor`. That one is known by the `key` it has: the
/// entry that brought it may be lost with the others.
pub(crate) fn first_group(state: &State, survivor: NodeId, key: Digest, now: Timestamp) -> Group {
    let mut group = Group::new();
    for node in state
        .nodes()
        .filter(|node| node.id != survivor && node.plan.keys.manager.is_some())
    {
        group.put(demoted(node));
    }
    if let Some(node) = state
        .node(survivor)
        .filter(|node| node.plan.keys.manager != Some(key))
    {
        let mut node = Node::clone(node);
        (node.plan.keys.manager, node.plan.keys.manager_next) = (Some(key), None);
        group.put(node);
    }
    if let Some(cluster) = state.cluster() {
        let since = match cluster.recovery {
            Some(Recovery::Gap { since, .. }) => since,
            Some(Recovery::Purged) | None => state.newest_time(),
        };
        group.put(Cluster {
            incarnation: cluster.incarnation + 1,
            recovery: Some(Recovery::Gap { since, until: now }),
            ..Cluster::clone(cluster)
        });
    }
    group
}

fn path_in(state_dir: &Path) -> PathBuf {
    state_dir.join("recover")
}
