//! Invariant 13: a node runs at most one container per task, even after an agent crash, a lost response to a
//! create request or an Engine restart. A task never runs alongside the predecessor from which it inherits
//! its reservation.
//!
//! This is checked against the containers that the node's Engine lists.

use std::collections::BTreeMap;

use shoal_proto::id::{NodeId, TaskId};

use super::{Violation, violations};
use crate::state::State;

/// Checks the containers running on `node`. `running` maps each task to its containers.
pub fn check_containers(
    state: &State,
    node: NodeId,
    running: &BTreeMap<TaskId, Vec<String>>,
) -> Vec<Violation> {
    let mut messages = Vec::new();
    for (task, containers) in running {
        if containers.len() > 1 {
            messages.push(format!("node {node} runs {containers:?} for task {task}"));
        }
        let inherits = state.task(*task).and_then(|task| task.plan.inherits_from);
        if let Some(older) = inherits.filter(|older| running.contains_key(older)) {
            messages.push(format!(
                "node {node} runs both task {task} and task {older}, whose reservation it inherits"
            ));
        }
    }
    violations(13, "container", messages)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use shoal_proto::object::reason::Reason;
    use shoal_proto::object::task::TaskState;

    use super::check_containers;
    use crate::fixture::Fixture;

    #[test]
    fn detects_two_containers_for_one_task() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        let task = fixture.task(web, 1, Some(node), TaskState::Running);
        let mut running = BTreeMap::from([(task, vec!["c1".to_owned()])]);
        assert!(check_containers(&fixture.state, node, &running).is_empty());
        // As if a create request had been retried under another name after its response was lost.
        running.entry(task).or_default().push("c2".to_owned());
        let violations = check_containers(&fixture.state, node, &running);
        assert_eq!(violations[0].number, 13);
    }

    #[test]
    fn detects_two_containers_on_one_reservation() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service("web", 1);
        let old = fixture.task(web, 1, Some(node), TaskState::Running);
        let new = fixture.task_with(web, 1, Some(node), |task| {
            task.plan.replaces = Some(Box::new((old, Reason::Updated)));
            task.plan.inherits_from = Some(old);
        });
        let container = |name: &str| vec![name.to_owned()];
        let mut running = BTreeMap::from([(new, container("c2"))]);
        assert!(check_containers(&fixture.state, node, &running).is_empty());
        running.insert(old, container("c1"));
        let violations = check_containers(&fixture.state, node, &running);
        assert_eq!(violations[0].number, 13);
    }
}
