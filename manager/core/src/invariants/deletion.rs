//! Invariant 12: a task is deleted only if it is terminal or was never assigned. Deletion makes the agent
//! remove the container, and a running container must be stopped first.

use shoal_proto::object::task::Task;

use super::Transition;
use crate::state::{Object, StateEvent};

pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    for event in transition.events {
        let StateEvent::Delete {
            before: Object::Task(task),
        } = event
        else {
            continue;
        };
        if !may_be_deleted(transition, task) {
            let state = task.status.state;
            violations.push(format!("task {} was deleted while it was {state}", task.id));
        }
    }
}

/// Returns whether a task is terminal, unassigned or on a removed node, whose agent will never report again.
fn may_be_deleted(transition: &Transition<'_>, task: &Task) -> bool {
    let node_exists = |node| transition.before.node(node).is_some();
    task.status.state.is_terminal() || !task.plan.node.is_some_and(node_exists)
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::task::TaskState;

    use crate::fixture::Fixture;

    #[test]
    fn detects_the_deletion_of_a_running_task() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        let task = fixture.task(web, 1, Some(node), TaskState::Running);
        let stored = fixture.get_task(task);
        fixture
            .transaction(|transaction| {
                transaction.delete(stored);
            })
            .unwrap();
        assert_eq!(fixture.violations(), ["deletion"]);
    }
}
