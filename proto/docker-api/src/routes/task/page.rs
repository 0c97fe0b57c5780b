//! Converts tasks to Docker's JSON.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use shoal_proto::id::{NetworkId, RevisionId};
use shoal_proto::object::service::{HostPort, SlotKey, TaskTemplate};
use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::wire;

use crate::json::{StringMap, is_zero, json_objects};
use crate::list::to_page;
use crate::routes::network::{self, Networks};
use crate::routes::{SwarmObject, Version};
use crate::spec::{model, write};
use crate::time::rfc3339;

/// A page of `GET /tasks`.
pub struct TaskPage {
    /// Each task with its row, whose own `task` field is ignored.
    pub tasks: Vec<(Arc<Task>, wire::TaskRow)>,
    /// The templates of those tasks.
    pub templates: BTreeMap<RevisionId, Arc<TaskTemplate>>,
    /// The networks on which they have addresses.
    pub networks: Networks,
}

/// The parts of a page that many tasks share, and that are therefore serialized once.
pub(super) struct SharedJson<'a> {
    specs: BTreeMap<RevisionId, Box<RawValue>>,
    networks: BTreeMap<NetworkId, Box<RawValue>>,
    subnets: &'a Networks,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct TaskJson<'a> {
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

impl TaskPage {
    /// Serializes the tasks as a JSON array. Unless `desired_states` is empty, skips those with another `DesiredState`.
    pub fn to_json(&self, desired_states: &[String]) -> Vec<u8> {
        let shared = self.shared_json();
        let tasks = self.tasks.iter().map(|(task, row)| shared.task(task, row));
        to_page(
            tasks.filter(|task| {
                desired_states.is_empty() || desired_states.contains(&task.fields.desired_state)
            }),
        )
    }

    pub(super) fn shared_json(&self) -> SharedJson<'_> {
        let specs = self
            .templates
            .iter()
            .map(|(id, template)| (*id, to_raw(&write::task_spec(template))));
        let networks = self
            .networks
            .iter()
            .map(|network| (network.id, to_raw(&network::to_task_json(network))));
        SharedJson {
            specs: specs.collect(),
            networks: networks.collect(),
            subnets: &self.networks,
        }
    }
}

impl SharedJson<'_> {
    pub(super) fn task(&self, task: &Task, row: &wire::TaskRow) -> SwarmObject<TaskJson<'_>> {
        let plan = &task.plan;
        let attachments = plan
            .addresses
            .iter()
            .filter_map(|&(network, address)| self.attachment(network, address));
        let slot = match plan.slot {
            // Swarm numbers the slots of a job from zero.
            SlotKey::Number(number) => number - u64::from(row.of_job),
            SlotKey::Node(_) => 0,
        };
        let fields = TaskJson {
            labels: StringMap::new(),
            spec: self.specs.get(&plan.revision).map(Box::as_ref),
            service: plan.service.to_string(),
            slot,
            node: plan.node.map(|node| node.to_string()),
            desired_state: desired_state(task, row).to_string(),
            networks_attachments: attachments.collect(),
            job_iteration: row.of_job.then_some(Version {
                index: row.revision_number,
            }),
            status: status(task, row),
        };
        let mut object = SwarmObject::new(task.id, &task.meta, fields);
        // In Swarm, a change of the status is a change of the task.
        object.version.index += task.status.version;
        object.updated_at = rfc3339(task.meta.updated_at.max(task.status.since));
        object
    }

    fn attachment(&self, network: NetworkId, address: Ipv4Addr) -> Option<Attachment<'_>> {
        Some(Attachment {
            network: self.networks.get(&network)?,
            addresses: [self.subnets.cidr(network, address)?],
        })
    }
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

fn status(task: &Task, row: &wire::TaskRow) -> Status {
    let status = &task.status;
    let mut json = Status {
        timestamp: rfc3339(status.since),
        state: status.state.to_string(),
        message: status.message.clone(),
        error: String::new(),
        container: status.container.as_ref().map(|id| ContainerStatus {
            id: id.to_string(),
            exit_code: Some(status.exit_code.unwrap_or_default()),
        }),
        ports: Some(PortStatus {
            ports: published_ports(task, row),
        }),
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
        json.message.clone_from(&row.progress);
    }
    json
}

/// Returns the host ports of a running task, with the numbers that the Engine chose.
fn published_ports(task: &Task, row: &wire::TaskRow) -> Vec<model::Port> {
    if task.status.state != TaskState::Running {
        return Vec::new();
    }
    let ports = row.host_ports.iter().cloned().flat_map(HostPort::try_from);
    let to_published = |mut port: HostPort| {
        let mut chosen = task.status.host_ports.iter();
        if port.published_port == 0
            && let Some((_, published)) = chosen.find(|(target, _)| *target == port.container_port)
        {
            port.published_port = *published;
        }
        write::host_port(&port)
    };
    ports.map(to_published).collect()
}
