//! Decides whether a task is up to date, so that an update need not replace it.
//!
//! A task is up to date if it has the desired template, or if only the placement rules differ and its node
//! satisfies the new ones.

use shoal_proto::object::service::{Placement, TaskTemplate};
use shoal_proto::object::task::Task;

use super::context::ServiceContext;
use crate::state::State;

/// Returns whether `task` has its service's desired template, or differs only in placement rules that its
/// node satisfies.
pub fn is_up_to_date(state: &State, task: &Task) -> bool {
    let service = state.service(task.plan.service);
    let scope = service.and_then(|service| ServiceContext::new(state, service));
    scope.is_some_and(|scope| scope.is_up_to_date(task))
}

/// Returns whether two templates differ only in constraints, platforms, spread preferences or a raised
/// per-node replica limit. A lowered limit is a real change, because the excess tasks must move.
pub fn differs_only_in_placement(old: &TaskTemplate, new: &TaskTemplate) -> bool {
    // Destructure exhaustively, so that a new template field causes a compile error here.
    let TaskTemplate {
        container,
        resources,
        placement,
        networks,
        host_ports,
        log_driver,
        force_update,
        generic,
        docker_api,
    } = old;
    let other_fields_match = *force_update == new.force_update
        && *resources == new.resources
        && *networks == new.networks
        && *host_ports == new.host_ports
        && *log_driver == new.log_driver
        && *generic == new.generic
        && *docker_api == new.docker_api
        && *container == new.container;
    other_fields_match && is_limit_not_lowered(placement, &new.placement)
}

fn is_limit_not_lowered(old: &Placement, new: &Placement) -> bool {
    let Placement {
        // The caller checks constraints and platforms against the task's node. Spread preferences only affect
        // new placements.
        constraints: _,
        platforms: _,
        platforms_explicit: _,
        spread: _,
        max_skew: _,
        max_replicas_per_node,
    } = old;
    // Zero means no limit.
    match (*max_replicas_per_node, new.max_replicas_per_node) {
        (_, 0) => true,
        (old, new) => old != 0 && old <= new,
    }
}
