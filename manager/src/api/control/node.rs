//! Node handlers: list, get and update.
//!
//! A node's plan is its configuration: role, availability, labels and reserved resources. An update edits the
//! plan, and the leader and the agent then act on it.

pub(super) mod remove;
mod role;

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_core::scheduler::node_view::NodeView;
use shoal_core::simulate::node_change_warnings;
use shoal_core::state::predicates::is_running;
use shoal_core::state::{State, Transaction};
use shoal_proto::id::NodeId;
use shoal_proto::limits::{KEY_BYTES_MAX, MAP_ENTRIES_MAX};
use shoal_proto::object::node::{Availability, Node, NodePlan, NodeRole};
use shoal_proto::object::reboot;
use shoal_proto::wire::{self, InvalidField};
use tonic::{Request, Response, Status};

use super::simulate::run_blocking;
use crate::api::filters::Filters;
use crate::api::read::ReadView;
use crate::api::write::{check_version, split_request};
use crate::api::{Api, managers, refs};
use crate::commit::WriteContext;
use crate::rpc::RpcResult;

const FILTERS: &[&str] = &[
    "id",
    "name",
    "label",
    "node.label",
    "engine.label",
    "membership",
    "role",
];

pub(super) async fn list(
    api: &Api,
    request: Request<wire::ListRequest>,
) -> RpcResult<wire::ListNodesResponse> {
    let (caller, request) = split_request(request)?;
    let contacted_node = caller.forwarded_by.unwrap_or(api.store.node);
    let filters = Filters::parse(&request.filters, FILTERS)?;
    filters.validate_values("role", &["manager", "worker"])?;
    filters.validate_values("membership", &["accepted"])?;
    let view = api.view(request.stale).await?;
    let managers = managers::rows(api, &view.state);
    let nodes = view.state.nodes().filter(|node| matches_filters(&filters, node));
    let nodes = nodes
        .map(|node| node_row(api, &view, &managers, node, contacted_node))
        .collect();
    Ok(view.respond(wire::ListNodesResponse {
        nodes,
        index: view.index(),
    }))
}

fn matches_filters(filters: &Filters, node: &Node) -> bool {
    let no_labels = BTreeMap::new();
    let engine_labels = node
        .status
        .description
        .as_ref()
        .map_or(&no_labels, |description| &description.engine_labels);
    filters.matches_id(&node.id.text())
        && filters.matches_name("name", &node.name())
        && filters.matches_labels("label", engine_labels)
        && filters.matches_labels("engine.label", engine_labels)
        && filters.matches_labels("node.label", &node.plan.labels)
        && filters.matches("role", |role| role == node.plan.role.to_string())
}

/// Builds a node's row for `node ls`. `silent_ms` is the time since its last heartbeat, which only the leader
/// knows. `contacted_node` is the manager that the client is connected to.
fn node_row(
    api: &Api,
    view: &ReadView,
    managers: &[wire::ManagerStatus],
    node: &Arc<Node>,
    contacted_node: NodeId,
) -> wire::NodeRow {
    let state = &view.state;
    let running = state
        .tasks_on_node(node.id)
        .filter(|task| is_running(state, task))
        .count();
    let id = node.id.to_string();
    wire::NodeRow {
        node: Some(node.as_ref().into()),
        manager: managers.iter().find(|manager| manager.node_id == id).cloned(),
        self_: node.id == contacted_node,
        tasks_running: running as u64,
        health: Some(view.status().node(node).into()),
        unreserved: Some((&NodeView::new(state, node).free(None)).into()),
        silent_ms: api
            .store
            .leader
            .with_seen(|seen, now| Some(now.ms_since(seen.node(node.id)?.last_heartbeat_at)))
            .flatten(),
    }
}

pub(super) async fn get(api: &Api, request: Request<wire::GetRequest>) -> RpcResult<wire::Node> {
    let request = request.into_inner();
    let view = api.view(request.stale).await?;
    let node = resolve(api, &view.state, &request.r#ref)?;
    Ok(view.respond(node.as_ref().into()))
}

/// Resolves a node reference. `self` is the node of the manager that serves the request, as in `docker node
/// inspect self`.
pub(super) fn resolve(api: &Api, state: &State, reference: &str) -> Result<Arc<Node>, Status> {
    if reference != "self" {
        return refs::node(state, reference);
    }
    let local_node = state.node(api.store.node).cloned();
    local_node.ok_or_else(|| Status::not_found("this manager's own node was not found"))
}

/// Changes a node's plan. A promotion or demotion also waits until the node has its new role.
pub(super) async fn update(api: &Api, request: Request<wire::UpdateNodeRequest>) -> RpcResult<wire::Done> {
    let (caller, request) = split_request(request)?;
    let context = WriteContext::new(&caller, &request.request_id, update_action(&request))?;
    let availabilities = [Availability::Active, Availability::Pause, Availability::Drain];
    let availability = parse_choice("availability", &request.availability, &availabilities)?;
    let role = parse_choice("role", &request.role, &[NodeRole::Worker, NodeRole::Manager])?;
    validate_labels(&request.labels_add)?;
    if request.dry_run {
        return preview(api, &request, availability, role).await;
    }
    if let Some(role) = role {
        let node = refs::node(&api.state(), &request.r#ref)?;
        role::check(api, &node, role).await?;
    }
    let mut promotion_token = None;
    let outcome = api
        .write(&context, |plan| {
            let node = refs::node(plan.state, &request.r#ref)?;
            check_version(&format!("node {}", node.id), request.version, node.meta.version)?;
            // Only an update that sets the availability cancels a pending removal.
            if node.plan.removing_since.is_some() && availability.is_none() {
                let name = node.name();
                return Err(Status::failed_precondition(format!(
                    "node {name} is being removed; to keep it, run `shoal node rm --cancel {name}`"
                )));
            }
            let mut transaction = Transaction::new();
            let mut next = apply_changes(&node.plan, &request)?;
            if role == Some(NodeRole::Manager) && node.plan.role == NodeRole::Worker {
                promotion_token = Some(role::create_promotion_token(&mut transaction, plan, &node)?);
            }
            next.availability = availability.unwrap_or(next.availability);
            // `node reboot` writes its label together with its own drain.
            if availability.is_some() && !request.labels_add.contains_key(reboot::LABEL) {
                reboot::keep_availability(&mut next);
            }
            next.desired_role = role.unwrap_or(next.desired_role);
            if next != node.plan {
                transaction.put(Node {
                    plan: next,
                    ..Node::clone(&node)
                });
            }
            Ok(transaction)
        })
        .await?;
    let mut done = outcome.to_done();
    if let Some(role) = role {
        let node = refs::node(&outcome.state, &request.r#ref)?.id;
        done.warnings = role::wait_for_role(api, node, role, promotion_token).await?;
    }
    Ok(Response::new(done))
}

/// Returns the command that makes this update, for the audit log and the node's last change.
fn update_action(request: &wire::UpdateNodeRequest) -> String {
    let text = |value: &String| Some(value.clone()).filter(|value| !value.is_empty());
    let settings = [
        ("availability", text(&request.availability)),
        ("role", text(&request.role)),
        (
            "reserve-cpu",
            request
                .reserved_nano_cpus
                .map(|nanos| (nanos as f64 / 1e9).to_string()),
        ),
        (
            "reserve-memory",
            request.reserved_memory_bytes.map(|bytes| bytes.to_string()),
        ),
    ];
    let settings = settings
        .into_iter()
        .filter_map(|(flag, value)| Some(format!("--{flag} {} ", value?)));
    let added = request
        .labels_add
        .iter()
        .map(|(key, value)| format!("--label-add {key}={value} "));
    let removed = request.labels_rm.iter().map(|key| format!("--label-rm {key} "));
    let flags: String = settings.chain(added).chain(removed).collect();
    format!("node update {flags}{}", request.r#ref)
}

/// Simulates an update, and warns of the services that it would interrupt.
async fn preview(
    api: &Api,
    request: &wire::UpdateNodeRequest,
    availability: Option<Availability>,
    role: Option<NodeRole>,
) -> RpcResult<wire::Done> {
    let (view, now) = (api.view(false).await?, api.store.leader.now());
    let node = refs::node(&view.state, &request.r#ref)?;
    let mut plan = apply_changes(&node.plan, request)?;
    plan.availability = availability.unwrap_or(plan.availability);
    if let Some(role) = role {
        (plan.role, plan.desired_role) = (role, role);
    }
    let warnings = run_blocking(api, &view.state, move |state| {
        node_change_warnings(state, &node, plan, now)
    });
    Ok(Response::new(wire::Done {
        warnings: warnings.await?,
        ..wire::Done::default()
    }))
}

/// Parses `text` as one of the `allowed` values. Empty text means that the field is not set.
fn parse_choice<T: ToString + Copy>(
    field: &str,
    text: &str,
    allowed: &[T],
) -> Result<Option<T>, InvalidField> {
    if text.is_empty() {
        return Ok(None);
    }
    let found = allowed.iter().find(|value| value.to_string() == text).copied();
    let names: Vec<String> = allowed.iter().map(ToString::to_string).collect();
    found
        .map(Some)
        .ok_or_else(|| InvalidField::new(field, format!("{text:?}: expected {}", names.join(", "))))
}

fn validate_labels(labels: &BTreeMap<String, String>) -> Result<(), InvalidField> {
    match labels
        .iter()
        .find(|(key, value)| key.is_empty() || key.len().max(value.len()) > KEY_BYTES_MAX)
    {
        None => Ok(()),
        Some((key, _)) => {
            let reason = format!(
                "invalid label {key:?}: the key must not be empty, and key and value are each limited to \
                 {KEY_BYTES_MAX} bytes"
            );
            Err(InvalidField::new("labels_add", reason))
        }
    }
}

/// Returns the plan with the requested labels and reservations, and without a pending removal.
fn apply_changes(plan: &NodePlan, changes: &wire::UpdateNodeRequest) -> Result<NodePlan, Status> {
    let mut next = plan.clone();
    next.removing_since = None;
    if let Some(name) = &changes.docker_name {
        if name.len() > shoal_proto::limits::HOSTNAME_MAX {
            return Err(Status::invalid_argument(
                "the node's Name is longer than a hostname may be",
            ));
        }
        next.docker_name.clone_from(name);
    }

    let reserved = &mut next.reserved;
    reserved.nano_cpus = changes.reserved_nano_cpus.unwrap_or(reserved.nano_cpus);
    reserved.memory_bytes = changes.reserved_memory_bytes.unwrap_or(reserved.memory_bytes);
    for label in &changes.labels_rm {
        if next.labels.remove(label).is_none() && !changes.labels_add.contains_key(label) {
            return Err(Status::not_found(format!("the node has no label {label:?}")));
        }
    }
    next.labels.extend(changes.labels_add.clone());
    if next.labels.len() > MAP_ENTRIES_MAX {
        let text = format!(
            "too many labels ({}): the limit is {MAP_ENTRIES_MAX} per node",
            next.labels.len()
        );
        return Err(Status::resource_exhausted(text));
    }
    Ok(next)
}
