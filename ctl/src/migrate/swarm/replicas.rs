//! Reads from a service's tasks whether it is settled, and where its data is.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::spec::container::Mount;

use super::{Swarm, SwarmTask, name};
use crate::migrate::engine::text;
use crate::migrate::group::{self, MoveFindings, Workload};
use crate::migrate::list;

/// Returns a service's tasks, oldest first.
fn tasks<'s>(swarm: &'s Swarm, service: &Value) -> Vec<&'s SwarmTask> {
    swarm
        .tasks
        .iter()
        .filter(|task| service["ID"] == task.service.as_str())
        .collect()
}

/// Blocks a service that is changing or unhealthy. Scales one that has run to its end to zero in `spec`, because a new
/// service would run again.
pub(super) fn check_progress(swarm: &Swarm, service: &Value, spec: &mut Value, findings: &mut MoveFindings) {
    let name = name(service);
    let count = |key: &str| service["ServiceStatus"][key].as_u64().unwrap_or_default();
    let (running, desired) = (count("RunningTasks"), count("DesiredTasks"));
    let is_job = !service["JobStatus"].is_null();
    let tasks = tasks(swarm, service);
    let is_idle = !tasks.iter().any(|task| task.may_run());
    let update = text(&service["UpdateStatus"]["State"]);
    if is_idle && (is_job || tasks.last().is_some_and(|task| task.state() == "complete")) {
        let counts = [
            "/Mode/Replicated/Replicas",
            "/Mode/ReplicatedJob/TotalCompletions",
        ];
        match counts
            .into_iter()
            .find(|path| spec.pointer(path).is_some())
            .and_then(|path| spec.pointer_mut(path))
        {
            Some(count) => {
                *count = 0.into();
                findings.differs(format!(
                    "{name} has run to its end, so it gets 0 replicas and does not run again"
                ));
            }
            None => findings.block(format!(
                "{name} has run to its end, and would run again on every node: `docker service rm {name}`"
            )),
        }
    } else if is_job {
        findings.block(format!("the job {name} is running: wait until it has ended"));
    } else if ["updating", "rollback_started"].contains(&update) {
        findings.block(format!(
            "an update of {name} is in progress: wait until it has ended"
        ));
    } else if update.ends_with("paused") {
        findings.block(format!(
            "an update of {name} is paused: finish it with `docker service update {name}`, or roll it back"
        ));
    } else if running < desired {
        findings.block(format!(
            "{name} runs {running} of {desired} tasks on Swarm: repair it, scale it down or remove it"
        ));
    }
}

/// Records the host of each replica's data, and blocks the service if that data is out of reach.
pub(super) fn locate_data(swarm: &Swarm, service: &Value, spec: &ServiceSpec, workload: &mut Workload) {
    let (name, findings) = (&spec.name, &mut workload.findings);
    let mut by_slot = BTreeMap::new();
    for task in tasks(swarm, service)
        .into_iter()
        .filter(|task| !task.container().is_empty())
    {
        let Some(host) = swarm.host(&task.node) else {
            continue;
        };
        if host.is_down && (task.may_run() || task.state() == "orphaned") && group::must_stop_first(spec) {
            findings.block(format!(
                "{name} had a task with data on {0}, which is down: start that host, or give its data up with `docker node rm --force {0}`",
                host.name
            ));
        }
        for volume in group::local_volumes(spec) {
            findings
                .copies
                .entry(volume.to_owned())
                .or_default()
                .insert(host.name.clone());
        }
        // A running task outranks a newer one, which a failed update leaves behind.
        let is_running = task.state() == "running" && task.desired_state == "running";
        if task.desired_state != "remove"
            && (is_running || !matches!(by_slot.get(&task.slot), Some((true, _))))
        {
            by_slot.insert(task.slot, (is_running, host.name));
        }
    }
    let replicas = spec.settings.mode.scale().unwrap_or_default().max(1) as usize;
    if by_slot.values().filter(|(is_running, _)| *is_running).count() >= replicas {
        by_slot.retain(|_, (is_running, _)| *is_running);
    }
    let hosts: Vec<String> = by_slot
        .values()
        .map(|(_, host)| host.clone())
        .take(replicas)
        .collect();
    // Shoal numbers the slots from 1, and an undo can give a slot its own host only by spreading.
    let keeps_slots = by_slot.keys().copied().eq(1..=hosts.len() as u64)
        && [1, hosts.len()].contains(&BTreeSet::from_iter(&hosts).len());
    for volume in group::mounts(spec).filter_map(Mount::volume) {
        let changes = [".ID", ".Task.Name"].iter().any(|field| volume.contains(field))
            || (volume.contains(".Task.Slot") && !keeps_slots);
        if volume.contains("{{") && changes {
            findings.block(format!("{name}: the placeholder in volume {volume} would select other data; copy the data to a volume with a fixed name"));
        }
    }
    if !group::holds_data(spec) || hosts.is_empty() {
        return;
    }
    findings.differs(format!(
        "{name} stays with its data on {}, also while that node is down",
        list(BTreeSet::from_iter(&hosts))
    ));
    workload.data_hosts.insert(name.clone(), hosts);
}
