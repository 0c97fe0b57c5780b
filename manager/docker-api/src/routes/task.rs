//! `/tasks`.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use futures::StreamExt as _;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use shoal_proto::id::NetworkId;
use shoal_proto::object::service::{HostPort, SlotKey, TaskTemplate};
use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::wire;

use super::network::{self, Networks};
use super::{SwarmObject, Version};
use crate::cluster::{Cluster, from_wire, get_request, rpc};
use crate::filters::Filters;
use crate::json::{StringMap, is_zero, json_objects};
use crate::list::json_array;
use crate::request::ApiRequest;
use crate::response::{self, ApiResult, Response};
use crate::spec::{model, write};
use crate::time::rfc3339;

/// Docker's filter keys, each with its gRPC key.
const GRPC_FILTERS: [(&str, &str); 6] = [
    ("id", "id"),
    ("name", "name"),
    ("service", "service"),
    ("node", "node"),
    ("label", "service-label"),
    ("_up-to-date", "up-to-date"),
];

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct TaskJson<'a> {
    labels: StringMap,
    spec: Option<&'a RawValue>,
    #[serde(rename = "ServiceID")]
    service: String,
    #[serde(skip_serializing_if = "is_zero")]
    slot: u64,
    #[serde(rename = "NodeID", skip_serializing_if = "is_zero")]
    node: Option<String>,
    status: Status,
    desired_state: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    networks_attachments: Vec<Attachment<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    job_iteration: Option<Version>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Attachment<'a> {
    network: &'a RawValue,
    addresses: [String; 1],
}

json_objects! {
    struct Status {
        "Timestamp" timestamp: String,
        "State" state: String,
        "Message" message: String,
        "Err" error: String,
        "ContainerStatus" container: Option<ContainerStatus>,
        "PortStatus" ports: Option<PortStatus>,
    }

    struct ContainerStatus {
        "ContainerID" id: String,
        "ExitCode" exit_code: Option<i64>,
    }

    struct PortStatus {
        "Ports" ports: Vec<model::Port>,
    }
}

/// The task spec of each revision, by revision id. Many tasks share one, so it is serialized once.
type Specs = BTreeMap<String, Box<RawValue>>;

/// The cluster's networks, each also serialized in the form in which a task lists it.
struct TaskNetworks {
    networks: Networks,
    json: BTreeMap<NetworkId, Box<RawValue>>,
}

pub(super) async fn list(cluster: &Cluster, request: &ApiRequest) -> ApiResult<Response> {
    let keys = [
        "id",
        "name",
        "service",
        "node",
        "label",
        "desired-state",
        "runtime",
        "_up-to-date",
    ];
    let filters = Filters::parse(&request.query, &keys)?;
    let query = wire::ListTasksRequest {
        filters: filters.to_grpc(&GRPC_FILTERS),
        stale: false,
    };
    let mut pages = rpc!(cluster, list_task_details, query)?;
    let Some(first_page) = pages
        .message()
        .await?
        .filter(|_| filters.allows("runtime", "container"))
    else {
        return Ok(response::json(&[(); 0]));
    };
    let networks = TaskNetworks::fetch(cluster).await?;
    let pages = futures::stream::iter([Ok(first_page)]).chain(pages);
    Ok(json_array(pages, move |page, array| {
        let specs = to_specs(page.templates)?;
        for row in page.tasks {
            let task = to_json(row, &specs, &networks)?;
            if filters.allows("desired-state", &task.fields.desired_state) {
                array.push(&task);
            }
        }
        Ok(())
    }))
}

pub(super) async fn inspect(cluster: &Cluster, id: &str) -> ApiResult<Response> {
    let detail = rpc!(cluster, get_task, get_request(id))?;
    let row = detail.row.unwrap_or_default();
    let task: Task = from_wire(row.task.clone())?;
    let templates = detail
        .template
        .map(|template| (task.plan.revision.to_string(), template));
    let specs = to_specs(templates.into_iter().collect())?;
    let networks = TaskNetworks::fetch(cluster).await?;
    Ok(response::json(&to_json(row, &specs, &networks)?))
}

impl TaskNetworks {
    async fn fetch(cluster: &Cluster) -> ApiResult<Self> {
        let networks = Networks::fetch(cluster).await?;
        let json = networks
            .iter()
            .map(|network| (network.id, to_raw(&network::to_task_json(network))));
        Ok(Self {
            json: json.collect(),
            networks,
        })
    }

    fn attachment(&self, network: NetworkId, address: Ipv4Addr) -> Option<Attachment<'_>> {
        Some(Attachment {
            network: self.json.get(&network)?,
            addresses: [self.networks.cidr(network, address)?],
        })
    }
}

fn to_specs(templates: BTreeMap<String, wire::TaskTemplate>) -> ApiResult<Specs> {
    let mut specs = Specs::new();
    for (revision, template) in templates {
        specs.insert(
            revision,
            to_raw(&write::task_spec(&TaskTemplate::try_from(template)?)),
        );
    }
    Ok(specs)
}

fn to_json<'a>(
    mut row: wire::TaskRow,
    specs: &'a Specs,
    networks: &'a TaskNetworks,
) -> ApiResult<SwarmObject<TaskJson<'a>>> {
    let task: Task = from_wire(row.task.take())?;
    let plan = &task.plan;
    let attachments = plan
        .addresses
        .iter()
        .filter_map(|&(network, address)| networks.attachment(network, address));
    let slot = match plan.slot {
        // Swarm numbers the slots of a job from zero.
        SlotKey::Number(number) => number - u64::from(row.of_job),
        SlotKey::Node(_) => 0,
    };
    let fields = TaskJson {
        labels: StringMap::new(),
        spec: specs.get(&*plan.revision.text()).map(Box::as_ref),
        service: plan.service.to_string(),
        slot,
        node: plan.node.map(|node| node.to_string()),
        desired_state: desired_state(&task, &row).to_string(),
        networks_attachments: attachments.collect(),
        job_iteration: row.of_job.then_some(Version {
            index: row.revision_number,
        }),
        status: status(&task, row)?,
    };
    let mut object = SwarmObject::new(task.id, &task.meta, fields);
    // In Swarm, a change of the status is a change of the task.
    object.version.index += task.status.version;
    object.updated_at = rfc3339(task.meta.updated_at.max(task.status.since));
    Ok(object)
}

fn to_raw(value: &impl Serialize) -> Box<RawValue> {
    to_raw_value(value).expect("the model has only string keys")
}

/// A task counts as shutting down from the start of its connection drain. Proxies that poll this API thereby have
/// the drain time to stop sending it requests. As in Swarm, so does a task on a node that is down.
///
/// Only the live tasks of a release count as running, so that such proxies send the others no production traffic.
fn desired_state(task: &Task, row: &wire::TaskRow) -> DesiredState {
    let is_leaving = task.plan.connection_drain.is_some() || row.unknown_since_ms.is_some();
    match (task.plan.desired, row.role()) {
        (DesiredState::Running, _) if is_leaving => DesiredState::Shutdown,
        (DesiredState::Running, wire::TaskRole::Preview) => DesiredState::Ready,
        (DesiredState::Running, wire::TaskRole::Standby | wire::TaskRole::Retired) => DesiredState::Shutdown,
        (desired, _) => desired,
    }
}

fn status(task: &Task, row: wire::TaskRow) -> ApiResult<Status> {
    let status = &task.status;
    let mut ports = Vec::new();
    for port in row
        .host_ports
        .into_iter()
        .filter(|_| status.state == TaskState::Running)
    {
        let mut port = HostPort::try_from(port)?;
        let chosen = status
            .host_ports
            .iter()
            .find(|(target, _)| *target == port.container_port);
        if let Some((_, published)) = chosen.filter(|_| port.published_port == 0) {
            port.published_port = *published;
        }
        ports.push(write::host_port(&port));
    }
    let mut json = Status {
        timestamp: rfc3339(status.since),
        state: status.state.to_string(),
        message: status.message.clone(),
        error: String::new(),
        container: status.container.as_ref().map(|id| ContainerStatus {
            id: id.to_string(),
            exit_code: Some(status.exit_code.unwrap_or_default()),
        }),
        ports: Some(PortStatus { ports }),
    };
    if row.unknown_since_ms.is_some() {
        // Swarm has no state for "unknown". The last reported one would keep proxies sending to a dead node.
        json.state = TaskState::Orphaned.to_string();
        json.error = format!("node {} is down, so the task's state is unknown", row.node_name);
    } else if matches!(status.state, TaskState::Failed | TaskState::Rejected) {
        json.error = status.message.clone();
    } else if let Some(reason) = task
        .plan
        .pending
        .as_ref()
        .filter(|_| status.state < TaskState::Assigned)
    {
        json.error = reason.to_string();
    } else if status.state < TaskState::Running && !row.progress.is_empty() {
        // The progress of a starting task is `STATE` or `STATE: MESSAGE`.
        let state = row.progress.split(':').next().unwrap_or_default();
        if ["accepted", "preparing", "ready", "starting"].contains(&state) {
            state.clone_into(&mut json.state);
        }
        json.message = row.progress;
    }
    Ok(json)
}
