//! Handles `GetExplanation` (`shoal why`): resolves the reference, gets the explanation from
//! `shoal_core::explain`, and adds facts that only this manager holds in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_core::explain::resource::{ResourceKind, Shortfall};
use shoal_core::explain::{
    ExplainContext, Explanation, Fix, Issue, LISTED_MAX, NodeFilterResult, TimelineEntry,
};
use shoal_core::short_list;
use shoal_core::state::{State, fold_name};
use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::object::node::Node;
use shoal_proto::wire;
use tonic::{Code, Request, Status};

use super::{node, task};
use crate::api::read::ReadView;
use crate::api::write::split_request;
use crate::api::{Api, refs};
use crate::names::{task_name, with_names};
use crate::rpc::{RpcResult, error};

/// Maximum number of task names in one fact.
const TASK_NAMES_MAX: usize = 5;

/// The object to explain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExplainTarget {
    Task(TaskId),
    Service(ServiceId),
    Node(NodeId),
}

pub(super) async fn explain(
    api: &Api,
    request: Request<wire::GetExplanationRequest>,
) -> RpcResult<wire::Explanation> {
    let (caller, request) = split_request(request)?;
    let view = api.view(request.stale).await?;
    let target = ExplainTarget::resolve(api, &view.state, &request)?;
    let (state, now) = (Arc::clone(&view.state), api.store.leader.now());
    let fault = match target {
        ExplainTarget::Node(id) => view.status().host_fault(id),
        ExplainTarget::Task(_) | ExplainTarget::Service(_) => None,
    };
    // The explanation scans all nodes and tasks, which is too slow for an async worker thread.
    let explanation = tokio::task::spawn_blocking(move || {
        let context = ExplainContext::new(&state, now);
        match target {
            ExplainTarget::Task(id) => context.explain_task(id),
            ExplainTarget::Service(id) => context.explain_service(id),
            ExplainTarget::Node(id) => context.explain_node(id).map(|mut explanation| {
                explanation.facts.splice(..0, fault);
                explanation
            }),
        }
    });
    let explanation = explanation.await.map_err(error::internal)?;
    let mut explanation =
        explanation.ok_or_else(|| Status::not_found(format!("{:?} no longer exists", request.r#ref)))?;
    if let ExplainTarget::Service(id) = target {
        explanation
            .facts
            .splice(..0, view.status().path_faults_of_service(id));
        add_routes(
            &mut explanation,
            &view,
            id,
            &fold_name(&request.r#ref),
            caller.restricted().is_none(),
        );
        if let Some(service) = view.state.service(id) {
            explanation.add_log_fix(&view.state, &view.status(), service);
        }
    }
    explanation.facts.extend(unreplicated_facts(api, &view, target));
    Ok(view.respond(explanation_to_wire(&view, target, explanation)))
}

/// Adds the service's routes or, if `reference` is one of its hosts, all routes of that host.
fn add_routes(
    explanation: &mut Explanation,
    view: &ReadView,
    id: ServiceId,
    reference: &str,
    is_admin: bool,
) {
    if view
        .state
        .services_of_host(reference)
        .any(|service| service.id == id)
    {
        for service in view.state.services_of_host(reference) {
            explanation.add_routes(&view.status(), service, Some(reference), is_admin);
        }
    } else if let Some(service) = view.state.service(id) {
        explanation.add_routes(&view.status(), service, None, is_admin);
    }
}

fn routed_hosts(state: &State) -> Vec<&str> {
    let live = state.services().filter(|service| service.removed_at.is_none());
    let routes = live.flat_map(|service| &service.settings.routes);
    routes.flat_map(|route| route.hosts()).collect()
}

impl ExplainTarget {
    fn resolve(api: &Api, state: &State, request: &wire::GetExplanationRequest) -> Result<Self, Status> {
        let reference = request.r#ref.as_str();
        let resolved = match request.kind.as_str() {
            "task" => return Self::task(state, reference),
            "service" => return Self::service(state, reference),
            "node" => return Self::node(api, state, reference),
            "" if reference.is_empty() => {
                let message = "a task (such as web.2), service or node is required";
                return Err(Status::invalid_argument(message));
            }
            "" => Self::resolve_any_kind(api, state, reference)?,
            other => {
                let message = format!("invalid kind {other:?}: expected task, service or node");
                return Err(Status::invalid_argument(message));
            }
        };
        match resolved.as_slice() {
            [candidate] => Ok(*candidate),
            [] => Err(Status::not_found(format!(
                "service, node or task {reference:?} not found: list them with `shoal service ls`, `shoal \
                 node ls` and `shoal service ps SERVICE`{}",
                refs::suggest_service_or_node(state, reference, &routed_hosts(state))
            ))),
            several => {
                let kinds: Vec<&str> = several.iter().map(|candidate| candidate.kind()).collect();
                Err(Status::invalid_argument(format!(
                    "{reference:?} is ambiguous: it may mean a {}; select one with --kind",
                    kinds.join(" or a ")
                )))
            }
        }
    }

    /// Returns all objects with this name, or else a service of this routed host, or else all with this partial id.
    fn resolve_any_kind(api: &Api, state: &State, reference: &str) -> Result<Vec<Self>, Status> {
        let mut named = Vec::new();
        named.extend(
            state
                .service_named(reference)
                .map(|service| Self::Service(service.id)),
        );
        let is_named = |node: &Node| fold_name(&node.name()) == fold_name(reference);
        if reference == "self" || state.nodes().any(|node| is_named(node)) {
            named.push(Self::node(api, state, reference)?);
        }
        let task = task::by_name(state, reference);
        named.extend(task.map(|task| Self::Task(task.id)));
        if !named.is_empty() {
            return Ok(named);
        }
        if let Some(service) = state.services_of_host(&fold_name(reference)).next() {
            return Ok(vec![Self::Service(service.id)]);
        }
        let by_id = [
            Self::service(state, reference),
            Self::node(api, state, reference),
            Self::task(state, reference),
        ];
        let mut resolved = Vec::new();
        for candidate in by_id {
            match candidate {
                Ok(candidate) => resolved.push(candidate),
                // The reference may still match another kind of object.
                Err(status) if status.code() == Code::NotFound => {}
                Err(status) => return Err(status),
            }
        }
        Ok(resolved)
    }

    fn task(state: &State, reference: &str) -> Result<Self, Status> {
        let resolved = task::by_name(state, reference).map_or_else(|| refs::task(state, reference), Ok)?;
        Ok(Self::Task(resolved.id))
    }

    fn service(state: &State, reference: &str) -> Result<Self, Status> {
        Ok(Self::Service(refs::service_or_removed(state, reference)?.id))
    }

    fn node(api: &Api, state: &State, reference: &str) -> Result<Self, Status> {
        Ok(Self::Node(node::resolve(api, state, reference)?.id))
    }

    const fn kind(self) -> &'static str {
        match self {
            Self::Task(_) => "task",
            Self::Service(_) => "service",
            Self::Node(_) => "node",
        }
    }

    fn id(self) -> String {
        match self {
            Self::Task(id) => id.to_string(),
            Self::Service(id) => id.to_string(),
            Self::Node(id) => id.to_string(),
        }
    }
}

/// Returns facts that are not replicated: the agents' latest progress reports, or a node's lag.
fn unreplicated_facts(api: &Api, view: &ReadView, target: ExplainTarget) -> Vec<String> {
    match target {
        ExplainTarget::Task(id) => {
            let progress = task::reported_progress(api, [id]);
            let has_ended = view
                .state
                .task(id)
                .is_none_or(|task| task.status.state.is_terminal());
            let report = progress.get(&id).filter(|_| !has_ended);
            report
                .map(|report| format!("its agent reports: {report}"))
                .into_iter()
                .collect()
        }
        ExplainTarget::Service(id) => {
            let tasks = view.state.tasks_of_service(id);
            let active = tasks.filter(|task| !task.status.state.is_terminal());
            let active: BTreeSet<TaskId> = active.map(|task| task.id).collect();
            let progress = task::reported_progress(api, active.into_iter().rev().take(LISTED_MAX));
            let mut by_report: BTreeMap<String, Vec<String>> = BTreeMap::new();
            for (id, report) in progress {
                let name = view.state.task(id).map(|task| task_name(&view.state, task));
                by_report
                    .entry(with_names(&view.state, &report))
                    .or_default()
                    .extend(name);
            }
            by_report
                .into_iter()
                .map(|(report, names)| {
                    format!("reported for {}: {report}", short_list(names, TASK_NAMES_MAX))
                })
                .collect()
        }
        ExplainTarget::Node(id) => {
            let ack_timeout = std::time::Duration::from_millis(view.state.cluster_spec().ack_timeout_ms);
            let lagging = api.dispatcher.sessions.lagging(ack_timeout).into_iter();
            lagging
                .filter(|(node, _)| *node == id)
                .map(|(_, since)| {
                    let since = since.as_secs();
                    format!("it is lagging: it has not applied the assignments sent {since} s ago")
                })
                .collect()
        }
    }
}

fn explanation_to_wire(
    view: &ReadView,
    target: ExplainTarget,
    explanation: Explanation,
) -> wire::Explanation {
    wire::Explanation {
        kind: target.kind().to_owned(),
        id: target.id(),
        name: explanation.name,
        summary: explanation.summary,
        facts: explanation.facts,
        verdicts: explanation
            .node_results
            .into_iter()
            .map(node_result_to_wire)
            .collect(),
        verdicts_left_out: explanation.node_results_omitted as u64,
        fixes: explanation.fixes.into_iter().map(fix_to_wire).collect(),
        matters: explanation
            .issues
            .into_iter()
            .map(|issue| issue_to_wire(&view.state, issue))
            .collect(),
        causes: explanation.causes.into_iter().map(cause_to_wire).collect(),
        index: view.index(),
    }
}

fn node_result_to_wire(result: NodeFilterResult) -> wire::NodeVerdict {
    wire::NodeVerdict {
        node_id: result.node.to_string(),
        hostname: result.name,
        words: result.messages,
        shortfalls: result.shortfalls.iter().map(shortfall_to_wire).collect(),
    }
}

fn shortfall_to_wire(shortfall: &Shortfall) -> wire::Shortfall {
    let resource = match shortfall.kind {
        ResourceKind::Cpus => "cpus",
        ResourceKind::Memory => "memory",
        ResourceKind::Pids => "pids",
    };
    wire::Shortfall {
        what: resource.to_owned(),
        needs: shortfall.needed,
        free: shortfall.free,
        has: shortfall.capacity,
        missing: shortfall.missing,
    }
}

fn fix_to_wire(fix: Fix) -> wire::Fix {
    wire::Fix {
        words: fix.description,
        commands: fix.commands,
    }
}

fn issue_to_wire(state: &State, issue: Issue) -> wire::Matter {
    let node = issue.node.and_then(|id| state.node(id));
    wire::Matter {
        name: issue.name,
        task_id: issue.task.map(|id| id.to_string()).unwrap_or_default(),
        node_id: issue.node.map(|id| id.to_string()).unwrap_or_default(),
        node_name: node.map(|node| node.name().into_owned()).unwrap_or_default(),
        stands: issue.status,
        reason: issue.reason,
    }
}

fn cause_to_wire(cause: TimelineEntry) -> wire::CausalLink {
    wire::CausalLink {
        at_ms: cause.at.as_ms(),
        what: cause.description,
    }
}
