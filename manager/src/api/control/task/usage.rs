//! Handles the calls that query agents for values that the cluster does not store: the usage of tasks and hosts, and the
//! results of health checks.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use shoal_core::state::State;
use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::node::Node;
use shoal_proto::object::task::Task;
use shoal_proto::wire;
use tonic::{Request, Response, Status};

use crate::api::control::{node, task};
use crate::api::redact::Redactor;
use crate::api::task_access::connected_node;
use crate::api::{Api, refs};
use crate::dispatcher::{AgentRequest, AgentResponse};
use crate::names::{node_name, task_name};
use crate::rpc::RpcResult;

/// Maximum number of services, nodes and tasks in one request.
const REFS_MAX: usize = 1_000;

/// Queries the agents concurrently, and lists the nodes that did not respond.
pub(crate) async fn measure(
    api: &Api,
    request: Request<wire::MeasureTasksRequest>,
) -> RpcResult<wire::TasksMeasured> {
    let refs = request.into_inner().refs;
    if refs.len() > REFS_MAX {
        let text = format!(
            "too many services, nodes or tasks ({}): the limit is {REFS_MAX}",
            refs.len()
        );
        return Err(Status::invalid_argument(text));
    }
    let view = api.linearizable_view().await?;
    let state = &view.state;
    let selected = select_tasks(api, state, &refs)?;
    // Group the tasks that have not ended by node, and query each of those nodes once.
    let mut by_node: BTreeMap<NodeId, BTreeMap<TaskId, Arc<Task>>> = BTreeMap::new();
    for task in selected {
        if let Some(node) = task.plan.node.filter(|_| !task.status.state.is_terminal()) {
            by_node.entry(node).or_default().insert(task.id, task);
        }
    }
    if refs.is_empty() {
        // A node without tasks may still run a proxy.
        for node in state
            .nodes()
            .filter(|node| api.dispatcher.ingress.is_serving(node.id))
        {
            by_node.entry(node.id).or_default();
        }
    }
    let responses = join_all(
        by_node
            .keys()
            .map(|node| api.dispatcher.query_agent(*node, AgentRequest::Measure(true))),
    )
    .await;
    // An agent reports on all of its tasks. A node that fails adds a message instead of failing the request.
    let mut measured = wire::TasksMeasured::default();
    for ((node, tasks), response) in by_node.iter().zip(responses) {
        let error = match response {
            Ok(AgentResponse::Usage(usage)) => {
                measured.tasks.extend(measured_rows(state, tasks, usage.tasks));
                if refs.is_empty() && !usage.ingress_requests.is_empty() {
                    measured.proxies.push(wire::ProxyRequests {
                        node_name: node_name(state, *node),
                        requests: usage.ingress_requests,
                    });
                }
                continue;
            }
            _ if tasks.is_empty() => continue,
            Ok(_) => "its agent sent an unexpected response".to_owned(),
            Err(error) => error.to_string(),
        };
        let name = node_name(state, *node);
        let message = format!("no usage data for the tasks on node {name}: {error}");
        measured.missing.push(message);
    }
    Ok(Response::new(measured))
}

pub(crate) async fn host(api: &Api, request: Request<wire::GetRequest>) -> RpcResult<wire::HostUsage> {
    let node = node::resolve(api, &api.state(), &request.into_inner().r#ref)?;
    match query(api, &node, AgentRequest::MeasureHost(true)).await? {
        AgentResponse::HostUsage(usage) => Ok(Response::new(usage)),
        _ => Err(Status::internal("the agent sent an unexpected response")),
    }
}

pub(crate) async fn health_log(api: &Api, request: Request<wire::GetRequest>) -> RpcResult<wire::HealthLog> {
    let (redactor, state) = (Redactor::for_request(&request)?, api.state());
    let task = refs::task(&state, &request.into_inner().r#ref)?;
    let node = connected_node(api, &state, &task)?;
    match query(api, &node, AgentRequest::ReadHealthLog(task.id.to_string())).await? {
        AgentResponse::HealthLog(log) => {
            Ok(Response::new(redactor.health_log(&state, task.plan.service, log)))
        }
        _ => Err(Status::internal("the agent sent an unexpected response")),
    }
}

async fn query(api: &Api, node: &Node, request: AgentRequest) -> Result<AgentResponse, Status> {
    let response = api.dispatcher.query_agent(node.id, request).await;
    response.map_err(|error| Status::failed_precondition(format!("node {}: {error}", node.name())))
}

/// Resolves each reference to the tasks of a service, the tasks on a node, or one task. Without references,
/// returns all tasks.
fn select_tasks(api: &Api, state: &State, refs: &[String]) -> Result<Vec<Arc<Task>>, Status> {
    if refs.is_empty() {
        return Ok(state.tasks().cloned().collect());
    }
    let mut tasks = Vec::new();
    for reference in refs {
        if let Ok(service) = refs::service(state, reference) {
            tasks.extend(state.tasks_of_service(service.id).cloned());
        } else if let Ok(node) = node::resolve(api, state, reference) {
            tasks.extend(state.tasks_on_node(node.id).cloned());
        } else if let Some(task) =
            task::by_name(state, reference).or_else(|| refs::task(state, reference).ok())
        {
            tasks.push(task);
        } else {
            return Err(Status::not_found(format!(
                "service, node or task {reference:?} not found: list them with `shoal service ls` and \
                 `shoal node ls`{}",
                refs::suggest_service_or_node(state, reference, &[])
            )));
        }
    }
    Ok(tasks)
}

/// Keeps the usage entries of the requested tasks, and adds the names and the CPU limit to them.
fn measured_rows(
    state: &State,
    tasks: &BTreeMap<TaskId, Arc<Task>>,
    usage: Vec<wire::TaskUsage>,
) -> Vec<wire::MeasuredTask> {
    let to_row = |usage: wire::TaskUsage| {
        let task = tasks.get(&usage.task_id.parse::<TaskId>().ok()?)?;
        let node = task.plan.node.and_then(|id| state.node(id));
        Some(wire::MeasuredTask {
            name: task_name(state, task),
            node_name: node.map(|node| node.name().into_owned()).unwrap_or_default(),
            usage: Some(usage),
            limit_nano_cpus: state
                .template_of(task)
                .map_or(0, |template| template.resources.limits.nano_cpus),
        })
    };
    usage.into_iter().filter_map(to_row).collect()
}
