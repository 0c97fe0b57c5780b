//! Polls the cluster for the services and nodes that are being waited for.

use std::collections::{BTreeMap, BTreeSet};

use super::Goal;
use crate::client::{Cluster, ServiceRow, TaskRow};
use crate::exit::Exit;
use crate::progress::{self, Progress, Verdict};
use crate::render::table::natural;

/// Fetches the current progress towards each goal, sorted by name.
///
/// # Errors
/// If no manager responds.
pub(super) async fn look(
    cluster: &mut Cluster,
    goals: &BTreeMap<String, Goal>,
) -> anyhow::Result<Vec<Progress>> {
    let (removed, others): (Vec<_>, Vec<_>) = goals.iter().partition(|(_, goal)| **goal == Goal::Removed);
    let (drained, kept): (Vec<_>, Vec<_>) = others.into_iter().partition(|(_, goal)| **goal == Goal::Drained);
    let mut found = Vec::new();
    if !kept.is_empty() {
        let filters = |key: &str| {
            kept.iter()
                .map(|(id, _)| format!("{key}={id}"))
                .collect::<Vec<_>>()
        };
        let services = cluster.services(filters("id")).await?;
        let mut tasks: BTreeMap<String, Vec<TaskRow>> = BTreeMap::new();
        for task in cluster.tasks(filters("service")).await.or_else(gone_is_empty)? {
            tasks
                .entry(task.task.plan.service.to_string())
                .or_default()
                .push(task);
        }
        let of = |row: &ServiceRow| {
            let id = row.service.id.to_string();
            let tasks: &[TaskRow] = tasks.get(&id).map_or(&[], Vec::as_slice);
            let mut progress = progress::look(row, tasks);
            let moves =
                |row: &TaskRow| row.task.plan.moves_to.is_some() && row.task.plan.desired.wants_to_run();
            if goals.get(&id) == Some(&Goal::Moved) {
                let going = tasks.iter().any(moves);
                progress.verdict = if going { Verdict::Going } else { Verdict::Converged };
            }
            progress
        };
        found.extend(services.iter().map(of));
    }
    for (id, _) in removed {
        // The tasks of a removed service stay assigned to their nodes until their containers are gone.
        let tasks = cluster.tasks(vec![format!("service={id}")]).await;
        found.extend(progress::look_removed(id, &tasks.or_else(gone_is_empty)?));
    }
    for (id, _) in drained {
        found.extend(look_at_node(cluster, id).await?);
    }
    found.sort_by(|a, b| natural(&a.service, &b.service));
    Ok(found)
}

/// Fetches the progress of a drain. Returns `None` if the node no longer exists.
async fn look_at_node(cluster: &mut Cluster, id: &str) -> anyhow::Result<Option<Progress>> {
    let node = match cluster.node(id).await {
        Ok(node) => node,
        Err(error) if crate::exit::of(&error) == Exit::Refused => return Ok(None),
        Err(error) => return Err(error),
    };
    let here = cluster.tasks(vec![format!("node={id}")]).await?;
    let services: BTreeSet<String> = here.iter().map(|row| row.task.plan.service.to_string()).collect();
    let filters: Vec<String> = services.iter().map(|id| format!("service={id}")).collect();
    let all = if filters.is_empty() {
        Vec::new()
    } else {
        cluster.tasks(filters).await.or_else(gone_is_empty)?
    };
    Ok(Some(progress::look_drained(id, &node.name(), &all)))
}

/// Treats a rejected task listing as empty, because the managers no longer recognise a fully deleted service.
fn gone_is_empty(error: anyhow::Error) -> anyhow::Result<Vec<TaskRow>> {
    if crate::exit::of(&error) == Exit::Refused {
        Ok(Vec::new())
    } else {
        Err(error)
    }
}
