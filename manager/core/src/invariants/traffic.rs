//! Invariant 35: a task that receives connections is stopped only after it has drained. No ready node's
//! network view may still route to it, and its open connections must have had the drain period to finish. The
//! last task of a service is exempt.
//!
//! This is checked against the state that the leader read.

use shoal_proto::net::view::View;
use shoal_proto::object::node::NodeState;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::Task;

use super::rules::{is_on_ready_node, is_stop_requested};
use super::{Transition, changed_tasks};
use crate::dispatcher::view::{receives_traffic, routes_to, view_for};

/// Default minimum time between the last new connection and the stop. Deliberately duplicates the real
/// default, so that a mistake there is detected.
const DRAIN_MS: u64 = 2_000;

pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    let (observed, after) = (transition.before, transition.after);
    let ready_nodes = || {
        observed
            .nodes()
            .filter(|node| node.status.state == NodeState::Ready)
    };
    let mut views: Vec<View> = Vec::new();
    for (before, stopped) in changed_tasks(transition).filter_map(|(before, after)| Some((before?, after))) {
        let removed = stopped.plan.stop_reason.as_deref() == Some(&Reason::ServiceRemoved);
        if !is_stop_requested(before, stopped) || removed || before.plan.addresses.is_empty() {
            continue;
        }
        // Computing every node's view is expensive, and rarely needed because most tasks have already
        // drained.
        if views.is_empty() && receives_traffic(observed, before) {
            views = ready_nodes().map(|node| view_for(observed, node.id)).collect();
        }
        let sender = views.iter().find(|view| routes_to(view, before.id));
        let mut others = after.tasks_of_service(before.plan.service);
        let is_last =
            !others.any(|other| other.id != before.id && is_on_ready_node(after, other) && is_serving(other));
        if let Some(view) = sender.filter(|_| !is_last) {
            let (task, node) = (before.id, view.node);
            violations.push(format!(
                "task {task} was stopped while node {node} still routes to it"
            ));
        }
        check_drained(transition, before, violations);
    }
}

/// Returns whether a task accepts connections: it has started, and is not stopping, draining or unhealthy.
fn is_serving(task: &Task) -> bool {
    let should_serve = task.plan.desired.wants_to_run() && task.plan.connection_drain.is_none();
    should_serve
        && task.status.running_since.is_some()
        && !task.status.state.is_terminal()
        && task.status.healthy != Some(false)
}

/// Checks that a healthy draining task got the full drain period, counted from the acknowledgement.
fn check_drained(transition: &Transition<'_>, task: &Task, violations: &mut Vec<String>) {
    let drain = task.plan.connection_drain.as_deref();
    let Some(drain) = drain.filter(|_| !task.status.state.is_terminal()) else {
        return;
    };
    let healthy = task.status.healthy != Some(false) && is_on_ready_node(transition.before, task);
    let now = transition.after.newest_time();
    let service = transition.before.service(task.plan.service);
    let drain_ms = service
        .and_then(|service| service.settings.drain_ms)
        .unwrap_or(DRAIN_MS);
    let drained = drain
        .acked_at
        .is_some_and(|since| now.ms_since(since) >= drain_ms);
    if healthy && !drained {
        violations.push(format!(
            "task {} was stopped before its connections drained",
            task.id
        ));
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use shoal_proto::id::TaskId;
    use shoal_proto::object::reason::Reason;
    use shoal_proto::object::task::{ConnectionDrain, DesiredState, TaskState};

    use super::DRAIN_MS;
    use crate::fixture::Fixture;

    /// Creates a service with two running tasks on a network.
    fn two_tasks() -> (Fixture, [TaskId; 2]) {
        let mut fixture = Fixture::new();
        let (node, net) = (fixture.node(), fixture.network("net", "10.1.0.0/24"));
        let web = fixture.service_on("web", 2, &[net]);
        let tasks = [1, 2].map(|slot: u8| {
            fixture.task_with(web, slot.into(), Some(node), |task| {
                task.status.state = TaskState::Running;
                task.status.running_since = Some(task.status.since);
                task.plan.addresses = vec![(net, Ipv4Addr::new(10, 1, 0, slot))];
            })
        });
        (fixture, tasks)
    }

    fn stop(fixture: &mut Fixture, task: TaskId, reason: Reason) {
        fixture.edit_task(task, |task| {
            task.plan.desired = DesiredState::Shutdown;
            task.plan.stop_reason = Some(Box::new(reason));
        });
    }

    #[test]
    fn detects_a_stop_while_receiving_traffic() {
        let (mut fixture, tasks) = two_tasks();
        stop(&mut fixture, tasks[0], Reason::Updated);
        assert_eq!(fixture.decision_violations(), ["traffic"]);
    }

    #[test]
    fn detects_a_stop_during_the_drain_period() {
        for (later_ms, expected) in [(DRAIN_MS - 1, Some("traffic")), (DRAIN_MS, None)] {
            let (mut fixture, tasks) = two_tasks();
            let now = fixture.now;
            fixture.edit_task(tasks[0], |task| {
                task.plan.connection_drain = Some(Box::new(ConnectionDrain {
                    since: now,
                    acked_at: Some(now),
                    unacked: Vec::new(),
                }));
            });
            fixture.now = now + later_ms;
            stop(&mut fixture, tasks[0], Reason::Updated);
            assert_eq!(
                fixture.decision_violations().first().copied(),
                expected,
                "{later_ms}"
            );
        }
    }

    #[test]
    fn exempts_the_last_task_and_removed_services() {
        let (mut fixture, tasks) = two_tasks();
        stop(&mut fixture, tasks[0], Reason::ServiceRemoved);
        assert!(fixture.decision_violations().is_empty());
        stop(&mut fixture, tasks[1], Reason::Updated);
        assert!(fixture.decision_violations().is_empty());
    }
}
