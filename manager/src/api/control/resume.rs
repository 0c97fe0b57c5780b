//! The scheduling pause after a cluster restore: lists the differences between the nodes and the backup, and
//! handles `ResumeScheduling`.

use std::time::Duration;

use shoal_core::state::State;
use shoal_proto::cluster::{Recovery, Restore};
use shoal_proto::node::{Node, NodeState};
use shoal_proto::wire;
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

use super::cluster::change;
use super::volume_rows::Heard;
use super::{Answer, task, volume};
use crate::api::Api;
use crate::api::write::{Intent, open};

/// Time that a resume waits for the sessions of agents that have just joined or reconnected.
const SESSION_GRACE: Duration = Duration::from_secs(3);

/// Returns the status of the pause, or `None` if scheduling is not paused.
pub(super) async fn status(api: &Api, state: &State, with_differences: bool) -> Option<wire::PausedRestore> {
    let restore = state.cluster()?.restore.filter(|restore| restore.paused)?;
    let mut differences = Vec::new();
    if with_differences {
        let volumes = volume::ask_all(api, state, false).await;
        for node in state.nodes().filter(|node| volume::has_agent(node)) {
            let found = compare_node(api, state, restore, node)
                .into_iter()
                .chain(missing_volumes(state, node, &volumes));
            differences.extend(found.map(|description| wire::RestoreDifference {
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

fn is_absent(node: &Node) -> bool {
    volume::has_agent(node) && matches!(node.status.state, NodeState::Down | NodeState::Unknown)
}

fn compare_node(api: &Api, state: &State, restore: Restore, node: &Node) -> Vec<String> {
    if is_absent(node) {
        return vec!["has not reconnected; after a resume its tasks are replaced on other nodes".to_owned()];
    }
    let mut found = Vec::new();
    if node.id.created_at() >= restore.backup_at && node.meta.created_at >= restore.restored_at {
        found.push("is not in the backup, so any labels that it had are lost".to_owned());
    }
    let ended = state.tasks_on_node(node.id).filter(|task| {
        task.plan.desired.wants_to_run()
            && task.status.state.is_terminal()
            && task.status.since >= restore.restored_at
    });
    found.extend(ended.map(|ended| {
        format!(
            "task {} is in the backup and no longer runs",
            task::name(state, ended)
        )
    }));
    let strays = api.inner.sessions.strays(node.id).into_values();
    found.extend(strays.map(|name| {
        format!("container {name} is not in the backup; it is kept until `shoal cluster purge`")
    }));
    found
}

fn missing_volumes<'a>(
    state: &'a State,
    node: &'a Node,
    heard: &'a Heard,
) -> impl Iterator<Item = String> + 'a {
    state.volumes_on_node(node.id).filter_map(move |volume| {
        let name = &volume.name;
        match heard.get(&node.id)? {
            Ok(present) if present.iter().any(|seen| seen.name == *name) => None,
            Ok(_) => Some(format!("volume {name} is gone; its tasks wait for `shoal volume restore {name} FILE`")),
            Err(_) => Some(format!(
                "volume {name} is unreachable; its tasks wait for the node, or for `shoal volume restore --node NODE {name} FILE`"
            )),
        }
    })
}

pub(super) async fn resume(api: &Api, request: Request<wire::ResumeSchedulingRequest>) -> Answer<wire::Done> {
    let (caller, asked) = open(request)?;
    let intent = Intent::new(&caller, &asked.request_id, "cluster resume".to_owned())?;
    let give_up = Instant::now() + SESSION_GRACE;
    while !asked.force
        && Instant::now() < give_up
        && api.inner.machine.state().nodes().any(|node| is_absent(node))
    {
        sleep(Duration::from_millis(100)).await;
    }
    let outcome = change(api, &intent, |cluster| {
        let Some(restore) = cluster.restore.as_mut().filter(|restore| restore.paused) else {
            return Ok(());
        };
        let state = api.inner.machine.state();
        let absent: Vec<_> = state
            .nodes()
            .filter(|node| is_absent(node))
            .map(|node| node.name())
            .collect();
        if !absent.is_empty() && !asked.force {
            return Err(Status::failed_precondition(format!(
                "these nodes have not reconnected: {}. Run `shoal-agent reconnect` on them, remove the lost ones with \
                 `shoal node rm --force`, or pass --force to replace their tasks on other nodes",
                absent.join(", ")
            )));
        }
        restore.paused = false;
        if let Some(Recovery::Gap { until, .. }) = &mut cluster.recovery {
            *until = api.inner.leader.now();
        }
        Ok(())
    });
    Ok(Response::new(outcome.await?.done()))
}
