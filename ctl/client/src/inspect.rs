//! JSON for the `inspect` commands. Uses Docker's field names, so that scripts written for Swarm keep
//! working.

pub mod release;
mod schedule;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde_json::{Value, json};
use shoal_docker_api::spec::inspect as docker;
use shoal_proto::id::NetworkId;
use shoal_proto::object::content::ContentVersion;
use shoal_proto::object::health::Health;
use shoal_proto::object::node::NodeState;
use shoal_proto::object::service::{DEFAULT_DRAIN_MS, ServiceSettings, ServiceSpec, TaskTemplate};
use shoal_proto::object::stack::StackFailureAction;
use shoal_proto::object::update::{Rollout, RolloutDirection, RolloutState};
use shoal_proto::object::{Actor, Meta};
use shoal_proto::spec::dependency::Dependency;
use shoal_proto::spec::generic::{GenericResources, ResourceAmount};
use shoal_proto::spec::route::{HeaderEdit, Route};
use shoal_proto::spec::separation::Separation;
use shoal_text::content_template::TEMPLATE_DRIVER;

use crate::api::{ContentRow, NetworkRow, NodeRow, ServiceDetail, StackRevisionDetail};

/// Nanoseconds per millisecond. Docker reports durations in nanoseconds.
pub const NANOS_PER_MS: u64 = 1_000_000;

/// JSON pointers to the fields that hold a reason. A reason may mention nodes by id, which the caller
/// replaces with their names.
pub const REASONS: &[&str] = &[
    "/UpdateStatus/Message",
    "/UpdateStatus/StopFirst",
    "/Status/Message",
    "/Outcome/Reason",
];

/// Formats objects as a pretty-printed JSON array, as Docker does.
pub fn to_pretty_json(objects: Vec<Value>) -> String {
    let text = serde_json::to_string_pretty(&Value::Array(objects)).expect("a JSON value serializes");
    format!("{text}\n")
}

/// Returns the display name of an actor.
pub fn actor(actor: &Actor) -> String {
    match actor {
        Actor::Leader => "shoal".to_owned(),
        Actor::Operator(name) => name.clone(),
        Actor::Node(node) => format!("node {node}"),
    }
}

/// Formats a timestamp as RFC 3339.
pub fn time(at: shoal_proto::time::Timestamp) -> String {
    let ms = i64::try_from(at.as_ms()).unwrap_or(i64::MAX);
    jiff::Timestamp::from_millisecond(ms)
        .map(|t| t.to_string())
        .unwrap_or_default()
}

/// Converts an object's health to JSON.
pub fn health(health: &Health) -> Value {
    json!({"State": health.state.as_str(), "Reason": health.reason, "Since": time(health.since)})
}

fn common_fields(id: String, meta: &Meta) -> Value {
    json!({
        "ID": id,
        "Version": {"Index": meta.version},
        "CreatedAt": time(meta.created_at),
        "UpdatedAt": time(meta.updated_at),
        "UpdatedBy": actor(&meta.cause.actor),
    })
}

/// Adds the top-level fields of the object `more` to the object `base`.
fn merge(mut base: Value, more: Value) -> Value {
    if let (Value::Object(base), Value::Object(more)) = (&mut base, more) {
        base.extend(more);
    }
    base
}

fn dependency(dependency: &Dependency) -> Value {
    json!({
        "Service": dependency.service,
        "Condition": dependency.condition.to_string(),
        "Required": dependency.required,
        "Restart": dependency.restart,
    })
}

fn separation(rule: &Separation) -> Value {
    json!({"Service": rule.service, "Across": rule.across, "Required": !rule.is_preference})
}

/// Converts a service to JSON, including its settings, task template and update status.
pub fn service(detail: &ServiceDetail) -> Value {
    let service = &detail.row.service;
    let settings = &service.settings;
    let virtual_ip = |(network, address): &(NetworkId, Ipv4Addr)| {
        let mut entry = json!({"NetworkID": network.to_string(), "Addr": address.to_string()});
        if let Some(ipv6) = detail.row.ipv6_addresses.get(&network.to_string()) {
            entry["IPv6Addr"] = json!(ipv6);
        }
        entry
    };
    let virtual_ips: Vec<Value> = service.addresses.iter().map(virtual_ip).collect();
    let mut spec = service_spec(&service.name, &detail.revision.template, settings);
    spec["MinAvailable"] = json!(settings.min_available);
    spec["Drain"] = json!(settings.drain_ms.unwrap_or(DEFAULT_DRAIN_MS) * NANOS_PER_MS);
    spec["DependsOn"] = settings.depends_on.iter().map(dependency).collect();
    spec["Priority"] = json!(settings.priority);
    spec["ApartFrom"] = settings.apart_from.iter().map(separation).collect();
    spec["Rebalance"] = json!(!settings.stays_in_place);
    let marks = settings.data.iter();
    spec["Data"] = marks
        .map(|mark| (mark.path.clone(), mark.scope.to_string()))
        .collect();
    spec["Lease"] = json!(settings.lease_ms * NANOS_PER_MS);
    let endpoint = &spec["EndpointSpec"];
    merge(
        common_fields(service.id.to_string(), &service.meta),
        json!({
            "Spec": spec,
            "PreviousSpec": detail.previous.as_ref().map(|p| json!({"TaskTemplate": docker::task_spec(settings, &p.template)})),
            "Endpoint": {"Spec": {"Mode": endpoint["Mode"]}, "Ports": endpoint["Ports"], "VirtualIPs": virtual_ips},
            "UpdateStatus": service.rollout.as_ref().map(rollout),
            "Release": service.release.as_ref().map(|state| release::status(state, detail.row.release_left_ms)),
            "ScheduleSuspended": service.runs.as_ref().map(|runs| runs.is_suspended),
            "WaitsFor": service.waits_for.iter().map(dependency).collect::<Vec<_>>(),
            "ServiceStatus": {"RunningTasks": detail.row.running, "DesiredTasks": detail.row.desired, "CompletedTasks": detail.row.completed},
            "Revision": {"ID": detail.revision.id.to_string(), "Number": detail.revision.number, "Digest": detail.revision.digest.to_string()},
            "SettingWriters": service.setting_writers,
            "Health": health(&detail.row.status.health),
        }),
    )
}

/// Converts a stack revision to JSON, with the spec of each service. Secrets and configs appear by version,
/// never by content.
pub fn stack(detail: &StackRevisionDetail) -> Value {
    let spec = |service: &ServiceSpec| service_spec(&service.name, &service.template, &service.settings);
    let revision = &detail.revision;
    let outcome = revision.outcome.as_ref().map(|outcome| {
        json!({
            "Status": outcome.state.to_string(),
            "Since": time(outcome.since),
            "Service": outcome.failure.as_ref().map(|(service, _)| service),
            "Reason": outcome.failure.as_ref().map(|(_, reason)| reason.to_string()),
        })
    });
    json!({
        "ID": detail.id,
        "Name": detail.name,
        "Revision": revision.number,
        "Newest": detail.latest,
        "CreatedAt": time(revision.created_at),
        "By": revision.deployed_by,
        "Restores": revision.restores,
        "Commit": revision.commit.as_ref().map(|commit| &commit.id),
        "Dirty": revision.commit.as_ref().map(|commit| commit.is_dirty),
        "OnFailure": match revision.on_failure {
            StackFailureAction::Pause => "pause",
            StackFailureAction::Rollback => "rollback",
        },
        "Outcome": outcome,
        "Services": detail.services.iter().map(spec).collect::<Vec<_>>(),
        "PrunedServices": detail.pruned_services,
        "Networks": detail.names.networks,
        "ContentVersions": detail.names.versions,
    })
}

fn service_spec(name: &str, task: &TaskTemplate, settings: &ServiceSettings) -> Value {
    let mut spec = docker::service_spec(name, settings, task);
    spec["ReleaseConfig"] = json!(settings.release.as_deref().map(release::policy));
    spec["Routes"] = settings.routes.iter().map(route).collect();
    spec["Schedule"] = json!(settings.schedule.as_deref().map(schedule::job));
    spec["Backups"] = settings.backups.iter().map(schedule::backup).collect();
    spec
}

fn route(route: &Route) -> Value {
    let headers = |edits: &[HeaderEdit]| {
        Value::from_iter(edits.iter().map(|edit| (edit.name.clone(), json!(edit.value))))
    };
    json!({
        "Host": route.host,
        "Path": route.path,
        "Port": route.port,
        "HTTPS": !route.plain_http,
        "BasicAuth": route.basic_auth,
        "Allow": route.allow,
        "Sticky": route.sticky,
        "StripPrefix": route.strip_prefix,
        "RedirectFrom": route.redirect_from,
        "RequestHeaders": headers(&route.request_headers),
        "ResponseHeaders": headers(&route.response_headers),
        "Timeout": route.timeout_ms.map(|ms| ms.saturating_mul(1_000_000)),
    })
}

/// Converts the generic resources that a node advertises or a task holds to Docker's format, with one entry
/// per named resource.
pub fn generic_resources(resources: &GenericResources) -> Value {
    let convert = |(kind, amount): (&String, &ResourceAmount)| match amount {
        ResourceAmount::Count(count) => vec![json!({"DiscreteResourceSpec": {"Kind": kind, "Value": count}})],
        ResourceAmount::Named(names) => names
            .iter()
            .map(|name| json!({"NamedResourceSpec": {"Kind": kind, "Value": name}}))
            .collect(),
    };
    resources.iter().flat_map(convert).collect()
}

/// Builds `UpdateStatus`, with Swarm's state names.
fn rollout(rollout: &Rollout) -> Value {
    let state = match (rollout.direction, rollout.state) {
        (RolloutDirection::Update, RolloutState::Running) => "updating",
        (RolloutDirection::Update, RolloutState::Paused) => "paused",
        (RolloutDirection::Update, RolloutState::Completed) => "completed",
        (RolloutDirection::Rollback, RolloutState::Running) => "rollback_started",
        (RolloutDirection::Rollback, RolloutState::Paused) => "rollback_paused",
        (RolloutDirection::Rollback, RolloutState::Completed) => "rollback_completed",
    };
    json!({
        "State": state,
        "StartedAt": time(rollout.started_at),
        "CompletedAt": rollout.ended_at.map(time),
        "Message": rollout.reason.as_ref().map(ToString::to_string).unwrap_or_default(),
        "StopFirst": rollout.stop_first.as_ref().map(ToString::to_string),
    })
}

/// Converts a node to JSON.
pub fn node(row: &NodeRow) -> Value {
    let node = &row.node;
    let state = match node.status.state {
        NodeState::Unknown => "unknown",
        NodeState::Ready => "ready",
        NodeState::Down | NodeState::EngineDown => "down",
    };
    let description = node.status.description.as_ref().map(|d| {
        json!({
            "Hostname": d.hostname,
            "Platform": {"Architecture": d.arch, "OS": d.os},
            "Resources": {
                "NanoCPUs": d.resources.nano_cpus, "MemoryBytes": d.resources.memory_bytes, "Pids": d.resources.pids,
                "GenericResources": d.generic.as_ref().map(generic_resources),
            },
            "Engine": {"EngineVersion": d.engine_version, "Labels": d.engine_labels, "Plugins": d.plugins, "LiveRestore": d.live_restore},
            "AgentVersion": d.agent_version,
        })
    });
    let manager = node.plan.manager.as_ref().map(|planned| {
        let observed = row.manager.as_ref();
        let is_leader = observed.is_some_and(|status| status.leader);
        let is_reachable = observed.is_some_and(|status| status.reachable);
        let reachability = if is_reachable { "reachable" } else { "unreachable" };
        json!({"Addr": planned.addr, "Leader": is_leader, "Reachability": reachability})
    });
    merge(
        common_fields(node.id.to_string(), &node.meta),
        json!({
            "Spec": {"Labels": node.plan.labels, "Role": node.plan.role.to_string(), "Availability": node.plan.availability.to_string(),
                "Reserved": {"NanoCPUs": node.plan.reserved.nano_cpus, "MemoryBytes": node.plan.reserved.memory_bytes}},
            "Description": description,
            "Status": {
                "State": state,
                "Message": node.status.reason.as_ref().map(ToString::to_string).unwrap_or_default(),
                "Addr": node.status.addr.map(|a| a.to_string()).unwrap_or_default(),
                "Since": time(node.status.since),
            },
            "ManagerStatus": manager,
            "Health": health(&row.health),
        }),
    )
}

/// Converts one version of a secret or config to JSON, with the services that use it now (`UsedBy`) and
/// those that refer to it only in an older revision (`KeptFor`).
fn version(row: &ContentRow, version: &ContentVersion) -> Value {
    let users = |is_current: bool| -> Vec<&str> {
        let users = row.users.iter().filter(|user| user.version == version.number);
        let matching = users.filter(|user| user.is_current == is_current);
        matching.map(|user| user.service.as_str()).collect()
    };
    json!({
        "ID": version.id.to_string(),
        "Number": version.number,
        "Size": version.size_bytes,
        "CreatedAt": time(version.created_at),
        "Template": version.form.is_template(),
        "UsedBy": users(true),
        "KeptFor": users(false),
    })
}

/// Converts a secret or config to JSON. As in Docker, a config includes its latest data in base64, and a
/// secret has no data.
pub fn content(row: &ContentRow) -> Value {
    let mut spec = json!({"Name": row.name, "Labels": row.labels});
    let newest = row.versions.last();
    if newest.is_some_and(|newest| newest.form.is_template()) {
        spec["Templating"] = json!({"Name": TEMPLATE_DRIVER});
    }
    if let Some(data) = &row.data {
        spec["Data"] = json!(data_encoding::BASE64.encode(data));
    }
    merge(
        common_fields(row.id.clone(), &row.meta),
        json!({"Spec": spec, "Versions": row.versions.iter().map(|item| version(row, item)).collect::<Vec<_>>()}),
    )
}

/// Converts a network to JSON.
pub fn network(row: &NetworkRow) -> Value {
    let network = &row.network;
    let spec = &network.spec;
    let usage = row.usage.map(|(used, size)| json!({"Used": used, "Size": size}));
    let blocks: BTreeMap<String, String> = network
        .blocks
        .iter()
        .map(|(node, block)| (node.to_string(), block.subnet.to_string()))
        .collect();
    let allocated = network.subnet.map(|subnet| subnet.to_string());
    let subnet = allocated.unwrap_or_else(|| spec.subnet.clone());
    let mut ipam: Vec<Value> = Vec::new();
    if !subnet.is_empty() {
        ipam.push(json!({"Subnet": subnet, "Gateway": spec.gateway}));
    }
    if let Some(subnet) = row.ipv6_subnet() {
        let to_ipv6 = |gateway| row.prefix.map(|prefix| prefix.address(gateway).to_string());
        let gateway = spec.gateway.parse().ok().and_then(to_ipv6).unwrap_or_default();
        ipam.push(json!({"Subnet": subnet, "Gateway": gateway}));
    }
    merge(
        common_fields(network.id.to_string(), &network.meta),
        json!({
            "Name": spec.name,
            "Id": network.id.to_string(),
            "Scope": "cluster",
            "Driver": spec.driver,
            "EnableIPv4": true,
            "EnableIPv6": spec.ipv6,
            "Internal": spec.internal,
            "Attachable": spec.attachable,
            "Encrypted": spec.is_encrypted(),
            "IPAM": {"Config": ipam},
            "Addresses": usage,
            "NodeBlocks": blocks,
            "Options": spec.driver_options,
            "Labels": spec.labels,
        }),
    )
}
