//! Invariants 38 and 39: a placement respects `apart_from`, and a task is displaced only as `priority` allows.

use shoal_proto::object::node::Node;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::Service;
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::spec::container::Mount;
use shoal_proto::spec::separation::Separation;

use super::rules::{is_active, is_on_ready_node, is_stop_requested};
use super::{Transition, changed_tasks, newly_placed};
use crate::scheduler::spread::label_value;
use crate::state::State;
use crate::state::predicates::{is_unfinished, node_of};

/// Invariant 38: a task gets no node in a domain with an active or stopping task of a partner, unless its slot was already there.
pub(super) fn check_apart(transition: &Transition<'_>, violations: &mut Vec<String>) {
    let (before, after) = (transition.before, transition.after);
    if !before.has_separations() {
        return;
    }
    for task in newly_placed(transition) {
        let mut earlier = before.tasks_of_slot(task.plan.service, task.plan.slot);
        let slot = before.slot(task.plan.service, task.plan.slot);
        let was_there = earlier.any(|old| old.plan.node == task.plan.node && old.plan.desired.wants_to_run())
            || slot.is_some_and(|slot| slot.volume_node == task.plan.node);
        let is_present =
            |other: &Task| is_active(other) || (is_unfinished(other) && is_on_ready_node(before, other));
        let mut others = after.tasks().filter(|other| is_present(other) && !was_there);
        if let Some(other) = others.find(|other| forbids(before, task, other) || forbids(before, other, task))
        {
            violations.push(format!("task {} was placed beside task {}", task.id, other.id));
        }
    }
}

/// Returns whether the service of `task` has a required rule that the two tasks break.
fn forbids(state: &State, task: &Task, other: &Task) -> bool {
    let locate = |task: &Task| state.service(task.plan.service).zip(node_of(state, task));
    let Some(((service, node), (partner, other_node))) = locate(task).zip(locate(other)) else {
        return false;
    };
    let domain = |rule: &Separation, node: &Node| match rule.label() {
        Some(label) => label_value(&label, node).to_owned(),
        None => node.id.to_string(),
    };
    let mut rules = service.settings.apart_from.iter();
    service.stack == partner.stack
        && partner.removed_at.is_none()
        && rules.any(|rule| {
            !rule.is_preference && rule.names(&partner.name) && domain(rule, node) == domain(rule, other_node)
        })
}

/// Invariant 39: a displaced task has a lower priority and no local volume. It is its service's last running task only if
/// the displacing service has none.
pub(super) fn check_displaced(transition: &Transition<'_>, violations: &mut Vec<String>) {
    let (before, after) = (transition.before, transition.after);
    let runs = |service: &Service| {
        let mut tasks = after.tasks_of_service(service.id);
        tasks.any(|task| {
            is_active(task) && task.status.state == TaskState::Running && is_on_ready_node(after, task)
        })
    };
    for (old, task) in changed_tasks(transition) {
        let reason = task
            .plan
            .stop_reason
            .as_deref()
            .filter(|_| old.is_some_and(|old| is_stop_requested(old, task)));
        let (Some(Reason::Displaced(name)), Some(service)) = (reason, before.service(task.plan.service))
        else {
            continue;
        };
        let displacer = before
            .service_named(name)
            .filter(|other| other.settings.priority > service.settings.priority);
        let mut mounts = before
            .template_of(task)
            .into_iter()
            .flat_map(|template| &template.container.mounts);
        let was_last =
            task.status.state == TaskState::Running && is_on_ready_node(before, task) && !runs(service);
        let problem = match displacer {
            None => "by no higher priority",
            Some(_) if mounts.any(|mount| Mount::local_volume(mount).is_some()) => "despite its volume",
            Some(other) if was_last && !service.settings.mode.is_job() && runs(other) => {
                "as the last replica"
            }
            Some(_) => continue,
        };
        violations.push(format!("task {} was displaced {problem}", task.id));
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::reason::Reason;
    use shoal_proto::object::task::{DesiredState, TaskState};
    use shoal_proto::spec::separation::Separation;

    use crate::fixture::Fixture;

    #[test]
    fn detects_a_task_placed_beside_its_partner() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let (db, standby) = (fixture.service("db", 1), fixture.service("standby", 1));
        fixture.edit_service(standby.id, |standby| {
            standby.settings.apart_from.push(Separation::by_node("db"))
        });
        fixture.task(standby, 1, Some(node), TaskState::Running);
        fixture.task(db, 1, Some(node), TaskState::Assigned);
        assert_eq!(fixture.decision_violations(), ["apart"]);
    }

    #[test]
    fn detects_the_displacement_of_a_last_replica() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let (db, web) = (fixture.service("db", 2), fixture.service("web", 1));
        fixture.edit_service(db.id, |db| db.settings.priority = 1);
        fixture.task(db, 1, Some(node), TaskState::Running);
        let victim = fixture.task(web, 1, Some(node), TaskState::Running);
        fixture.edit_task(victim, |task| {
            task.plan.desired = DesiredState::Shutdown;
            task.plan.stop_reason = Some(Box::new(Reason::Displaced("db".to_owned())));
        });
        assert_eq!(fixture.decision_violations(), ["displaced"]);
    }
}
