//! The Docker API's `/nodes` routes, translated to gRPC calls. A node's `plan` holds the settings that
//! operators choose, and its `status` holds the agent's reports.

use http::StatusCode;
use serde_json::{Value, json};
use shoal_proto::object::node::{Node, NodeDescription, NodeState};
use shoal_proto::spec::generic::ResourceAmount;
use shoal_proto::wire;

use super::{SwarmObject, swarm};
use crate::cluster::{Cluster, from_wire, get_request, list_request, request_id, rpc};
use crate::filters::Filters;
use crate::json::{StringMap, json_objects};
use crate::request::ApiRequest;
use crate::response::{self, ApiError, ApiResult, Response};

/// Docker's filter keys, each with its gRPC key.
const FILTERS: [(&str, &str); 5] = [
    ("id", "id"),
    ("name", "name"),
    ("role", "role"),
    ("label", "engine.label"),
    ("node.label", "node.label"),
];

json_objects! {
    struct NodeSpec {
        "Name" name: String,
        "Labels" labels: Option<StringMap>,
        "Role" role: String,
        "Availability" availability: String,
    }
}

pub(super) async fn list(cluster: &Cluster, request: &ApiRequest) -> ApiResult<Response> {
    let filters = Filters::parse(
        &request.query,
        &["id", "name", "role", "label", "node.label", "membership"],
    )?;
    let mut nodes = fetch(cluster, filters.to_grpc(&FILTERS)).await?;
    // A node never waits to be accepted.
    if !filters.allows("membership", "accepted") {
        nodes.clear();
    }
    Ok(response::json(&nodes))
}

pub(super) async fn inspect(cluster: &Cluster, name_or_id: &str) -> ApiResult<Response> {
    // Only the list has the status of managers.
    let id = rpc!(cluster, get_node, get_request(name_or_id))?.id;
    let node = fetch(cluster, vec![format!("id={id}")]).await?.pop();
    let node = node.ok_or_else(|| ApiError::not_found(format!("node {name_or_id:?} not found")))?;
    Ok(response::json(&node))
}

pub(super) async fn update(cluster: &Cluster, request: &ApiRequest, name_or_id: &str) -> ApiResult<Response> {
    let requested: NodeSpec = request.json(&[])?;
    let node = Node::try_from(rpc!(cluster, get_node, get_request(name_or_id))?)?;
    request.check_object_version(&format!("node {}", node.name()), node.meta.version)?;
    // In the gRPC request, an empty string leaves a value unchanged.
    let if_changed = |requested: &str, current: String| match requested.to_ascii_lowercase() {
        requested if requested == current => String::new(),
        requested => requested,
    };
    let labels = requested.labels.unwrap_or_default();
    let removed_labels = node.plan.labels.keys().filter(|key| !labels.contains_key(*key));
    let is_renamed = requested.name != node.plan.docker_name;
    let update = wire::UpdateNodeRequest {
        docker_name: is_renamed.then_some(requested.name),
        request_id: request_id(),
        r#ref: node.id.to_string(),
        version: node.meta.version,
        availability: if_changed(&requested.availability, node.plan.availability.to_string()),
        role: if_changed(&requested.role, node.plan.desired_role.to_string()),
        labels_rm: removed_labels.cloned().collect(),
        labels_add: labels
            .into_iter()
            .filter(|(key, value)| node.plan.labels.get(key) != Some(value))
            .collect(),
        ..wire::UpdateNodeRequest::default()
    };
    rpc!(cluster, update_node, update)?;
    Ok(response::empty(StatusCode::OK))
}

pub(super) async fn remove(cluster: &Cluster, request: &ApiRequest, name_or_id: &str) -> ApiResult<Response> {
    let removal = wire::RemoveNodeRequest {
        request_id: request_id(),
        r#ref: name_or_id.to_owned(),
        force: request.query.flag("force"),
        detach: false,
    };
    rpc!(cluster, remove_node, removal)?;
    Ok(response::empty(StatusCode::OK))
}

async fn fetch(cluster: &Cluster, filters: Vec<String>) -> ApiResult<Vec<SwarmObject<Value>>> {
    let rows = rpc!(cluster, list_nodes, list_request(filters))?.nodes;
    // A rotation ends only when every node has switched. Until then, a node's issuer is unknown here.
    let ca = cluster.local_status().await?.ca.unwrap_or_default();
    let tls_info = match ca.rotation.is_empty() {
        true => swarm::tls_info(&ca),
        false => json!({"TrustRoot": ca.roots}),
    };
    rows.into_iter().map(|row| to_json(row, &tls_info)).collect()
}

fn to_json(row: wire::NodeRow, tls_info: &Value) -> ApiResult<SwarmObject<Value>> {
    let node: Node = from_wire(row.node)?;
    let mut fields = json!({
        "Spec": NodeSpec {
            name: node.plan.docker_name.clone(),
            labels: Some(node.plan.labels.clone()),
            role: node.plan.desired_role.to_string(),
            availability: node.plan.availability.to_string(),
        },
        "Description": description(&node.status.description.clone().unwrap_or_default()),
        "Status": {
            "State": state_name(node.status.state),
            "Addr": node.status.addr.map(|address| address.to_string()).unwrap_or_default(),
        },
    });
    fields["Description"]["TLSInfo"] = tls_info.clone();
    if let Some(reason) = &node.status.reason {
        fields["Status"]["Message"] = reason.to_string().into();
    }
    if let Some(manager) = row.manager {
        let reachability = if manager.reachable {
            "reachable"
        } else {
            "unreachable"
        };
        fields["ManagerStatus"] = json!({"Reachability": reachability, "Addr": manager.addr});
        // Ansible treats the presence of the key as leadership.
        if manager.leader {
            fields["ManagerStatus"]["Leader"] = true.into();
        }
    }
    Ok(SwarmObject::new(node.id, &node.meta, fields))
}

pub(super) const fn state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Unknown => "unknown",
        NodeState::Ready => "ready",
        NodeState::Down | NodeState::EngineDown => "down",
    }
}

fn description(description: &NodeDescription) -> Value {
    // Shoal stores a plugin as `volume/local`, and Docker shows its type as `Volume`.
    let plugins = description.plugins.iter().filter_map(|plugin| {
        let (kind, name) = plugin.split_once('/')?;
        let (initial, rest) = kind.split_at_checked(1)?;
        Some(json!({"Type": initial.to_ascii_uppercase() + rest, "Name": name}))
    });
    let mut generic = Vec::new();
    for (kind, amount) in description.generic.iter().flatten() {
        match amount {
            ResourceAmount::Count(count) => {
                generic.push(json!({"DiscreteResourceSpec": {"Kind": kind, "Value": count}}));
            }
            ResourceAmount::Named(names) => {
                generic.extend(
                    names
                        .iter()
                        .map(|name| json!({"NamedResourceSpec": {"Kind": kind, "Value": name}})),
                );
            }
        }
    }
    json!({
        "Hostname": description.hostname,
        "Platform": {"Architecture": description.arch, "OS": description.os},
        "Resources": {
            "NanoCPUs": description.resources.nano_cpus,
            "MemoryBytes": description.resources.memory_bytes,
            "GenericResources": generic,
        },
        "Engine": {
            "EngineVersion": description.engine_version,
            "Labels": description.engine_labels,
            "Plugins": plugins.collect::<Vec<_>>(),
        },
    })
}
