use std::sync::Arc;

use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::{DesiredState, Fault, TaskState};
use shoal_proto::spec::container::HealthCheck;
use shoal_proto::spec::hook::Hook;

use crate::engine::fake::FakeCall;
use crate::engine::{EngineError, Health};
use crate::task::assignments::AssignedTask;
use crate::testing::{IMAGE, SimulatedNode, assigned, task_id};

fn run_task(bench: &mut SimulatedNode, n: u64) {
    bench.assign(vec![assigned(n, DesiredState::Running)]);
    bench.settle();
    assert_eq!(bench.status(n).state, TaskState::Running);
}

#[test]
fn a_task_goes_from_accepted_to_running_and_is_not_touched_again() {
    let mut bench = SimulatedNode::new();
    run_task(&mut bench, 1);
    let calls = bench.engine.calls.clone();
    assert_eq!(calls.len(), 2, "{calls:?}");
    bench.settle();
    assert_eq!(bench.engine.calls, calls);
}

#[test]
fn desired_ready_prepares_but_does_not_start() {
    let mut bench = SimulatedNode::new();
    bench.assign(vec![assigned(1, DesiredState::Ready)]);
    bench.settle();
    assert_eq!(bench.status(1).state, TaskState::Ready);
    assert!(!bench.engine.calls.iter().any(|call| call.starts_with("start")));
    run_task(&mut bench, 1);
}

#[test]
fn a_health_check_decides_when_a_task_runs_and_ends_it_when_it_fails() {
    let mut bench = SimulatedNode::new();
    let mut task = assigned(1, DesiredState::Running);
    let template = Arc::make_mut(&mut task.template);
    template.container.health = Some(HealthCheck {
        test: vec!["CMD".into(), "true".into()],
        ..HealthCheck::default()
    });
    bench.assign(vec![task]);
    bench.settle();
    assert_eq!(bench.status(1).state, TaskState::Starting);
    let container = bench.container_of(1);
    bench.engine.set_health(&container, Health::Healthy);
    bench.settle();
    assert_eq!(bench.status(1).state, TaskState::Running);
    bench
        .engine
        .set_health(&container, Health::Unhealthy("no answer".into()));
    bench.settle();
    let status = bench.status(1);
    assert_eq!((status.state, status.fault), (TaskState::Failed, Fault::Own));
    assert!(status.message.contains("no answer"), "{}", status.message);
}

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
    let mut bench = SimulatedNode::new();
    bench.assign(vec![with_hook(1)]);
    while !bench.engine.calls.iter().any(|call| call.starts_with("start")) {
        bench.reconcile_once();
    }
    bench.reconcile_once();
    assert_eq!(bench.status(1).state, TaskState::Starting);
    bench.settle();
    assert_eq!(bench.status(1).state, TaskState::Running);
    let hooks = bench
        .engine
        .calls
        .iter()
        .filter(|call| call.starts_with("post_start"));
    assert_eq!(hooks.count(), 1, "once");
}

#[test]
fn failed_hook_fails_the_task_but_an_unresponsive_engine_does_not() {
    let mut bench = SimulatedNode::new();
    bench
        .engine
        .fail(FakeCall::Hook, EngineError::Unreachable("busy".to_owned()));
    bench.engine.fail(
        FakeCall::Hook,
        EngineError::Rejected("\"warm\" ended with 3: no".to_owned()),
    );
    bench.assign(vec![with_hook(1)]);
    bench.settle();
    assert_eq!(bench.status(1).state, TaskState::Starting);
    bench.now += 60_000;
    bench.settle();
    let status = bench.status(1);
    assert_eq!((status.state, status.fault), (TaskState::Failed, Fault::Own));
    assert!(
        status
            .message
            .contains("post_start hook: \"warm\" ended with 3: no"),
        "{}",
        status.message
    );
}

#[test]
fn missing_image_rejects_the_task_with_the_registry_error() {
    let mut bench = SimulatedNode::new();
    let mut task = assigned(1, DesiredState::Running);
    Arc::make_mut(&mut task.template).container.image = "absent:1".to_owned();
    bench.assign(vec![task]);
    bench.settle();
    let status = bench.status(1);
    assert_eq!((status.state, status.fault), (TaskState::Rejected, Fault::Own));
    assert!(status.message.contains("manifest unknown"), "{}", status.message);
}

#[test]
fn an_exit_ends_the_task_with_its_code() {
    for (code, state) in [(0, TaskState::Complete), (3, TaskState::Failed)] {
        let mut bench = SimulatedNode::new();
        run_task(&mut bench, 1);
        let container = bench.container_of(1);
        bench.engine.exit(&container, code);
        bench.settle();
        let status = bench.status(1);
        assert_eq!(
            (status.state, status.exit_code, status.fault),
            (state, Some(code), Fault::Own)
        );
    }
}

#[test]
fn requested_stop_is_a_shutdown_for_any_exit_code() {
    let mut bench = SimulatedNode::new();
    run_task(&mut bench, 1);
    let mut task = assigned(1, DesiredState::Shutdown);
    task.stop_reason = Some(Reason::ScaledDown);
    bench.assign(vec![task]);
    bench.settle();
    let status = bench.status(1);
    assert_eq!((status.state, status.exit_code), (TaskState::Shutdown, Some(143)));
    assert_eq!(status.reason.as_deref(), Some(&Reason::ScaledDown));
    assert_eq!(
        bench.engine.containers().len(),
        1,
        "the container stays for its logs"
    );
}

#[test]
fn external_failures_are_not_the_tasks_fault() {
    let removed_manually: fn(&mut SimulatedNode) = |bench| {
        let container = bench.container_of(1);
        bench.engine.remove(&container).expect("removed");
    };
    let reboot: fn(&mut SimulatedNode) = |bench| {
        bench.engine.reboot();
        bench.boot = "boot-2".to_owned();
    };
    let restart: fn(&mut SimulatedNode) = |bench| bench.engine.restart(false);
    let table = [
        (removed_manually, Reason::ContainerGone),
        (reboot, Reason::HostRebooted),
        (restart, Reason::EngineRestarted),
    ];
    for (inject, reason) in table {
        let mut bench = SimulatedNode::new();
        run_task(&mut bench, 1);
        inject(&mut bench);
        bench.settle();
        let status = bench.status(1);
        assert_eq!(
            (status.state, status.fault),
            (TaskState::Failed, Fault::None),
            "{reason}"
        );
        assert_eq!(status.reason.as_deref(), Some(&reason));
        assert_eq!(
            bench
                .engine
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
    let mut bench = SimulatedNode::new();
    run_task(&mut bench, 1);
    bench.engine.restart(true);
    bench.settle();
    assert_eq!(bench.status(1).state, TaskState::Running);
}

#[test]
fn unresponsive_engine_fails_no_task_and_calls_are_retried() {
    let mut bench = SimulatedNode::new();
    run_task(&mut bench, 1);
    bench.engine.set_unreachable(true);
    bench.assign(vec![
        assigned(1, DesiredState::Running),
        assigned(2, DesiredState::Running),
    ]);
    bench.settle();
    assert_eq!(bench.status(1).state, TaskState::Running);
    assert_eq!(bench.status(2).state, TaskState::Accepted);
    bench.engine.set_unreachable(false);
    bench
        .engine
        .fail(FakeCall::Create, EngineError::Unreachable("busy".into()));
    bench.settle();
    assert_eq!(bench.status(2).state, TaskState::Preparing);
    bench.now += 60_000;
    bench.settle();
    assert_eq!(bench.status(2).state, TaskState::Running);
}

#[test]
fn a_lost_create_reply_makes_no_second_container() {
    let mut bench = SimulatedNode::new();
    bench.engine.fail(
        FakeCall::CreateResponse,
        EngineError::Unreachable("reply lost".into()),
    );
    bench.assign(vec![assigned(1, DesiredState::Running)]);
    bench.settle();
    bench.now += 60_000;
    bench.settle();
    assert_eq!(bench.engine.containers().len(), 1);
    assert_eq!(bench.status(1).state, TaskState::Running);
}

#[test]
fn adopts_a_running_container_after_losing_its_records() {
    let mut bench = SimulatedNode::new();
    run_task(&mut bench, 1);
    bench.local.records.clear();
    bench.settle();
    assert_eq!(bench.status(1).state, TaskState::Running);
    assert_eq!(bench.engine.calls.len(), 2, "{:?}", bench.engine.calls);
}

#[test]
fn successor_starts_only_after_its_predecessor_is_gone() {
    let mut bench = SimulatedNode::new();
    run_task(&mut bench, 1);
    let mut successor = assigned(2, DesiredState::Running);
    successor.inherits = Some(task_id(1));
    bench.assign(vec![assigned(1, DesiredState::Running), successor.clone()]);
    bench.settle();
    assert_eq!(bench.status(2).state, TaskState::Ready);
    let name = assigned(1, DesiredState::Running).task_name();
    assert!(bench.status(2).message.contains(&name), "{:?}", bench.status(2));
    assert!(
        bench.status(2).message.contains(&*task_id(1).text()),
        "{}",
        bench.status(2).message
    );
    bench.assign(vec![assigned(1, DesiredState::Shutdown), successor]);
    bench.settle();
    assert_eq!(bench.status(2).state, TaskState::Running);
    let calls = &bench.engine.calls;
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
    let mut bench = SimulatedNode::new();
    bench.engine.fail(
        FakeCall::Start,
        EngineError::Rejected("port is already allocated".into()),
    );
    bench.assign(vec![assigned(1, DesiredState::Running)]);
    bench.settle();
    let status = bench.status(1);
    assert_eq!(status.state, TaskState::Failed);
    assert_eq!(status.message, "port is already allocated");
}

#[test]
fn recreates_a_container_removed_before_its_start() {
    let mut bench = SimulatedNode::new();
    bench.assign(vec![assigned(1, DesiredState::Ready)]);
    bench.settle();
    let container = bench.container_of(1);
    bench.engine.remove(&container).expect("removed");
    bench.settle();
    run_task(&mut bench, 1);
    assert_eq!(
        bench.engine.plan_of(&bench.container_of(1)).expect("plan").image,
        IMAGE
    );
}

#[test]
fn does_not_rerun_a_task_that_the_managers_saw_start() {
    for (reported, expected) in [
        (TaskState::Failed, TaskState::Failed),
        (TaskState::Running, TaskState::Failed),
    ] {
        let mut bench = SimulatedNode::new();
        let mut task = assigned(1, DesiredState::Running);
        task.status.state = reported;
        bench.assign(vec![task]);
        bench.settle();
        assert_eq!(bench.status(1).state, expected);
        assert!(bench.engine.calls.is_empty(), "{:?}", bench.engine.calls);
    }
}

#[test]
fn sigkill_is_the_tasks_fault_unless_a_removal_follows() {
    for removed in [false, true] {
        let mut bench = SimulatedNode::new();
        run_task(&mut bench, 1);
        let container = bench.container_of(1);
        bench.engine.exit(&container, 137);
        assert!(bench.settle().wake_at.is_some());
        assert_eq!(bench.status(1).state, TaskState::Running);
        if removed {
            bench.engine.remove(&container).expect("removed");
        }
        bench.now += 1_000;
        bench.settle();
        let status = bench.status(1);
        assert_eq!(status.fault, if removed { Fault::None } else { Fault::Own });
        let removed_manually = status.reason.as_deref() == Some(&Reason::ContainerGone);
        assert_eq!(removed_manually, removed);
    }
}
