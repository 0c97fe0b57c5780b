//! The scheduling pause after a cluster is restored from a backup. The pause lets the operator review how the
//! nodes differ from the backup before any task is replaced. This module lists those differences for `cluster
//! status`, and handles `ResumeScheduling`.

use std::time::Duration;

use shoal_core::controllers::volume_survey::SurveyTrigger;
use shoal_core::state::State;
use shoal_proto::object::cluster::{Recovery, Restore};
use shoal_proto::object::node::{Node, NodeState};
use shoal_proto::wire;
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

use super::modify_cluster;
use crate::api::Api;
use crate::api::write::split_request;
use crate::commit::WriteContext;
use crate::controllers::volume_copies;
use crate::dispatcher::volumes::{NodeVolumes, has_agent};
use crate::names::{node_name, task_name};
use crate::rpc::RpcResult;

/// Time that a resume waits for the sessions of agents that have just joined or reconnected.
const SESSION_GRACE: Duration = Duration::from_secs(3);

/// Returns the status of the pause, or `None` if scheduling is not paused.
pub(crate) async fn status(api: &Api, state: &State, with_differences: bool) -> Option<wire::PausedRestore> {
    let restore = state.cluster()?.restore.filter(|restore| restore.paused)?;
    let mut differences = Vec::new();
    if with_differences {
        let volumes = api.dispatcher.list_all_volumes(state, false).await;
        for node in state.nodes().filter(|node| has_agent(node)) {
            let descriptions = compare_node(api, state, restore, node)
                .into_iter()
                .chain(missing_volumes(state, node, &volumes));
            differences.extend(descriptions.map(|description| wire::RestoreDifference {
                node: node.name().into_owned(),
                description,
            }));
        }
    }
    Some(wire::PausedRestore {
        backup_at_ms: restore.backup_at.as_ms(),
        restored_at_ms: restore.restored_at.as_ms(),
        differences,
    })
}

/// Returns whether the node has an agent that has not reconnected.
fn is_absent(node: &Node) -> bool {
    has_agent(node) && matches!(node.status.state, NodeState::Down | NodeState::Unknown)
}

/// Describes how a node and its tasks differ from the backup.
fn compare_node(api: &Api, state: &State, restore: Restore, node: &Node) -> Vec<String> {
    if is_absent(node) {
        return vec!["has not reconnected; after a resume its tasks are replaced on other nodes".to_owned()];
    }
    let mut descriptions = Vec::new();
    if node.id.created_at() >= restore.backup_at && node.meta.created_at >= restore.restored_at {
        descriptions.push("is not in the backup, so any labels that it had are lost".to_owned());
    }
    let ended = state.tasks_on_node(node.id).filter(|task| {
        task.plan.desired.wants_to_run()
            && task.status.state.is_terminal()
            && task.status.since >= restore.restored_at
    });
    descriptions.extend(ended.map(|task| {
        format!(
            "task {} is in the backup and no longer runs",
            task_name(state, task)
        )
    }));
    // Strays are tasks that have a container on the node but no record in the restored state.
    let strays = api.dispatcher.sessions.strays(node.id).into_values();
    descriptions.extend(strays.map(|name| {
        format!("container {name} is not in the backup; it is kept until `shoal cluster purge`")
    }));
    descriptions
}

/// Describes the volumes of a node that are in the backup, but are now stale, gone or unreachable.
fn missing_volumes<'a>(
    state: &'a State,
    node: &'a Node,
    node_volumes: &'a NodeVolumes,
) -> impl Iterator<Item = String> + 'a {
    let volumes = state
        .volumes_on_node(node.id)
        .filter(|volume| volume.host_path().is_none());
    volumes.filter_map(move |volume| {
        let name = &volume.name;
        let newer = volume.copy_record().others.into_iter().find(|other| other.is_newer && other.mark.is_some());
        let newer = newer.map(|other| format!(", and node {} has a newer one", node_name(state, other.node)));
        let newer = newer.unwrap_or_default();
        match node_volumes.get(&node.id)? {
            Ok(present) if present.volumes.iter().any(|reported| reported.name == *name) => {
                let problem = volume.problem().filter(|_| !volume.is_spare())?;
                Some(format!("volume {name} {problem}{newer}; its tasks wait for `shoal volume use`"))
            }
            Ok(_) if !newer.is_empty() => Some(format!("volume {name} is gone{newer}; its tasks wait for `shoal volume use`")),
            Ok(_) => Some(format!("volume {name} is gone; its tasks wait for `shoal volume restore {name} FILE`")),
            Err(_) => Some(format!(
                "volume {name} is unreachable{newer}; its tasks wait for the node, or for `shoal volume restore --node NODE {name} FILE`"
            )),
        }
    })
}

/// Records the copies on all nodes, so that no task starts on a stale one.
async fn survey_volumes(api: &Api, force: bool) -> Result<(), Status> {
    let nodes = SurveyTrigger::new(&api.state()).nodes_since(&SurveyTrigger::default());
    let failed = volume_copies::survey(&api.store, &api.dispatcher, nodes).await;
    let state = api.state();
    let mut unchecked = state
        .nodes()
        .filter(|node| failed.contains(&node.id) || node.status.state == NodeState::EngineDown);
    match unchecked.next() {
        Some(node) if !force && state.volumes().any(|volume| volume.host_path().is_none()) => {
            Err(Status::failed_precondition(format!(
                "cannot check node {0} for newer copies of volumes: see `shoal why {0}`, or pass --force",
                node.name()
            )))
        }
        _ => Ok(()),
    }
}

/// Ends the pause, if there is one. Without `force`, fails while any agent has not reconnected.
pub(crate) async fn resume(
    api: &Api,
    request: Request<wire::ResumeSchedulingRequest>,
) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    let context = WriteContext::new(&caller, &request.request_id, "cluster resume".to_owned())?;
    let deadline = Instant::now() + SESSION_GRACE;
    while !request.force && Instant::now() < deadline && api.state().nodes().any(|node| is_absent(node)) {
        sleep(Duration::from_millis(100)).await;
    }
    if api.state().is_paused() {
        survey_volumes(api, request.force).await?;
    }
    let outcome = modify_cluster(api, &context, |cluster| {
        let Some(restore) = cluster.restore.as_mut().filter(|restore| restore.paused) else {
            return Ok(());
        };
        let state = api.state();
        let absent: Vec<_> = state
            .nodes()
            .filter(|node| is_absent(node))
            // The forwarding layer replaces each id with the name, unless another node shares it.
            .map(|node| node.id.to_string())
            .collect();
        if !absent.is_empty() && !request.force {
            return Err(Status::failed_precondition(format!(
                "these nodes have not reconnected: {}. Run `shoal-agent reconnect` on them, remove the lost ones with \
                 `shoal node rm --force`, or pass --force to replace their tasks on other nodes",
                absent.join(", ")
            )));
        }
        restore.paused = false;
        // The gap is the period in which the lost managers may have created tasks. The restore left it open.
        if let Some(Recovery::Gap { until, .. }) = &mut cluster.recovery {
            *until = api.store.leader.now();
        }
        Ok(())
    });
    Ok(Response::new(outcome.await?.to_done()))
}
