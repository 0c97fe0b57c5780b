//! Polls the cluster for the services and nodes that are being waited for.

use std::collections::{BTreeMap, BTreeSet};

use shoal_client::api::{ClusterClient, NotFound, ServiceRow, TaskRow};
use shoal_text::words::natural_cmp;

use super::Goal;
use crate::wait::progress::{self, Progress, ProgressState};

/// Fetches the current progress towards each goal, sorted by name.
///
/// Fails if no manager responds.
pub(super) async fn poll(
    cluster: &mut ClusterClient,
    goals: &BTreeMap<String, Goal>,
) -> anyhow::Result<Vec<Progress>> {
    // Removals and drains are polled one id at a time, and all other services together.
    let (removed, others): (Vec<_>, Vec<_>) = goals.iter().partition(|(_, goal)| **goal == Goal::Removed);
    let (drained, service_goals): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|(_, goal)| **goal == Goal::Drained);
    let mut snapshots = Vec::new();
    if !service_goals.is_empty() {
        let filters = |key: &str| {
            service_goals
                .iter()
                .map(|(id, _)| format!("{key}={id}"))
                .collect::<Vec<_>>()
        };
        let services = cluster.services(filters("id")).await?;
        let mut tasks: BTreeMap<String, Vec<TaskRow>> = BTreeMap::new();
        let task_rows = cluster.tasks(filters("service")).await;
        for row in task_rows.or_else(not_found_as_empty)? {
            let service = row.task.plan.service.to_string();
            tasks.entry(service).or_default().push(row);
        }
        let progress_of = |row: &ServiceRow| {
            let id = row.service.id.to_string();
            let tasks: &[TaskRow] = tasks.get(&id).map_or(&[], Vec::as_slice);
            let mut progress = progress::for_service(row, tasks);
            progress.is_unchanged = goals.get(&id) == Some(&Goal::Unchanged);
            let is_moving =
                |row: &TaskRow| row.task.plan.moves_to.is_some() && row.task.plan.desired.wants_to_run();
            match goals.get(&id) {
                // This goal ignores health. It is reached once no task that should run has a pending move.
                Some(Goal::Moved) => {
                    progress.state = ProgressState::converged_if(!tasks.iter().any(is_moving))
                }
                Some(Goal::Stopped) if progress.down_nodes.is_empty() => progress.caveat = None,
                Some(goal) => progress::hold_if_impaired(&mut progress, *goal),
                None => {}
            }
            progress
        };
        snapshots.extend(services.iter().map(progress_of));
    }
    for (id, _) in removed {
        // The tasks of a removed service stay assigned to their nodes until their containers are gone.
        let tasks = cluster.tasks(vec![format!("service={id}")]).await;
        snapshots.extend(progress::for_removal(id, &tasks.or_else(not_found_as_empty)?));
    }
    for (id, _) in drained {
        snapshots.extend(poll_node(cluster, id).await?);
    }
    // Replace the node ids in the messages with names.
    for message in snapshots.iter_mut().flat_map(Progress::messages_mut) {
        cluster.name_nodes(message).await;
    }
    snapshots.sort_by(|a, b| natural_cmp(&a.name, &b.name));
    Ok(snapshots)
}

/// Fetches the progress of a drain. Returns `None` if the node no longer exists.
async fn poll_node(cluster: &mut ClusterClient, id: &str) -> anyhow::Result<Option<Progress>> {
    let node = match cluster.node(id).await {
        Ok(node) => node,
        Err(error) if error.is::<NotFound>() => return Ok(None),
        Err(error) => return Err(error),
    };
    let on_node = cluster.tasks(vec![format!("node={id}")]).await?;
    // Fetch all tasks of the node's services, so that the progress can show the replacements on other nodes.
    let services: BTreeSet<String> = on_node
        .iter()
        .map(|row| row.task.plan.service.to_string())
        .collect();
    let filters: Vec<String> = services.iter().map(|id| format!("service={id}")).collect();
    let service_tasks = if filters.is_empty() {
        Vec::new()
    } else {
        cluster.tasks(filters).await.or_else(not_found_as_empty)?
    };
    Ok(Some(progress::for_drain(id, &node.name(), &service_tasks)))
}

/// Treats a `NotFound` task listing as empty, because the managers no longer know a fully deleted service.
fn not_found_as_empty(error: anyhow::Error) -> anyhow::Result<Vec<TaskRow>> {
    if error.is::<NotFound>() {
        Ok(Vec::new())
    } else {
        Err(error)
    }
}

#[cfg(test)]
mod tests {
    use super::{NotFound, not_found_as_empty};

    #[test]
    fn only_a_missing_service_counts_as_removed() {
        let missing = NotFound("service web not found".to_owned());
        assert!(not_found_as_empty(missing.into()).unwrap().is_empty());
        assert!(not_found_as_empty(anyhow::anyhow!("permission denied")).is_err());
    }
}
