//! Decides whether a task is up to date, so that an update need not replace it.
//!
//! A task is up to date if it has the desired template, or if only the placement rules differ and its node
//! satisfies the new ones.

use shoal_proto::node::Node;
use shoal_proto::service::{Placement, TaskTemplate};
use shoal_proto::task::Task;

use crate::scheduler::filter::Request;
use crate::state::State;

/// Returns whether `task` has its service's desired template, or differs only in placement rules that its
/// node satisfies.
#[must_use]
pub fn is_up_to_date(state: &State, task: &Task) -> bool {
    let wanted = state
        .service(task.plan.service)
        .and_then(|service| state.revision(service.revision));
    let has = state.revision(task.plan.revision);
    let Some((wanted, has)) = wanted.zip(has) else {
        return false;
    };
    if wanted.digest == has.digest {
        return true;
    }
    let node = task.plan.node.and_then(|node| state.node(node));
    differs_in_placement_alone(&has.template, &wanted.template)
        && node.is_some_and(|node| {
            let request = Request::of(wanted.service, wanted.digest, &wanted.template);
            may_stay(&request, node)
        })
}

/// Returns whether `node` is eligible for the desired template, ignoring the other tasks on it.
#[must_use]
pub fn may_stay(wanted: &Request<'_>, node: &Node) -> bool {
    wanted.suitability(node).is_none()
}

/// Returns whether two templates differ only in constraints, platforms, spread preferences or a raised
/// per-node replica limit. A lowered limit is a real change, because the excess tasks must move.
#[must_use]
pub fn differs_in_placement_alone(was: &TaskTemplate, is: &TaskTemplate) -> bool {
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
    } = was;
    let same = *force_update == is.force_update
        && *resources == is.resources
        && *networks == is.networks
        && *host_ports == is.host_ports
        && *log_driver == is.log_driver
        && *generic == is.generic
        && *container == is.container;
    same && is_as_wide(placement, &is.placement)
}

fn is_as_wide(was: &Placement, is: &Placement) -> bool {
    let Placement {
        // The caller checks constraints and platforms against the task's node. Spread preferences only affect
        // new placements.
        constraints: _,
        platforms: _,
        platforms_asked: _,
        spread: _,
        max_skew: _,
        max_replicas_per_node,
    } = was;
    match (*max_replicas_per_node, is.max_replicas_per_node) {
        (_, 0) => true,
        (was, is) => was != 0 && was <= is,
    }
}
