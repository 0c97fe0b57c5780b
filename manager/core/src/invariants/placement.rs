//! Invariants 20 and 22: when a task is assigned, its node meets the task's constraints, platforms and
//! per-node replica limit. The node is also ready, active and not being removed.

use shoal_proto::id::NodeId;
use shoal_proto::object::data::Storage;
use shoal_proto::object::node::{Availability, Node, NodeState};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{Platform, TaskTemplate};
use shoal_proto::object::task::Task;

use super::rules::{is_active, is_available};
use super::{Transition, newly_placed};
use shoal_proto::spec::constraint::{normalize_arch, parse};

/// Invariant 20: the node of each newly assigned task meets its constraints, platforms and replica limit.
pub(super) fn check_suitable(transition: &Transition<'_>, violations: &mut Vec<String>) {
    for task in newly_placed(transition) {
        let node = task.plan.node.and_then(|node| transition.before.node(node));
        let template = transition.after.template_of(task);
        let (Some(node), Some(template)) = (node, template) else {
            violations.push(format!(
                "task {} was placed, but its node or revision does not exist",
                task.id
            ));
            continue;
        };
        check_node(task, template, node, violations);
        let max = template.placement.max_replicas_per_node;
        let replicas = count_replicas(transition, task, node.id);
        if max > 0 && replicas > max {
            violations.push(format!(
                "task {} is replica {replicas} of at most {max} on node {}",
                task.id, node.id
            ));
        }
    }
}

fn check_node(task: &Task, template: &TaskTemplate, node: &Node, violations: &mut Vec<String>) {
    for text in &template.placement.constraints {
        if !parse(text).is_ok_and(|constraint| constraint.matches(node)) {
            violations.push(format!(
                "task {} was placed on node {} in violation of {text:?}",
                task.id, node.id
            ));
        }
    }
    let platforms = &template.placement.platforms;
    if !platforms.is_empty() && !platforms.iter().any(|platform| matches_platform(platform, node)) {
        violations.push(format!(
            "task {} was placed on node {}, whose platform does not match",
            task.id, node.id
        ));
    }
}

pub(super) fn matches_platform(platform: &Platform, node: &Node) -> bool {
    let Some(description) = &node.status.description else {
        return false;
    };
    (platform.os.is_empty() || platform.os.eq_ignore_ascii_case(&description.os))
        && (platform.arch.is_empty() || normalize_arch(&platform.arch) == normalize_arch(&description.arch))
}

/// Counts the service's tasks that should run on `node`, excluding those that pass their reservation to a
/// replacement. Also excludes tasks of a newer revision placed in the same entry: they were placed later,
/// under their own limit.
fn count_replicas(transition: &Transition<'_>, task: &Task, node: NodeId) -> u64 {
    let state = transition.after;
    let came_later = |other: &Task| {
        other.plan.revision > task.plan.revision
            && transition
                .before
                .task(other.id)
                .is_none_or(|before| before.plan.node.is_none())
    };
    let is_counted = |other: &&std::sync::Arc<Task>| {
        other.plan.node == Some(node) && !came_later(other) && is_active(other)
    };
    let on_node: Vec<_> = state
        .tasks_of_service(task.plan.service)
        .filter(is_counted)
        .collect();
    let keeps_reservation = |other: &&&std::sync::Arc<Task>| {
        !on_node
            .iter()
            .any(|replacement| replacement.plan.inherits_from == Some(other.id))
    };
    on_node.iter().filter(keeps_reservation).count() as u64
}

/// Invariant 22: the node of each newly assigned task accepts new tasks. A paused node accepts only a slot that
/// was stopped for a copy of its volume, and a drained node only one that wrote to an anonymous volume as it left.
pub(super) fn check_available(transition: &Transition<'_>, violations: &mut Vec<String>) {
    for task in newly_placed(transition) {
        let Some(node) = task.plan.node.and_then(|node| transition.before.node(node)) else {
            continue;
        };
        let mut history = transition.before.tasks_of_slot(task.plan.service, task.plan.slot);
        let returns_from_copy = node.plan.availability == Availability::Pause
            && node.status.state == NodeState::Ready
            && history.any(|old| {
                matches!(
                    old.plan.stop_reason.as_deref(),
                    Some(Reason::VolumeBackup(_) | Reason::VolumeMoving(_))
                )
            });
        let mut history = transition.before.tasks_of_slot(task.plan.service, task.plan.slot);
        let returns_to_data = node.status.state == NodeState::Ready
            && history.any(|old| {
                old.plan.stop_reason.as_deref() == Some(&Reason::NodeDrained(node.id))
                    && old
                        .status
                        .mounts
                        .iter()
                        .any(|mount| mount.storage == Storage::Written)
            });
        if !is_schedulable(node) && !returns_from_copy && !returns_to_data {
            let (state, availability) = (node.status.state, node.plan.availability);
            violations.push(format!(
                "task {} was placed on node {}: {state}, {availability}",
                task.id, node.id
            ));
        }
    }
}

/// Returns whether `node` accepts new tasks.
pub(super) fn is_schedulable(node: &Node) -> bool {
    is_available(node) && node.status.description.is_some()
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::node::Availability;
    use shoal_proto::object::service::{Placement, SchedulingMode, TaskTemplate};
    use shoal_proto::object::task::TaskState;

    use crate::fixture::Fixture;

    #[test]
    fn detects_placement_on_a_drained_node() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        fixture.edit_node(node, |node| node.plan.availability = Availability::Drain);
        fixture.task(web, 1, Some(node), TaskState::Assigned);
        assert_eq!(fixture.violations(), ["placement"]);
    }

    #[test]
    fn detects_a_violated_constraint() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let constraints = vec!["node.hostname == other-host".to_owned()];
        let placement = Placement {
            constraints,
            ..Placement::default()
        };
        let template = TaskTemplate {
            placement,
            ..TaskTemplate::default()
        };
        let web = fixture.service_with("web", SchedulingMode::default(), template);
        fixture.task(web, 1, Some(node), TaskState::Assigned);
        assert_eq!(fixture.violations(), ["placement"]);
    }

    #[test]
    fn detects_too_many_replicas_on_a_node() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let placement = Placement {
            max_replicas_per_node: 1,
            ..Placement::default()
        };
        let template = TaskTemplate {
            placement,
            ..TaskTemplate::default()
        };
        let web = fixture.service_with("web", SchedulingMode::default(), template);
        fixture.task(web, 1, Some(node), TaskState::Assigned);
        assert!(fixture.violations().is_empty());
        fixture.task(web, 2, Some(node), TaskState::Assigned);
        assert_eq!(fixture.violations(), ["placement"]);
    }
}
