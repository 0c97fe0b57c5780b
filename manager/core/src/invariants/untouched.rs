//! Invariant 31: a leader change alone affects no task. No task is created, stopped, moved, terminated or
//! restarted.
//!
//! This is checked over a period in which only leaders, managers and agents failed.

use shoal_proto::object::task::Task;

use super::{Violation, violations};
use crate::state::State;

/// Returns a violation for each task that differs between two states that should have the same tasks.
pub fn check_untouched(before: &State, after: &State) -> Vec<Violation> {
    let mut messages = Vec::new();
    for (old_task, new_task) in after.tasks_since(before) {
        match (old_task, new_task) {
            (None, Some(new_task)) => messages.push(format!("task {} was created", new_task.id)),
            (Some(old_task), None) => messages.push(format!("task {} was deleted", old_task.id)),
            (Some(old_task), Some(new_task)) => {
                if let Some(field) = changed_field(old_task, new_task) {
                    messages.push(format!("{field} of task {} changed", new_task.id));
                }
            }
            (None, None) => {}
        }
    }
    violations(31, "untouched", messages)
}

/// Returns the name of the first field that differs. Ignores the epoch, which increases with every new
/// session.
fn changed_field(old_task: &Task, new_task: &Task) -> Option<&'static str> {
    let (old, new) = (&old_task.status, &new_task.status);
    if old_task.plan != new_task.plan {
        Some("the plan")
    } else if old.state != new.state {
        Some("the state")
    } else if old.running_since != new.running_since {
        Some("the start time")
    } else if old.container != new.container {
        Some("the container")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::{NodeId, TaskId};
    use shoal_proto::object::reason::Reason;
    use shoal_proto::object::task::{DesiredState, TaskState};

    use super::check_untouched;
    use crate::fixture::{Fixture, TestService};

    /// Creates a cluster with one running task.
    fn one_running() -> (Fixture, NodeId, TestService, TaskId) {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        let task = fixture.task(web, 1, Some(node), TaskState::Assigned);
        fixture.report(task, node, TaskState::Running, 1);
        (fixture, node, web, task)
    }

    #[test]
    fn detects_a_replacement_after_a_leader_change() {
        let (mut fixture, node, web, task) = one_running();
        let earlier = fixture.state.clone();
        // The agent's full report to the new leader.
        fixture.report(task, node, TaskState::Running, 2);
        assert!(check_untouched(&earlier, &fixture.state).is_empty());
        fixture.edit_task(task, |task| task.plan.desired = DesiredState::Shutdown);
        fixture.task_with(web, 1, Some(node), |new| {
            new.plan.replaces = Some(Box::new((task, Reason::NodeDown(node))));
        });
        let violations = check_untouched(&earlier, &fixture.state);
        let numbers: Vec<u8> = violations.iter().map(|violation| violation.number).collect();
        assert_eq!(
            numbers,
            [31, 31],
            "one violation for the stopped task, one for its replacement"
        );
    }

    #[test]
    fn detects_a_changed_task_state() {
        let (mut fixture, _, _, task) = one_running();
        let earlier = fixture.state.clone();
        fixture.edit_task(task, |task| task.status.state = TaskState::Failed);
        assert_eq!(check_untouched(&earlier, &fixture.state)[0].property, "untouched");
    }
}
