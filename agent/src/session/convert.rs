//! Conversions between wire messages and the agent's domain types. An invalid field produces an error that
//! names it and is never ignored.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs;
use std::sync::Arc;

use shoal_daemon::routes;
use shoal_proto::digest::Digest;
use shoal_proto::id::{RevisionId, TaskId};
use shoal_proto::level;
use shoal_proto::net::view::ViewChange;
use shoal_proto::object::network::Network;
use shoal_proto::object::node::{HOST_SHUTDOWN, NodeDescription};
use shoal_proto::object::service::TaskTemplate;
use shoal_proto::object::task::{Task, TaskStatus};
use shoal_proto::spec::container::LogDriver;
use shoal_proto::spec::generic::GenericResources;
use shoal_proto::spec::resources::Resources;
use shoal_proto::wire::{self, InvalidField, session_up::Message};

use crate::task::assignments::{AssignedTask, AssignmentUpdate, AssignmentVersion, UpdateKind};

use crate::engine::{EngineInfo, RegistryCredentials};
use crate::network::dns::{self, RESOLV_CONF};
use crate::network::host::ipv4;
use crate::network::repairs::Repair;
use crate::reporter::{EngineStatus, Report};
use crate::task::plan::NodeInfo;

/// Nano-CPUs per core.
const NANO_CPUS: u64 = 1_000_000_000;

fn parse<T: std::str::FromStr>(text: &str, field: &str) -> Result<T, InvalidField>
where
    T::Err: std::fmt::Display,
{
    text.parse()
        .map_err(|error: T::Err| InvalidField::new(field, error.to_string()))
}

fn required<T>(value: Option<T>, field: &str) -> Result<T, InvalidField> {
    value.ok_or_else(|| InvalidField::new(field, "is missing"))
}

/// Decodes an assignment update. A task that cannot be decoded is rejected without failing the whole update.
pub(super) fn decode_update(set: wire::Assignments) -> Result<AssignmentUpdate, InvalidField> {
    let mut update = AssignmentUpdate {
        kind: if set.complete {
            UpdateKind::Complete
        } else {
            UpdateKind::Incremental
        },
        cluster: Some(parse(&set.cluster_id, "cluster_id")?),
        index: AssignmentVersion {
            incarnation: set.incarnation,
            index: set.index,
        },
        ..AssignmentUpdate::default()
    };
    let mut templates = BTreeMap::new();
    for assignment in set.tasks {
        let id = assignment.task.as_ref().map_or("", |task| &task.id).to_owned();
        match decode_task(assignment, &mut templates) {
            Ok(assigned) => update.tasks.push(assigned),
            Err(error) => {
                tracing::error!(task = id, %error, "cannot decode a task; rejecting it");
                if let Ok(task) = id.parse() {
                    update
                        .tasks
                        .push(AssignedTask::undecodable(task, &error.to_string()));
                }
            }
        }
    }
    for id in &set.removed_tasks {
        update.removed.push(parse(id, "removed_tasks")?);
    }
    for network in set.networks {
        let network = Network::try_from(network).map_err(|error| error.within("networks"))?;
        update.networks.push(network);
    }
    for id in &set.removed_networks {
        update.removed_networks.push(parse(id, "removed_networks")?);
    }
    // The view is this node's part of the cluster's network state: peers, networks, services and endpoints.
    let view = set.view.map(ViewChange::try_from).transpose();
    update.view = view.map_err(|error| error.within("view"))?;
    Ok(update)
}

/// Decodes one task's assignment. The tasks of one revision share the template that `templates` caches.
fn decode_task(
    assignment: wire::TaskAssignment,
    templates: &mut BTreeMap<RevisionId, Arc<TaskTemplate>>,
) -> Result<AssignedTask, InvalidField> {
    let task = Task::try_from(required(assignment.task, "task")?).map_err(|error| error.within("task"))?;
    let template = required(assignment.template, "template")?;
    let template = match templates.entry(task.plan.revision) {
        Entry::Occupied(entry) => entry.into_mut(),
        Entry::Vacant(entry) => {
            let template = TaskTemplate::try_from(template).map_err(|error| error.within("template"))?;
            entry.insert(Arc::new(template))
        }
    };
    let log = assignment.default_log_driver.map(LogDriver::try_from).transpose();
    let mut decoded = AssignedTask {
        task: task.id,
        service: task.plan.service,
        service_name: assignment.service_name,
        service_labels: assignment.service_labels.into_iter().collect(),
        stack: Some(assignment.stack_name).filter(|name| !name.is_empty()),
        slot: task.plan.slot,
        revision: task.plan.revision,
        desired: task.plan.desired,
        inherits: task.plan.inherits_from,
        stop_reason: task.plan.stop_reason.map(|reason| *reason),
        template: Arc::clone(template),
        revision_number: assignment.revision_number,
        contents: Default::default(),
        credentials: [assignment.credential, assignment.fallback_credential]
            .into_iter()
            .flatten()
            .chain(assignment.further_credentials)
            .map(decode_credentials)
            .collect(),
        default_log: log
            .map_err(|error| error.within("default_log_driver"))?
            .map(Arc::new),
        spares: Vec::new(),
        status: task.status,
        addresses: task.plan.addresses.into_iter().collect(),
        generic_resources: task.plan.generic_resources,
        templates: Default::default(),
        required_volumes: assignment.required_volumes,
        refresh_image: assignment.refresh_image,
        awaited_ports: task.plan.awaited_ports.map(|awaited| *awaited),
        start_grace_ms: task.plan.start_grace_ms,
        lease_ms: task.plan.lease_ms,
        declares_port: task.plan.declares_port,
        image_pin: task.plan.image_pin.map(|pin| *pin),
        trial_ms: task.plan.trial_ms,
        expected_copies: Default::default(),
        kept_data: assignment.kept_data.unwrap_or_default().try_into()?,
    };
    for (name, copy) in assignment.expected_copies {
        decoded.expected_copies.insert(name, copy.try_into()?);
    }
    for content in assignment.contents {
        let version = parse(&content.version_id, "contents.version_id")?;
        let digest: Digest = parse(&content.digest, "contents.digest")?;
        decoded.contents.insert(version, digest);
        if content.template {
            decoded.templates.insert(version);
        }
    }
    Ok(decoded)
}

pub(super) fn decode_credentials(credential: wire::RegistryCredential) -> RegistryCredentials {
    RegistryCredentials {
        host: credential.host,
        username: credential.username,
        password: credential.password,
    }
}

/// Encodes task statuses, each stamped with `epoch`, the number of the node's session.
pub(super) fn encode_reports(list: Vec<(TaskId, TaskStatus)>, epoch: u64) -> wire::TaskReports {
    let reports = list.into_iter().map(|(task, mut status)| {
        status.epoch = epoch;
        wire::TaskReport {
            task_id: task.to_string(),
            status: Some((&status).into()),
        }
    });
    wire::TaskReports {
        reports: reports.collect(),
    }
}

/// Encodes a report as the session message that carries it.
pub(super) fn encode_report(report: Report, epoch: u64) -> Message {
    match report {
        Report::Tasks(list) => Message::Reports(encode_reports(list, epoch)),
        Report::Unknown(tasks) => Message::Unknown(wire::UnknownTasks {
            task_ids: tasks.keys().map(ToString::to_string).collect(),
            container_names: tasks
                .into_iter()
                .map(|(task, name)| (task.to_string(), name))
                .collect(),
        }),
        Report::Engine(EngineStatus::Responsive) => Message::Engine(wire::EngineReport {
            answering: true,
            ..Default::default()
        }),
        Report::Engine(EngineStatus::HostShutdown) => Message::Engine(wire::EngineReport {
            answering: false,
            message: HOST_SHUTDOWN.to_owned(),
            host_shutdown: true,
            ..Default::default()
        }),
        Report::Engine(EngineStatus::AgentStopping) => Message::Engine(wire::EngineReport {
            answering: true,
            agent_stopping: true,
            ..Default::default()
        }),
        Report::Engine(EngineStatus::Unresponsive(message)) => Message::Engine(wire::EngineReport {
            message,
            ..Default::default()
        }),
    }
}

const NO_MEMORY_CONTROLLER: &str =
    "the host has no memory controller, so memory limits are not enforced; boot it with cgroup_enable=memory";

/// Builds the node description. Values that are missing from the Engine's info are read from the host.
pub(super) fn description(
    node_info: &NodeInfo,
    machine: Option<Digest>,
    info: EngineInfo,
) -> NodeDescription {
    let cpus = if info.cpus > 0 { info.cpus } else { cpu_count() };
    let memory_bytes = if info.memory_bytes > 0 {
        info.memory_bytes
    } else {
        meminfo_bytes("MemTotal:")
    };
    let non_empty_or = |text: String, fallback: &str| {
        if text.is_empty() {
            fallback.to_owned()
        } else {
            text
        }
    };
    NodeDescription {
        // Always use the host's own name, because the Engine may run in a different environment from the
        // agent.
        hostname: node_info.hostname.clone(),
        os: non_empty_or(info.os, &node_info.os),
        arch: non_empty_or(info.arch, &node_info.arch),
        machine: machine.unwrap_or_default(),
        resources: Resources {
            nano_cpus: cpus.saturating_mul(NANO_CPUS),
            memory_bytes,
            pids: pid_limit(),
        },
        engine_version: info.version,
        engine_labels: info.labels,
        plugins: info.plugins,
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        live_restore: info.live_restore,
        // `describe::run` fills in this field, the WireGuard key, the network problems and the full disk.
        has_standby_manager: false,
        wireguard_key: None,
        ipv6: node_info.ipv6.addresses(),
        routes: routes::host_subnets(&dns::reachable_resolvers(RESOLV_CONF.as_ref())),
        generic: generic_resources(node_info),
        level: level::CURRENT,
        network_problems: Vec::new(),
        full_disk: None,
        host_problems: Vec::from_iter(
            info.ignores_memory_limits
                .then(|| NO_MEMORY_CONTROLLER.to_owned()),
        ),
        restart_due: shoal_daemon::program::is_restart_due(),
        ipv4: ipv4::host_addresses(),
    }
}

/// Encodes the agent's repair of network objects that had drifted, for `shoal network doctor`.
pub(super) fn encode_repair(repair: Repair) -> wire::Mended {
    let ago = repair.last.elapsed().as_millis();
    wire::Mended {
        what: repair.objects,
        times: repair.count,
        ago_ms: u64::try_from(ago).unwrap_or(u64::MAX),
    }
}

/// Reads the generic resources to advertise. Returns `None` if the resources file cannot be read, so that the
/// managers neither allocate these resources nor revoke existing allocations.
fn generic_resources(node_info: &NodeInfo) -> Option<GenericResources> {
    match node_info.resource_sources.read() {
        Ok(inventory) => Some(inventory.resources),
        Err(error) => {
            tracing::error!(%error, "cannot read this host's generic resources");
            None
        }
    }
}

pub(super) fn cpu_count() -> u64 {
    std::thread::available_parallelism().map_or(1, |n| n.get() as u64)
}

/// Returns the value after `label` in `/proc/meminfo`, or 0 if it cannot be read.
pub(super) fn meminfo_bytes(label: &str) -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix(label));
    let kib = line.and_then(|line| line.trim().trim_end_matches("kB").trim().parse::<u64>().ok());
    kib.unwrap_or(0).saturating_mul(1_024)
}

/// Returns the lower of the kernel's pid and thread limits, or 0 if neither can be read.
fn pid_limit() -> u64 {
    let read = |path: &&str| fs::read_to_string(path).ok()?.trim().parse().ok();
    let paths = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"];
    paths.iter().filter_map(read).min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::Meta;
    use shoal_proto::object::task::{DesiredState, Task, TaskPlan, TaskState, TaskStatus};
    use shoal_proto::wire;

    use crate::testing::{assigned, test_node_info};

    fn assignment(number: u64, revision: u8) -> wire::TaskAssignment {
        let known = assigned(number, DesiredState::Running);
        let revision = super::RevisionId::new(crate::testing::at(3), revision.into());
        let task = Task {
            id: known.task,
            meta: Meta::default(),
            plan: TaskPlan::new(known.service, known.slot, revision, known.desired),
            status: TaskStatus::default(),
        };
        wire::TaskAssignment {
            task: Some((&task).into()),
            template: Some(known.template.as_ref().into()),
            ..Default::default()
        }
    }

    #[test]
    fn one_undecodable_task_does_not_reject_the_others() {
        let mut newer = assignment(1, 1);
        // A pull policy that this version does not know.
        newer.template.as_mut().unwrap().container.as_mut().unwrap().pull = 99;
        let update = super::decode_update(wire::Assignments {
            cluster_id: test_node_info().cluster.to_string(),
            tasks: vec![newer, assignment(2, 2)],
            ..Default::default()
        });
        let states: Vec<_> = update
            .unwrap()
            .tasks
            .iter()
            .map(|task| task.status.state)
            .collect();
        assert_eq!(states, [TaskState::Rejected, TaskState::New]);
    }

    #[test]
    fn only_tasks_of_one_revision_share_a_template() {
        let update = super::decode_update(wire::Assignments {
            cluster_id: test_node_info().cluster.to_string(),
            tasks: vec![assignment(1, 1), assignment(2, 2), assignment(3, 1)],
            ..Default::default()
        });
        let tasks = update.unwrap().tasks;
        assert!(std::sync::Arc::ptr_eq(&tasks[0].template, &tasks[2].template));
        assert!(!std::sync::Arc::ptr_eq(&tasks[0].template, &tasks[1].template));
    }
}
