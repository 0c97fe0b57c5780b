//! Reads from a service's tasks whether it is settled, and where its replicas run.
//!
//! Only a running task shows where the live data is. The history does not, because a scale-down deletes the newest task.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::object::service::ServiceSpec;
use shoal_proto::spec::container::Mount;

use super::Swarm;
use crate::group::{self, MoveFindings, OriginContainer, OriginReplicas};
use crate::record::SavedService;
use crate::view::{SwarmService, SwarmTask, SwarmTaskState, SwarmUpdateState};

/// Returns a service's tasks, oldest first.
fn tasks<'s>(swarm: &'s Swarm, service: &SwarmService) -> Vec<&'s SwarmTask> {
    swarm
        .tasks
        .iter()
        .filter(|task| task.service.as_ref() == Some(&service.id))
        .collect()
}

/// Blocks a service that is changing or unhealthy. Scales one that has run to its end to zero in `saved`, because a new
/// service would run again.
pub(super) fn check_progress(
    swarm: &Swarm,
    service: &SwarmService,
    saved: &mut SavedService,
    findings: &mut MoveFindings,
) {
    let (name, tasks) = (&service.spec.name, tasks(swarm, service));
    let Some(desired) = service.service_status.as_ref().map(|counts| counts.desired_tasks) else {
        findings.block(format!(
            "Swarm does not report how many tasks {name} needs: use a manager with Engine 20.10 or later"
        ));
        return;
    };
    let running = tasks.iter().filter(|task| task.is_live()).count() as u64;
    let is_job = service.job_status.is_some();
    let is_idle = !tasks.iter().any(|task| task.may_run());
    let update = service.update_status.as_ref().and_then(|update| update.state);
    if is_idle
        && (is_job
            || tasks
                .last()
                .is_some_and(|task| task.status.state == SwarmTaskState::Complete))
    {
        match saved.scale(&service.spec, 0) {
            true => findings.differs(format!(
                "{name} has run to its end, so it gets 0 replicas and does not run again"
            )),
            false => findings.block(format!(
                "{name} has run to its end, and would run again on every node: `docker service rm {name}`"
            )),
        }
    } else if is_job {
        findings.block(format!("the job {name} is running: wait until it has ended"));
    } else if matches!(
        update,
        Some(SwarmUpdateState::Updating | SwarmUpdateState::RollbackStarted)
    ) || running > desired
    {
        findings.block(format!(
            "an update of {name} is in progress: wait until it has ended"
        ));
    } else if matches!(
        update,
        Some(SwarmUpdateState::Paused | SwarmUpdateState::RollbackPaused)
    ) {
        findings.block(format!(
            "an update of {name} is paused: finish it with `docker service update {name}`, or roll it back"
        ));
    } else if running < desired {
        findings.block(format!(
            "{name} runs {running} of {desired} tasks on Swarm: repair it, scale it down or remove it"
        ));
    }
}

/// Returns the service's replicas, and blocks the service if the data of one is out of reach.
pub(super) fn locate(
    swarm: &Swarm,
    service: &SwarmService,
    spec: &ServiceSpec,
    findings: &mut MoveFindings,
) -> OriginReplicas {
    let (name, tasks) = (&spec.name, tasks(swarm, service));
    let is_idle = !tasks.iter().any(|task| task.is_live());
    let (mut by_slot, mut containers) = (BTreeMap::new(), Vec::new());
    for task in tasks {
        let (Some(host), Some(id)) = (swarm.host_of(task), task.container()) else {
            if task.is_live() {
                findings.block(format!("Swarm does not report the node and the container of a task of {name}: see `docker service ps {name}`"));
            }
            continue;
        };
        if host.is_down
            && (task.may_run() || task.status.state == SwarmTaskState::Orphaned)
            && group::must_stop_first(spec)
        {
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
        if task.is_live() {
            by_slot.extend(task.slot.map(|slot| (slot, host.name.clone())));
        }
        if task.is_live() || (is_idle && !host.is_down) {
            let slot = task.slot.map_or(host.id, |slot| slot.to_string());
            containers.push(OriginContainer {
                host: host.name,
                id: id.to_owned(),
                name: format!("{name}.{slot}.{}", task.id),
                is_running: task.is_live(),
                has_planned_image: true,
            });
        }
    }
    let hosts: Vec<String> = by_slot.values().cloned().collect();
    // Shoal numbers the slots from 1, and an undo can give a slot its own host only by spreading.
    let keeps_slots = by_slot.keys().copied().eq(1..=hosts.len() as u64)
        && [1, hosts.len()].contains(&BTreeSet::from_iter(&hosts).len());
    for source in group::mounts(spec)
        .filter_map(Mount::volume)
        .chain(group::content_paths(spec))
    {
        let changes = [".ID", ".Task.Name"].iter().any(|field| source.contains(field))
            || (source.contains(".Task.Slot") && !keeps_slots);
        if source.contains("{{") && changes {
            findings.block(format!("{name}: the placeholder in {source} would select other data; copy the data to a volume with a fixed name"));
        }
    }
    OriginReplicas { hosts, containers }
}
