//! Invariant 10: a task's state and desired state only move forward, and a terminal state is final. A node's
//! epoch never decreases, and a report from an older epoch never changes a task.
//!
//! An epoch numbers a node's sessions: it increases whenever the agent opens a new one.

use shoal_proto::object::task::{Task, TaskState};

use super::{Transition, changed_tasks};
use crate::state::Object;

pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    for (before, after) in changed_tasks(transition) {
        let Some(before) = before else {
            continue;
        };
        let (old, new) = (before.status.state, after.status.state);
        if new < old || (old.is_terminal() && new != old) {
            violations.push(format!("task {} went from {old} to {new}", after.id));
        }
        if new < TaskState::Running && after.status.running_since.is_some() {
            violations.push(format!("task {} is {new} but has running_since set", after.id));
        }
        if old < TaskState::Running
            && new == TaskState::Running
            && after.status.running_since != Some(after.status.since)
        {
            violations.push(format!(
                "running_since of task {} differs from the time it started running",
                after.id
            ));
        }
        check_epoch(transition, before, after, violations);
        let (old, new) = (before.plan.desired, after.plan.desired);
        if new < old {
            violations.push(format!(
                "desired state of task {} went from {old} to {new}",
                after.id
            ));
        }
    }
    for event in transition.events {
        if let (Some(Object::Node(before)), Some(Object::Node(after))) = (event.before(), event.after())
            && after.status.epoch < before.status.epoch
        {
            violations.push(format!(
                "epoch of node {} went back to {}",
                after.id, after.status.epoch
            ));
        }
    }
}

/// Checks that an agent's report, which is a change of only the status, is not from an old epoch.
fn check_epoch(transition: &Transition<'_>, before: &Task, after: &Task, violations: &mut Vec<String>) {
    let reported = before.meta.version == after.meta.version && before.status.version != after.status.version;
    let node = after.plan.node.and_then(|node| transition.before.node(node));
    let newest = node.map_or(0, |node| node.status.epoch).max(before.status.epoch);
    if reported && after.status.epoch < newest {
        violations.push(format!(
            "task {} was changed by a report of epoch {} after epoch {newest} had begun",
            after.id, after.status.epoch
        ));
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::task::{DesiredState, Task, TaskState};
    use shoal_proto::time::Timestamp;

    use super::super::{Transition, Violation, check};
    use crate::fixture::Fixture;
    use crate::state::StateEvent;

    #[test]
    fn detects_a_desired_state_that_moves_backwards() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        let task = fixture.task(web, 1, Some(node), TaskState::Running);
        fixture.edit_task(task, |task| task.plan.desired = DesiredState::Shutdown);
        assert!(fixture.violations().is_empty());
        fixture.edit_task(task, |task| task.plan.desired = DesiredState::Running);
        assert_eq!(fixture.violations(), ["monotonic"]);
    }

    /// Returns the violations of an entry that merges a status without validating it.
    fn violations_after_report(edit: impl FnOnce(&mut Task)) -> Vec<Violation> {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        let task = fixture.task(web, 1, Some(node), TaskState::Assigned);
        let old_task = fixture.get_task(task);
        let mut new_task = old_task.clone();
        new_task.status.version += 1;
        // Any epoch that is not below the fixture's 1 is valid.
        new_task.status.epoch = 7;
        edit(&mut new_task);
        let events = [StateEvent::Put {
            before: Some(old_task.into()),
            after: new_task.into(),
        }];
        let (before, after) = (&fixture.state, &fixture.state);
        check(&Transition {
            before,
            after,
            events: &events,
        })
    }

    #[test]
    fn detects_an_accepted_report_from_an_old_epoch() {
        assert!(violations_after_report(|task| task.status.state = TaskState::Ready).is_empty());
        let violations = violations_after_report(|task| task.status.epoch = 0);
        assert_eq!(violations[0].property, "monotonic");
    }

    #[test]
    fn detects_an_inconsistent_running_since() {
        let violations = violations_after_report(|task| task.status.running_since = Some(task.status.since));
        assert_eq!(violations[0].property, "monotonic");
        let running_since = |running_since_ms: u64| {
            violations_after_report(move |task| {
                task.status.state = TaskState::Running;
                task.status.since = Timestamp::from_ms(2_000_000);
                task.status.running_since = Some(Timestamp::from_ms(running_since_ms));
            })
        };
        assert!(running_since(2_000_000).is_empty());
        assert_eq!(running_since(1_999_999)[0].property, "monotonic");
    }
}
