//! The checks around the restart of a host's daemons, which `cluster upgrade` and `node reboot` share.

use std::collections::BTreeSet;

use anyhow::{Context as _, anyhow, ensure};
use shoal_client::api::{AutolockChange, ClusterClient, ClusterStatus, ManagerRow, NodeRow};
use shoal_client::view::node::agent_version;
use shoal_hosts::setup::Host;
use shoal_proto::object::health::Problem;
use shoal_proto::object::node::NodeState;

/// Returns the key that the node's manager needs after a restart. The only manager cannot return it while it is locked.
pub(crate) async fn unlock_key(
    cluster: &mut ClusterClient,
    status: &ClusterStatus,
    row: &NodeRow,
) -> anyhow::Result<Option<String>> {
    match status.autolock && row.manager.is_some() {
        true => Ok(cluster.autolock(AutolockChange::None).await?.0),
        false => Ok(None),
    }
}

/// Checks that a host's daemons are back. `epoch` is that of the agent's session before the restart.
pub(crate) async fn check_returned(
    cluster: &mut ClusterClient,
    host: &Host<'_>,
    before: &NodeRow,
    epoch: u64,
) -> anyhow::Result<()> {
    if before.manager.is_some() {
        let state = host.manager_status().await?;
        ensure!(
            state == "manager running",
            "its status is `{state}`: see `journalctl -u shoal-manager` there"
        );
    }
    check_rejoined(cluster, before, epoch).await
}

/// Like [`check_returned`], but needs no login, and checks only what the cluster reports.
pub(crate) async fn check_rejoined(
    cluster: &mut ClusterClient,
    before: &NodeRow,
    epoch: u64,
) -> anyhow::Result<()> {
    let rows = cluster.nodes(vec![format!("id={}", before.node.id)]).await?;
    let row = rows.first().context("its node was removed")?;
    check_agent(row)?;
    ensure!(
        !has_agent(row) || row.node.status.epoch > epoch,
        "its agent has not reconnected: see `journalctl -u shoal-agent` there"
    );
    check_managers(&row.manager)
}

/// Returns the objects that have a problem, each as `KIND/NAME`.
pub(crate) fn troubled_objects(status: &ClusterStatus) -> BTreeSet<String> {
    status.problems.iter().map(object_of).collect()
}

fn object_of(problem: &Problem) -> String {
    format!("{}/{}", problem.kind, problem.name)
}

/// Checks that only the `known` objects have a problem.
pub(crate) async fn check_no_new_problem(
    cluster: &mut ClusterClient,
    known: &BTreeSet<String>,
) -> anyhow::Result<()> {
    let problems = cluster.status_without_spare().await?.problems;
    match problems
        .iter()
        .find(|problem| !known.contains(&object_of(problem)))
    {
        Some(problem) => Err(anyhow!("{} {} is {}", problem.kind, problem.name, problem.health)),
        None => Ok(()),
    }
}

/// The node of a dedicated manager has no agent, and is never ready.
pub(crate) fn has_agent(row: &NodeRow) -> bool {
    !agent_version(row).is_empty()
}

pub(crate) fn check_agent(row: &NodeRow) -> anyhow::Result<()> {
    let (name, state) = (row.node.name(), row.node.status.state);
    ensure!(
        !has_agent(row) || state == NodeState::Ready,
        "node {name} is {state}: see `shoal why {name}`"
    );
    Ok(())
}

pub(crate) fn is_manager_down(row: &NodeRow) -> bool {
    row.manager.as_ref().is_some_and(|manager| !manager.reachable)
}

pub(crate) fn check_managers<'m>(managers: impl IntoIterator<Item = &'m ManagerRow>) -> anyhow::Result<()> {
    match managers
        .into_iter()
        .find(|manager| !manager.reachable || manager.disk_full)
    {
        Some(manager) => Err(anyhow!(
            "manager {0} is unreachable or its disk is full, so a restart of another could lose the quorum: bring it back first. \
             If it is gone for good, replace it: `shoal node rm --force {0}`, then `shoal node add --manager HOST`",
            manager.hostname
        )),
        None => Ok(()),
    }
}
