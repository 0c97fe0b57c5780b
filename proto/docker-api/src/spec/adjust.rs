//! Replaces values that Swarm accepts, and the managers would reject, with the closest valid ones.
//!
//! Swarm itself ignores most of them. The spec still reads back with the original values: see `form`.

use shoal_proto::object::service::SLOT_ATTEMPTS_MAX;
use shoal_proto::spec::constraint::parse_spread;

use super::model;

/// The Engine's default network, which Swarm also offers to services.
pub(super) const DEFAULT_BRIDGE: &str = "bridge";

/// Adjusts `json`, and returns a warning for each change.
pub(super) fn apply(json: &mut model::ServiceSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut warn =
        |is_adjusted: bool, message: &str| warnings.extend(is_adjusted.then(|| message.to_owned()));
    let is_job = json.mode.replicated_job.is_some() || json.mode.global_job.is_some();
    warn(
        json.rollback.take_if(|_| is_job).is_some(),
        "RollbackConfig has no effect on a job",
    );
    if let Some(rollback) = json
        .rollback
        .as_mut()
        .filter(|config| config.failure_action == "rollback")
    {
        "pause".clone_into(&mut rollback.failure_action);
        warn(
            true,
            "RollbackConfig.FailureAction rollback has no effect: a rollback that fails is paused",
        );
    }
    for networks in [&mut json.networks, &mut json.task.networks] {
        warn(
            remove(networks, |network| network.target == DEFAULT_BRIDGE),
            "the network bridge has no effect: tasks reach the outside through their cluster networks",
        );
    }
    if let Some(placement) = &mut json.task.placement {
        warn(
            remove(&mut placement.preferences, |preference| {
                parse_spread(&preference.spread.label).is_err()
            }),
            "a placement preference has no effect unless it spreads over node.labels.NAME or engine.labels.NAME",
        );
        let is_global = json.mode.global.is_some() || json.mode.global_job.is_some();
        warn(
            is_global && std::mem::take(&mut placement.max_replicas) > 0,
            "MaxReplicas has no effect: a global service runs once on every node",
        );
    }
    let attempts_max = SLOT_ATTEMPTS_MAX as u64 - 1;
    if let Some(restart) = json
        .task
        .restart
        .as_mut()
        .filter(|restart| restart.window > Some(0))
    {
        warn(
            restart
                .max_attempts
                .as_mut()
                .is_some_and(|attempts| clamp(attempts, attempts_max)),
            &format!("MaxAttempts is reduced to {attempts_max}, the maximum when a Window is set"),
        );
    }
    if let Some(resources) = &mut json.task.resources {
        adjust_resources(resources, &mut warn);
    }
    warnings
}

fn adjust_resources(json: &mut model::ResourceSpec, warn: &mut impl FnMut(bool, &str)) {
    let limits = json.limits.get_or_insert_default();
    let reserved = json.reservations.get_or_insert_default();
    warn(
        remove(&mut limits.generic, |_| true),
        "GenericResources have no effect as a limit: move them to Reservations",
    );
    warn(
        remove(&mut reserved.generic, |resource| {
            resource.discrete.as_ref().is_some_and(|wish| wish.count == 0)
        }),
        "a generic resource with a value of 0 reserves nothing",
    );
    for (name, amount, limit) in [
        ("CPU", &mut reserved.nano_cpus, limits.nano_cpus),
        ("memory", &mut reserved.memory_bytes, limits.memory_bytes),
    ] {
        if limit > 0 && clamp(amount, limit) {
            warn(
                true,
                &format!("the {name} reservation is above the limit, so only the limit is reserved"),
            );
        }
    }
}

/// Removes the matching entries, and returns whether there were any.
fn remove<T>(list: &mut Vec<T>, is_match: impl Fn(&T) -> bool) -> bool {
    list.extract_if(.., |entry| is_match(entry)).count() > 0
}

/// Lowers `value` to `max`, and returns whether it was higher.
fn clamp(value: &mut u64, max: u64) -> bool {
    let was_higher = *value > max;
    *value = max.min(*value);
    was_higher
}
