//! Volume handlers: list and remove.
//!
//! Volume data lives on the nodes, and the cluster state only records which node holds a volume. Handlers
//! therefore query every agent and merge the results with those records. A volume can be removed only while
//! it is unused.

use std::time::Duration;

use futures::future::join_all;
use shoal_core::state::{Group, Guard, ObjectKey, State};
use shoal_proto::id::NodeId;
use shoal_proto::node::Node;
use shoal_proto::wire;
use tonic::{Request, Response, Status};

use super::Answer;
use super::volume_rows::{self, Heard};
use crate::api::Api;
use crate::api::dispatcher::{BulkAnswer, Question, ask};
use crate::api::filters::Filters;
use crate::api::read::Freshness;
use crate::api::write::{Intent, open};

/// Time limit for an agent to list its volumes. The agent may spend 3 s of it on computing sizes.
const ANSWER_WAIT: Duration = Duration::from_secs(8);
/// Time limit for an agent to delete a volume, which can be slow on a large file system.
const REMOVE_WAIT: Duration = Duration::from_secs(300);
const FILTERS: [&str; 6] = ["name", "node", "service", "stack", "label", "driver"];

pub(super) async fn list(
    api: &Api,
    request: Request<wire::ListVolumesRequest>,
) -> Answer<wire::ListVolumesResponse> {
    let asked = request.into_inner();
    let filters = Filters::parse(&asked.filters, &FILTERS)?;
    let view = api.view(Freshness::of(asked.stale)).await?;
    let heard = if asked.stale {
        Heard::new()
    } else {
        ask_all(api, &view.state, asked.sizes).await
    };
    let silent = silent(&view.state, &heard);
    let mut volumes = volume_rows::rows(&view.state, heard);
    volumes.retain(|row| volume_rows::fits(&filters, row));
    Ok(view.answer(wire::ListVolumesResponse {
        volumes,
        silent,
        index: view.index(),
    }))
}

pub(super) async fn ask_all(api: &Api, state: &State, sizes: bool) -> Heard {
    let nodes: Vec<NodeId> = state
        .nodes()
        .filter(|node| has_agent(node))
        .map(|node| node.id)
        .collect();
    let look = Question::Volumes(wire::LookAtVolumes { sizes });
    let asked = nodes.iter().map(|node| seen(api, *node, look.clone()));
    let seen = join_all(asked).await;
    nodes.into_iter().zip(seen).collect()
}

/// Returns whether the node has an agent. A manager-only host holds no cluster volumes.
pub(super) fn has_agent(node: &Node) -> bool {
    node.plan.keys.agent.is_some()
}

async fn seen(api: &Api, node: NodeId, look: Question) -> Result<Vec<wire::VolumeSeen>, String> {
    let mut found = None;
    asked(api, node, (look, ANSWER_WAIT), |answer| {
        if let BulkAnswer::Volumes(report) = answer {
            found = Some(report.volumes);
        }
    })
    .await?;
    found.ok_or_else(|| "its agent ended the answer before it began".to_owned())
}

/// Sends a request to a node's agent and passes each response to the callback, until the agent ends the
/// request or the timeout expires.
pub(super) async fn asked(
    api: &Api,
    node: NodeId,
    (question, within): (Question, Duration),
    mut hear: impl FnMut(BulkAnswer),
) -> Result<(), String> {
    if !api.inner.sessions.is_open(node) {
        return Err("its agent has no session with the managers".to_owned());
    }
    let answered = async {
        let answers = ask(api, node, question).await;
        let mut answers = answers.map_err(|status| status.message().to_owned())?;
        while let Some(answer) = answers.recv().await {
            match answer {
                BulkAnswer::End(error) if error.is_empty() => return Ok(()),
                BulkAnswer::End(error) => return Err(error),
                other => hear(other),
            }
        }
        Err("its agent went out of touch".to_owned())
    };
    let answered = tokio::time::timeout(within, answered).await;
    answered.unwrap_or_else(|_| Err(format!("its agent did not answer within {within:?}")))
}

fn silent(state: &State, heard: &Heard) -> Vec<wire::SilentNode> {
    let silent = heard.iter().filter_map(|(node, seen)| {
        let hostname = state.node(*node).map(|node| node.name().into_owned());
        Some(wire::SilentNode {
            node_id: node.to_string(),
            hostname: hostname.unwrap_or_default(),
            why: seen.as_ref().err()?.clone(),
        })
    });
    silent.collect()
}

pub(super) async fn remove(api: &Api, request: Request<wire::RemoveVolumeRequest>) -> Answer<wire::Done> {
    let (caller, asked_for) = open(request)?;
    let intent = Intent::new(
        &caller,
        &asked_for.request_id,
        format!("volume rm {}", asked_for.name),
    )?;
    let row = meant(api, (&asked_for.name, &asked_for.node), Candidates::All).await?;
    let node = node_of(&row)?;
    let used = |state: &State| match volume_rows::user(state, &row.name, node) {
        Some(task) => Err(in_use(&row, &format!("task {task}"))),
        None if state
            .volumes_named(&row.name)
            .any(|volume| volume.copying().is_some()) =>
        {
            Err(Status::failed_precondition(format!(
                "volume {0} is being moved: wait, or run `shoal volume move --cancel {0}`",
                row.name
            )))
        }
        None => Ok(()),
    };
    used(&api.inner.machine.state())?;
    refuse_used(&row)?;
    // Delete the record first, unless a task has started to use the volume. If deleting the data then fails,
    // the volume is still listed and the removal can be retried.
    let outcome = api
        .write(&intent, |plan| {
            used(plan.state)?;
            let mut group = Group::new();
            let known = plan.state.volumes_named(&row.name);
            // Two concurrent deploys may each have created a record.
            for volume in known.filter(|volume| volume.node == node) {
                group
                    .guard(Guard::Unreferenced(ObjectKey::Volume(volume.id)))
                    .delete(volume.clone());
            }
            Ok(group)
        })
        .await?;
    if row.seen.is_some() {
        remove_on_node(api, node, &row.name).await.map_err(|why| {
            Status::failed_precondition(format!("node {} keeps volume {}: {why}", row.hostname, row.name))
        })?;
    }
    Ok(Response::new(outcome.done()))
}

/// Deletes a volume and its data on one node.
pub(super) async fn remove_on_node(api: &Api, node: NodeId, name: &str) -> Result<(), String> {
    let question = Question::RemoveVolume(wire::RemoveVolumeOnNode {
        name: name.to_owned(),
    });
    asked(api, node, (question, REMOVE_WAIT), |_| {}).await
}

/// The volumes that a name may resolve to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Candidates {
    All,
    /// Considers the record on a removed node only if no current member has a volume of that name.
    PreferMembers,
}

/// Resolves a volume name and an optional node to one volume. Fails if the volume's node is a member that did
/// not respond.
pub(super) async fn meant(
    api: &Api,
    wanted: (&str, &str),
    candidates: Candidates,
) -> Result<wire::VolumeRow, Status> {
    let view = api.view(Freshness::Linearizable).await?;
    let heard = ask_all(api, &view.state, false).await;
    let silent = silent(&view.state, &heard);
    let mut rows = volume_rows::rows(&view.state, heard);
    let is_on_member = |row: &wire::VolumeRow| row.name == wanted.0 && !row.hostname.is_empty();
    if candidates == Candidates::PreferMembers && rows.iter().any(is_on_member) {
        rows.retain(is_on_member);
    }
    let row = volume_rows::only(rows, &silent, wanted)?;
    if row.answered || row.hostname.is_empty() {
        return Ok(row);
    }
    let why = silent.iter().find(|node| node.node_id == row.node_id);
    let why = why.map_or("it was not asked", |node| &node.why);
    let text = format!(
        "volume {} is on node {}, which cannot be reached: {why}",
        row.name, row.hostname
    );
    Err(Status::failed_precondition(text))
}

pub(super) fn node_of(row: &wire::VolumeRow) -> Result<NodeId, Status> {
    row.node_id
        .parse()
        .map_err(|_| Status::internal("a volume has no node"))
}

fn in_use(row: &wire::VolumeRow, who: &str) -> Status {
    Status::failed_precondition(format!(
        "volume {} on node {} is in use by {who}: remove that first",
        row.name, row.hostname
    ))
}

/// Fails if a container on the node holds the volume: a task container that has not ended, or any container
/// that is not a task.
fn refuse_used(row: &wire::VolumeRow) -> Result<(), Status> {
    let users = row.seen.iter().flat_map(|seen| &seen.users);
    let mut holding = users.filter(|user| !user.ended || user.task_id.is_empty());
    match holding.next() {
        None => Ok(()),
        Some(user) => Err(in_use(row, &format!("container {}", user.container))),
    }
}
