//! Tests of the task state machine on a simulated node.
//!
//! `SimulatedNode` runs the reconciler against an in-memory Docker Engine. `assigned(n, desired)` is the
//! assignment of task `n`, `assign` replaces all assignments, and `settle` reconciles until no action is
//! left. `engine.fail` makes the next call of one kind fail, and `engine.calls` logs the calls that changed
//! the Engine's state.
//!
//! `Fault::Own` means that a task ended by itself, and `Fault::None` that the cause was external.

use std::sync::Arc;

use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::{DesiredState, Fault, TaskState};
use shoal_proto::spec::container::HealthCheck;
use shoal_proto::spec::hook::Hook;

use crate::engine::fake::FakeCall;
use crate::engine::{EngineError, Health};
use crate::task::assignments::AssignedTask;
use crate::testing::{IMAGE, SimulatedNode, assigned, task_id};

/// The exit codes of a container that a signal has terminated.
const SIGKILL_EXIT_CODE: i64 = 137;
const SIGTERM_EXIT_CODE: i64 = 143;
/// Longer than the delay before any retry of an Engine call.
const RETRY_WAIT_MS: u64 = 60_000;

/// Assigns only task `n`, and asserts that it reaches `Running`.
fn run_task(node: &mut SimulatedNode, n: u64) {
    node.assign(vec![assigned(n, DesiredState::Running)]);
    node.settle();
    assert_eq!(node.status(n).state, TaskState::Running);
}

#[test]
fn starts_a_task_with_two_engine_calls_and_then_stays_idle() {
    let mut node = SimulatedNode::new();
    run_task(&mut node, 1);
    let calls = node.engine.calls.clone();
    // One call creates the container, and one starts it.
    assert_eq!(calls.len(), 2, "{calls:?}");
    node.settle();
    assert_eq!(node.engine.calls, calls);
}

#[test]
fn desired_ready_prepares_but_does_not_start() {
    let mut node = SimulatedNode::new();
    node.assign(vec![assigned(1, DesiredState::Ready)]);
    node.settle();
    assert_eq!(node.status(1).state, TaskState::Ready);
    assert!(!node.engine.calls.iter().any(|call| call.starts_with("start")));
    run_task(&mut node, 1);
}

#[test]
fn task_is_running_once_healthy_and_fails_once_unhealthy() {
    let mut node = SimulatedNode::new();
    let mut task = assigned(1, DesiredState::Running);
    let template = Arc::make_mut(&mut task.template);
    template.container.health = Some(HealthCheck {
        test: vec!["CMD".into(), "true".into()],
        ..HealthCheck::default()
    });
    node.assign(vec![task]);
    node.settle();
    assert_eq!(node.status(1).state, TaskState::Starting);
    let container = node.container_of(1);
    node.engine.set_health(&container, Health::Healthy);
    node.settle();
    assert_eq!(node.status(1).state, TaskState::Running);
    node.engine
        .set_health(&container, Health::Unhealthy("no answer".into()));
    node.settle();
    let status = node.status(1);
    assert_eq!((status.state, status.fault), (TaskState::Failed, Fault::Own));
    assert!(status.message.contains("no answer"), "{}", status.message);
    assert!(status.stopped_as_faulty);
}

#[test]
fn task_reports_the_id_of_an_image_without_a_digest() {
    let mut node = SimulatedNode::new();
    let task = assigned(1, DesiredState::Running);
    node.engine.build(&task.template.container.image, "sha256:1");
    node.assign(vec![task]);
    node.settle();
    assert_eq!(node.status(1).image_id.as_deref(), Some("sha256:1"));
}

/// Returns the assignment of task `n` with one `post_start` hook.
fn with_hook(n: u64) -> AssignedTask {
    let mut task = assigned(n, DesiredState::Running);
    let hook = Hook {
        argv: vec!["warm".to_owned()],
        ..Hook::default()
    };
    Arc::make_mut(&mut task.template).container.hooks.post_start = vec![hook];
    task
}

#[test]
fn task_is_running_only_after_its_post_start_hooks() {
    let mut node = SimulatedNode::new();
    node.assign(vec![with_hook(1)]);
    while !node.engine.calls.iter().any(|call| call.starts_with("start")) {
        node.reconcile_once();
    }
    node.reconcile_once();
    assert_eq!(node.status(1).state, TaskState::Starting);
    node.settle();
    assert_eq!(node.status(1).state, TaskState::Running);
    let hooks = node
        .engine
        .calls
        .iter()
        .filter(|call| call.starts_with("post_start"));
    assert_eq!(hooks.count(), 1, "once");
}

#[test]
fn failed_hook_fails_the_task_but_an_unresponsive_engine_does_not() {
    let mut node = SimulatedNode::new();
    // The first attempt to run the hook cannot reach the Engine. The retry runs it, and it fails.
    node.engine
        .fail(FakeCall::Hook, EngineError::Unreachable("busy".to_owned()));
    node.engine.fail(
        FakeCall::Hook,
        EngineError::Rejected("\"warm\" ended with 3: error".to_owned()),
    );
    node.assign(vec![with_hook(1)]);
    node.settle();
    assert_eq!(node.status(1).state, TaskState::Starting);
    node.now += RETRY_WAIT_MS;
    node.settle();
    let status = node.status(1);
    assert_eq!((status.state, status.fault), (TaskState::Failed, Fault::Own));
    assert!(
        status
            .message
            .contains("post_start hook: \"warm\" ended with 3: error"),
        "{}",
        status.message
    );
}

#[test]
fn missing_image_rejects_the_task_with_the_registry_error() {
    let mut node = SimulatedNode::new();
    let mut task = assigned(1, DesiredState::Running);
    Arc::make_mut(&mut task.template).container.image = "absent:1".to_owned();
    node.assign(vec![task]);
    node.settle();
    let status = node.status(1);
    assert_eq!((status.state, status.fault), (TaskState::Rejected, Fault::Own));
    assert!(status.message.contains("manifest unknown"), "{}", status.message);
}

#[test]
fn exit_code_determines_complete_or_failed() {
    for (code, state) in [(0, TaskState::Complete), (3, TaskState::Failed)] {
        let mut node = SimulatedNode::new();
        run_task(&mut node, 1);
        let container = node.container_of(1);
        node.engine.exit(&container, code);
        node.settle();
        let status = node.status(1);
        assert_eq!(
            (status.state, status.exit_code, status.fault),
            (state, Some(code), Fault::Own)
        );
    }
}

#[test]
fn requested_stop_is_a_shutdown_for_any_exit_code() {
    let mut node = SimulatedNode::new();
    run_task(&mut node, 1);
    let mut task = assigned(1, DesiredState::Shutdown);
    task.stop_reason = Some(Reason::ScaledDown);
    node.assign(vec![task]);
    node.settle();
    let status = node.status(1);
    assert_eq!(
        (status.state, status.exit_code),
        (TaskState::Shutdown, Some(SIGTERM_EXIT_CODE))
    );
    assert_eq!(status.reason.as_deref(), Some(&Reason::ScaledDown));
    assert_eq!(
        node.engine.containers().len(),
        1,
        "the container stays for its logs"
    );
}

#[test]
fn external_failures_are_not_the_tasks_fault() {
    let removed_manually: fn(&mut SimulatedNode) = |node| {
        let container = node.container_of(1);
        node.engine.remove(&container).expect("removed");
    };
    let reboot: fn(&mut SimulatedNode) = |node| {
        node.engine.reboot();
        node.boot = "boot-2".to_owned();
    };
    // `false` disables live-restore, so the restart stops all containers.
    let restart: fn(&mut SimulatedNode) = |node| node.engine.restart(false);
    let table = [
        (removed_manually, Reason::ContainerGone),
        (reboot, Reason::HostRebooted),
        (restart, Reason::EngineRestarted),
    ];
    for (inject, reason) in table {
        let mut node = SimulatedNode::new();
        run_task(&mut node, 1);
        inject(&mut node);
        node.settle();
        let status = node.status(1);
        assert_eq!(
            (status.state, status.fault),
            (TaskState::Failed, Fault::None),
            "{reason}"
        );
        assert_eq!(status.reason.as_deref(), Some(&reason));
        assert_eq!(
            node.engine
                .calls
                .iter()
                .filter(|call| call.starts_with("start"))
                .count(),
            1
        );
    }
}

#[test]
fn task_survives_an_engine_restart_with_live_restore() {
    let mut node = SimulatedNode::new();
    run_task(&mut node, 1);
    node.engine.restart(true);
    node.settle();
    assert_eq!(node.status(1).state, TaskState::Running);
}

#[test]
fn unresponsive_engine_fails_no_task_and_calls_are_retried() {
    let mut node = SimulatedNode::new();
    run_task(&mut node, 1);
    node.engine.set_unreachable(true);
    node.assign(vec![
        assigned(1, DesiredState::Running),
        assigned(2, DesiredState::Running),
    ]);
    node.settle();
    assert_eq!(node.status(1).state, TaskState::Running);
    assert_eq!(node.status(2).state, TaskState::Accepted);
    // The Engine is back, but the first create call fails and is retried after a delay.
    node.engine.set_unreachable(false);
    node.engine
        .fail(FakeCall::Create, EngineError::Unreachable("busy".into()));
    node.settle();
    assert_eq!(node.status(2).state, TaskState::Preparing);
    node.now += RETRY_WAIT_MS;
    node.settle();
    assert_eq!(node.status(2).state, TaskState::Running);
}

#[test]
fn lost_create_response_does_not_duplicate_the_container() {
    let mut node = SimulatedNode::new();
    node.engine.fail(
        FakeCall::CreateResponse,
        EngineError::Unreachable("reply lost".into()),
    );
    node.assign(vec![assigned(1, DesiredState::Running)]);
    node.settle();
    node.now += RETRY_WAIT_MS;
    node.settle();
    assert_eq!(node.engine.containers().len(), 1);
    assert_eq!(node.status(1).state, TaskState::Running);
}

#[test]
fn adopts_a_running_container_after_losing_its_records() {
    let mut node = SimulatedNode::new();
    run_task(&mut node, 1);
    node.local.records.clear();
    node.settle();
    assert_eq!(node.status(1).state, TaskState::Running);
    assert_eq!(node.engine.calls.len(), 2, "{:?}", node.engine.calls);
}

#[test]
fn successor_starts_only_after_its_predecessor_is_gone() {
    let mut node = SimulatedNode::new();
    run_task(&mut node, 1);
    let mut successor = assigned(2, DesiredState::Running);
    // Task 2 replaces task 1 on this node.
    successor.inherits = Some(task_id(1));
    node.assign(vec![assigned(1, DesiredState::Running), successor.clone()]);
    node.settle();
    assert_eq!(node.status(2).state, TaskState::Ready);
    let name = assigned(1, DesiredState::Running).task_name();
    assert!(node.status(2).message.contains(&name), "{:?}", node.status(2));
    assert!(
        node.status(2).message.contains(&*task_id(1).text()),
        "{}",
        node.status(2).message
    );
    node.assign(vec![assigned(1, DesiredState::Shutdown), successor]);
    node.settle();
    assert_eq!(node.status(2).state, TaskState::Running);
    let calls = &node.engine.calls;
    let position_of = |prefix: &str| {
        calls
            .iter()
            .position(|call| call.starts_with(prefix))
            .expect("called")
    };
    let stop = position_of("stop");
    let last_start = calls
        .iter()
        .rposition(|call| call.starts_with("start"))
        .expect("called");
    assert!(stop < last_start, "{calls:?}");
}

#[test]
fn rejected_start_fails_the_task_with_the_engine_error() {
    let mut node = SimulatedNode::new();
    node.engine.fail(
        FakeCall::Start,
        EngineError::Rejected("port is already allocated".into()),
    );
    node.assign(vec![assigned(1, DesiredState::Running)]);
    node.settle();
    let status = node.status(1);
    assert_eq!(status.state, TaskState::Failed);
    assert_eq!(status.message, "port is already allocated");
}

#[test]
fn recreates_a_container_removed_before_its_start() {
    let mut node = SimulatedNode::new();
    node.assign(vec![assigned(1, DesiredState::Ready)]);
    node.settle();
    let container = node.container_of(1);
    node.engine.remove(&container).expect("removed");
    node.settle();
    run_task(&mut node, 1);
    assert_eq!(
        node.engine.plan_of(&node.container_of(1)).expect("plan").image,
        IMAGE
    );
}

#[test]
fn does_not_rerun_a_task_that_the_managers_saw_start() {
    // The node has neither a record nor a container of the task, so even a running task has ended.
    for (reported, expected) in [
        (TaskState::Failed, TaskState::Failed),
        (TaskState::Running, TaskState::Failed),
    ] {
        let mut node = SimulatedNode::new();
        let mut task = assigned(1, DesiredState::Running);
        task.status.state = reported;
        node.assign(vec![task]);
        node.settle();
        assert_eq!(node.status(1).state, expected);
        assert!(node.engine.calls.is_empty(), "{:?}", node.engine.calls);
    }
}

#[test]
fn sigkill_is_the_tasks_fault_unless_a_removal_follows() {
    for removed in [false, true] {
        let mut node = SimulatedNode::new();
        run_task(&mut node, 1);
        let container = node.container_of(1);
        node.engine.exit(&container, SIGKILL_EXIT_CODE);
        // `docker rm -f` also kills the container, so the agent waits briefly to see whether it disappears.
        assert!(node.settle().wake_at.is_some());
        assert_eq!(node.status(1).state, TaskState::Running);
        if removed {
            node.engine.remove(&container).expect("removed");
        }
        node.now += 1_000;
        node.settle();
        let status = node.status(1);
        assert_eq!(status.fault, if removed { Fault::None } else { Fault::Own });
        let removed_manually = status.reason.as_deref() == Some(&Reason::ContainerGone);
        assert_eq!(removed_manually, removed);
    }
}
