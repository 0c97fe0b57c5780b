//! Handles `MeasureTasks`: queries the agents concurrently for the resource usage of tasks, and lists the
//! nodes that did not respond.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use shoal_core::state::State;
use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::task::Task;
use shoal_proto::wire;
use tonic::{Request, Response, Status};

use super::{Answer, node, task};
use crate::api::dispatcher::{BulkAnswer, Question, ask_once};
use crate::api::read::Freshness;
use crate::api::{Api, refs};

/// Maximum number of services, nodes and tasks in one request.
const REFS_MAX: usize = 1_000;

pub(super) async fn measure(
    api: &Api,
    request: Request<wire::MeasureTasksRequest>,
) -> Answer<wire::TasksMeasured> {
    let refs = request.into_inner().refs;
    if refs.len() > REFS_MAX {
        let text = format!("{} things are named: at most {REFS_MAX} are taken", refs.len());
        return Err(Status::invalid_argument(text));
    }
    let view = api.view(Freshness::of(false)).await?;
    let state = &view.state;
    let wanted = wanted(api, state, &refs)?;
    let mut on: BTreeMap<NodeId, BTreeMap<TaskId, Arc<Task>>> = BTreeMap::new();
    for task in wanted {
        if let Some(node) = task.plan.node.filter(|_| !task.status.state.is_terminal()) {
            on.entry(node).or_default().insert(task.id, task);
        }
    }
    let answers = join_all(on.keys().map(|node| ask_once(api, *node, Question::Usage))).await;
    let mut measured = wire::TasksMeasured::default();
    for ((node, tasks), answer) in on.iter().zip(answers) {
        match answer {
            Ok(BulkAnswer::Usage(usage)) => measured.tasks.extend(named(state, tasks, usage.tasks)),
            Ok(_) => measured
                .missing
                .push(missing(state, *node, "its agent answers something else")),
            Err(words) => measured.missing.push(missing(state, *node, &words)),
        }
    }
    Ok(Response::new(measured))
}

fn wanted(api: &Api, state: &State, refs: &[String]) -> Result<Vec<Arc<Task>>, Status> {
    if refs.is_empty() {
        return Ok(state.tasks().cloned().collect());
    }
    let mut found = Vec::new();
    for wanted in refs {
        if let Ok(service) = refs::service(state, wanted) {
            found.extend(state.tasks_of_service(service.id).cloned());
        } else if let Ok(node) = node::meant(api, state, wanted) {
            found.extend(state.tasks_on_node(node.id).cloned());
        } else if let Some(task) = task::by_name(state, wanted).or_else(|| refs::task(state, wanted).ok()) {
            found.push(task);
        } else {
            return Err(Status::not_found(format!(
                "no service, node or task {wanted:?} is known: `shoal service ls` and `shoal node ls` list them{}",
                refs::near_service(state, wanted)
            )));
        }
    }
    Ok(found)
}

/// Keeps the usage entries of the requested tasks, and adds task and node names to them.
fn named(
    state: &State,
    tasks: &BTreeMap<TaskId, Arc<Task>>,
    usage: Vec<wire::TaskUsage>,
) -> Vec<wire::MeasuredTask> {
    let one = |usage: wire::TaskUsage| {
        let task = tasks.get(&usage.task_id.parse::<TaskId>().ok()?)?;
        let node = task.plan.node.and_then(|id| state.node(id));
        Some(wire::MeasuredTask {
            name: task::name(state, task),
            node_name: node.map(|node| node.name().into_owned()).unwrap_or_default(),
            usage: Some(usage),
        })
    };
    usage.into_iter().filter_map(one).collect()
}

fn missing(state: &State, node: NodeId, why: &str) -> String {
    let name = state
        .node(node)
        .map_or_else(|| node.to_string(), |node| node.name().into_owned());
    format!("the tasks of node {name} are missing: {why}")
}
