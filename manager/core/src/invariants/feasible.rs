//! Invariant 23: a task is pending for lack of a node only if no node can take it, according to a naive
//! feasibility check.
//!
//! The check skips the cases that it cannot decide: tasks that use volumes or a log driver, services with
//! `max_skew` or a partner, and nodes on which another slot may claim capacity or is making room.

use std::sync::Arc;

use shoal_proto::id::NodeId;
use shoal_proto::object::node::Node;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{HostPort, SlotKey, TaskTemplate};
use shoal_proto::object::task::Task;
use shoal_proto::spec::generic::{Quantity, ResourceAmount, ResourceRequest};

use super::capacity::{RESOURCE_KINDS, ResourceAccessor, active_tasks, limit, total_reserved};
use super::placement::{is_schedulable, matches_platform};
use super::rules::{has_reservation, is_active, may_return, meets_constraints};
use crate::state::State;

pub(super) fn check_unschedulable(state: &State, violations: &mut Vec<String>) {
    let is_pending = |task: &&Arc<Task>| {
        is_active(task)
            && task.plan.node.is_none()
            && matches!(task.plan.pending.as_deref(), Some(Reason::NoSuitableNode(_)))
    };
    for task in state.tasks().filter(is_pending) {
        if let Some(node) = state.nodes().find(|node| is_feasible(state, task, node)) {
            violations.push(format!(
                "task {} is pending although it fits on node {}",
                task.id, node.id
            ));
        }
    }
}

/// Returns whether `task` can certainly be placed on `node`.
pub(super) fn is_feasible(state: &State, task: &Task, node: &Node) -> bool {
    let slot_allows = match task.plan.slot {
        SlotKey::Node(slot_node) => slot_node == node.id,
        SlotKey::Number(_) => true,
    };
    state.template_of(task).is_some_and(|template| {
        let has_skew = template.placement.max_skew > 0;
        slot_allows && !has_skew && is_eligible(template, node) && has_capacity(state, task, template, node)
    }) && !may_be_claimed(state, task, node.id)
        && !has_partner(state, task)
}

fn has_partner(state: &State, task: &Task) -> bool {
    state
        .service(task.plan.service)
        .is_some_and(|service| !state.partners_of(service).is_empty())
}

/// Returns whether another slot may keep capacity on `node` that `task` needs.
pub(super) fn may_be_claimed(state: &State, task: &Task, node: NodeId) -> bool {
    let slot = |task: &Task| (task.plan.service, task.plan.slot, task.plan.replica_set);
    let may_claim = |other: &Arc<Task>| {
        slot(other) != slot(task) && has_reservation(state, other) && may_return(state, other)
    };
    let mut moves = state.volumes().filter_map(|volume| volume.copying());
    has_reservation(state, task)
        && (state.tasks_on_node(node).any(may_claim)
            || state.displacers().next().is_some()
            || moves.any(|relocation| relocation.to == node))
}

/// Returns whether `node` is certainly eligible for `template`, ignoring the tasks that are already on it.
pub(super) fn is_eligible(template: &TaskTemplate, node: &Node) -> bool {
    let mut mounts = template.container.mounts.iter();
    let needs_drivers = template.log_driver.is_some() || mounts.any(|mount| mount.volume().is_some());
    let platforms = &template.placement.platforms;
    let has_platform =
        platforms.is_empty() || platforms.iter().any(|platform| matches_platform(platform, node));
    is_schedulable(node) && !needs_drivers && has_platform && meets_constraints(template, node)
}

/// Returns whether `node` has capacity for `task`: replica limit, reservations, generic resources and host
/// ports.
fn has_capacity(state: &State, task: &Task, template: &TaskTemplate, node: &Node) -> bool {
    let requested = template.resources.reservations;
    let reserved = total_reserved(state, node.id);
    let fits = |amount: ResourceAccessor| {
        let needed = amount(&reserved) + amount(&requested);
        amount(&requested) == 0 || limit(node, amount).is_some_and(|limit| needed <= limit)
    };
    let replicas = active_tasks(state, node.id).filter(|other| other.plan.service == task.plan.service);
    let max_replicas = template.placement.max_replicas_per_node;
    let below_max = max_replicas == 0 || (replicas.count() as u64) < max_replicas;
    let mut requests = template.generic.iter();
    below_max
        && RESOURCE_KINDS.iter().all(|(_, amount)| fits(*amount))
        && requests.all(|(kind, request)| has_generic_resources(state, node, kind, request))
        && template
            .host_ports
            .iter()
            .all(|port| is_port_free(state, node.id, port))
}

/// Returns whether `node` certainly has enough free units. Only a request for a count can be decided.
fn has_generic_resources(state: &State, node: &Node, kind: &str, request: &ResourceRequest) -> bool {
    let Quantity::Count(requested) = request.quantity else {
        return false;
    };
    let description = node.status.description.as_ref();
    let advertised = description.and_then(|description| description.generic.as_ref()?.get(kind));
    let allocated = active_tasks(state, node.id).filter_map(|other| other.plan.generic_resources.get(kind));
    allocated.map(ResourceAmount::size).sum::<u64>() + requested <= advertised.map_or(0, ResourceAmount::size)
}

fn is_port_free(state: &State, node: NodeId, port: &HostPort) -> bool {
    let conflicts = |other: &HostPort| {
        other.published_port == port.published_port
            && other.protocol == port.protocol
            && port.published_port != 0
    };
    let mut templates = active_tasks(state, node).filter_map(|other| state.template_of(other));
    !templates.any(|template| template.host_ports.iter().any(conflicts))
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::reason::{Obstacle, Reason};
    use shoal_proto::object::service::{SchedulingMode, TaskTemplate};
    use shoal_proto::object::task::TaskState;

    use super::super::check_settled;
    use crate::fixture::Fixture;

    #[test]
    fn detects_a_pending_task_that_fits_on_a_node() {
        // The node has 8 GiB.
        for (gib, expected) in [(9, None), (8, Some("feasible"))] {
            let mut fixture = Fixture::new();
            fixture.node();
            let mut template = TaskTemplate::default();
            template.resources.reservations.memory_bytes = gib << 30;
            let web = fixture.service_with("web", SchedulingMode::Replicated { replicas: 1 }, template);
            fixture.task_with(web, 1, None, |task| {
                task.status.state = TaskState::Pending;
                task.plan.pending = Some(Box::new(Reason::NoSuitableNode(vec![(Obstacle::NotReady, 1)])));
            });
            let violations = check_settled(&fixture.state);
            assert_eq!(violations.first().map(|violation| violation.property), expected);
        }
    }
}
