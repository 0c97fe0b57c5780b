//! Tests of readiness and of the trial on a simulated node. The test plays the probes: it sets the container's listeners, and reports the
//! pass of an extra check.

use std::sync::Arc;

use shoal_proto::limits::LISTENING_PORTS_MAX;
use shoal_proto::object::task::DesiredState;
use shoal_proto::spec::container::{HealthCheck, Mount, MountKind};

use super::*;
use crate::engine::{ContainerState, ObservedCheck};
use crate::task::cache::CacheAge;
use crate::task::{TrialFinding, TrialProbe};
use crate::testing::{SimulatedNode, assigned, at, task_id};

const HOUR_MS: u64 = 3_600_000;

/// Starts task 1 in a container that listens on nothing.
fn start(mut task: AssignedTask) -> SimulatedNode {
    let mut node = SimulatedNode::new();
    task.desired = DesiredState::Ready;
    node.assign(vec![task.clone()]);
    node.settle();
    node.engine.set_listening(&node.container_of(1), &[]);
    task.desired = DesiredState::Running;
    node.assign(vec![task]);
    node.settle();
    node
}

fn awaiting(ports: &[u16], is_required: bool, are_used: bool) -> SimulatedNode {
    let mut task = assigned(1, DesiredState::Running);
    task.awaited_ports = Some(AwaitedPorts {
        ports: ports.to_vec(),
        is_required,
        are_used,
    });
    start(task)
}

fn checked(exposes_port: bool, start_grace_ms: u64) -> SimulatedNode {
    let mut task = assigned(1, DesiredState::Running);
    task.start_grace_ms = start_grace_ms;
    with_check(task, exposes_port)
}

fn with_check(mut task: AssignedTask, exposes_port: bool) -> SimulatedNode {
    Arc::make_mut(&mut task.template).container.health = Some(HealthCheck {
        test: vec!["CMD".into(), "true".into()],
        ..HealthCheck::default()
    });
    let mut node = start(task);
    let check = ObservedCheck {
        extra: Some(ExtraCheck {
            argv: vec!["true".into()],
            timeout_ms: 30_000,
            interval_ms: 1_000,
        }),
        has_start_interval: false,
        exposes_port,
        retries: 2,
        failures: Vec::new(),
    };
    node.change(|seen| seen.check = Some(check));
    node
}

impl SimulatedNode {
    fn change(&mut self, change: impl FnOnce(&mut ObservedContainer)) {
        self.engine.edit(&self.container_of(1), change);
        self.settle();
    }

    fn listen(&mut self, ports: &[u16]) -> TaskState {
        self.engine.set_listening(&self.container_of(1), ports);
        self.wait(0)
    }

    fn wait(&mut self, ms: u64) -> TaskState {
        self.now += ms;
        self.settle();
        self.status(1).state
    }

    fn runs_extra_checks(&self) -> bool {
        let (record, assigned) = (
            &self.local.records[&task_id(1)],
            &self.local.assignments.tasks[&task_id(1)],
        );
        let seen = &self.local.containers[&self.container_of(1)];
        record.extra_check(assigned, seen).is_some()
    }

    fn pass_extra_check(&mut self) -> TaskState {
        self.local.observe_check_pass(task_id(1), at(self.now));
        self.wait(0)
    }

    /// Lets the Engine's own check fail, after which the Engine reports `health`.
    fn fail_check(&mut self, health: Health) {
        self.now += 30_000;
        let now = at(self.now);
        self.change(|seen| {
            seen.check.as_mut().unwrap().failures.push(now);
            seen.health = Some(health);
        });
    }
}

fn unhealthy(output: &str) -> Health {
    Health::Unhealthy(output.to_owned())
}

/// Starts a task whose trial lasts 5 s, and whose start grace lasts 100 s. It has a volume, and must listen on port 80.
fn on_trial() -> SimulatedNode {
    on_trial_with(true)
}

/// The port of a rollback's task is not required.
fn on_trial_with(is_required: bool) -> SimulatedNode {
    let mut task = assigned(1, DesiredState::Running);
    (task.trial_ms, task.start_grace_ms) = (5_000, 100_000);
    task.awaited_ports = Some(AwaitedPorts {
        ports: vec![80],
        is_required,
        are_used: true,
    });
    Arc::make_mut(&mut task.template).container.mounts.push(Mount {
        destination: "/uploads".to_owned(),
        read_only: false,
        kind: MountKind::Bind {
            source: "/srv/uploads".to_owned(),
            propagation: String::new(),
            create: true,
            recursion: Default::default(),
        },
    });
    start(task)
}

impl SimulatedNode {
    /// Plays the probe that the trial has requested.
    fn probe(&mut self, is_changed: bool) -> TaskState {
        let finding = match self.local.records[&task_id(1)]
            .trial
            .probe
            .clone()
            .expect("a probe")
        {
            TrialProbe::Confirmation(_) => TrialFinding::Passed,
            TrialProbe::DataScan { has_exited } => TrialFinding::Scanned {
                has_exited,
                is_changed,
            },
        };
        self.local.observe_trial(task_id(1), finding);
        self.wait(0)
    }
}

#[test]
fn trial_notices_the_closing_of_a_port_that_was_not_required() {
    let mut node = on_trial_with(false);
    node.listen(&[80]);
    node.listen(&[]);
    node.wait(9_000);
    node.probe(false);
    assert!(node.status(1).is_unconfirmed);
}

#[test]
fn trial_ends_only_while_the_task_still_listens() {
    let mut node = on_trial();
    assert_eq!(node.listen(&[80]), TaskState::Running);
    node.listen(&[]);
    assert_eq!(node.status(1).healthy, Some(false), "it gets no traffic");
    node.wait(9_000);
    node.probe(false);
    assert!(node.status(1).is_unconfirmed);
    assert_eq!(node.status(1).message, "waiting for the program to listen again");
    node.listen(&[80]);
    assert!(!node.status(1).is_unconfirmed && node.status(1).message.is_empty());
    assert_eq!(node.status(1).healthy, None);
    // A later crash needs no scan.
    node.change(|seen| (seen.state, seen.exit_code) = (ContainerState::Exited, Some(1)));
    assert_eq!(node.status(1).state, TaskState::Failed);
    assert!(!node.status(1).left_data_unchanged);
}

#[test]
fn task_on_trial_loses_its_traffic_if_its_check_keeps_failing_but_not_if_it_is_slow() {
    for (is_failing, healthy) in [(false, true), (true, false)] {
        let mut node = on_trial();
        node.change(|seen| seen.health = Some(Health::Healthy));
        node.listen(&[80]);
        node.wait(5_000);
        if is_failing {
            node.local.observe_trial(task_id(1), TrialFinding::Failing);
        }
        node.wait(2_000);
        assert_eq!(node.status(1).healthy, Some(true));
        node.wait(2_000);
        assert_eq!(node.status(1).healthy, Some(healthy));
        assert_eq!(
            node.status(1).message,
            "waiting for the health check to pass again"
        );
        node.probe(false);
        assert!(node.status(1).healthy == Some(true) && !node.status(1).is_unconfirmed);
    }
}

#[test]
fn task_that_never_listens_is_given_up_unless_it_has_changed_its_data() {
    let mut migrating = on_trial();
    migrating.wait(90_000);
    assert_eq!(migrating.probe(true), TaskState::Starting);
    assert_eq!(migrating.listen(&[80]), TaskState::Running);

    for is_changed_at_the_stop in [false, true] {
        let mut node = on_trial();
        node.wait(89_000);
        assert_eq!(node.local.records[&task_id(1)].trial.probe, None);
        node.wait(1_000);
        assert_eq!(node.probe(false), TaskState::Starting);
        assert_eq!(node.probe(is_changed_at_the_stop), TaskState::Failed);
        assert_eq!(node.status(1).left_data_unchanged, !is_changed_at_the_stop);
    }
}

#[test]
fn required_ports_hold_a_task_back_across_an_agent_restart() {
    let mut node = awaiting(&[80, 443], true, false);
    assert_eq!(node.listen(&[80, 9090]), TaskState::Starting);
    node.restart_agent();
    assert_eq!(node.wait(HOUR_MS), TaskState::Starting);
    assert_eq!(
        node.status(1).message,
        "waiting for the program to listen on port 443"
    );
    assert_eq!(node.listen(&[80, 443]), TaskState::Running);
    assert_eq!(node.status(1).message, "");
}

#[test]
fn listener_on_loopback_is_named_and_does_not_count() {
    for ports in [&[8000][..], &[]] {
        let mut node = awaiting(ports, true, false);
        node.change(|seen| seen.listeners.as_mut().unwrap().loopback = [8000].into());
        let message = node.status(1).message.clone();
        assert!(message.contains("port 8000 only on loopback"), "{message}");
        assert_eq!(node.listen(&[]), TaskState::Starting);
        assert_eq!(
            node.status(1).message,
            message,
            "a new message would count as progress"
        );
        assert_eq!(node.listen(&[8000]), TaskState::Running);
    }
}

#[test]
fn target_port_on_another_network_is_named_and_does_not_count() {
    let listen_on_other_network = |node: &mut SimulatedNode| {
        node.change(|seen| {
            let listeners = seen.listeners.as_mut().unwrap();
            (listeners.reachable, listeners.on_other_network) = ([8000].into(), [8000].into());
        });
    };
    for is_update in [false, true] {
        let mut node = awaiting(&[8000], is_update, is_update);
        listen_on_other_network(&mut node);
        assert_eq!(node.wait(HOUR_MS), TaskState::Starting);
        let message = &node.status(1).message;
        assert!(message.contains("port 8000 only on a network that"), "{message}");
        assert_eq!(node.listen(&[8000]), TaskState::Running);
    }
    let mut unpublished = awaiting(&[], true, true);
    listen_on_other_network(&mut unpublished);
    assert_eq!(unpublished.wait(0), TaskState::Running);
}

#[test]
fn ports_that_are_not_required_are_awaited_for_a_bounded_time() {
    for (are_used, open, wait_ms) in [
        (false, &[][..], UNKNOWN_PORTS_WAIT_MS),
        (false, &[80], FURTHER_PORTS_WAIT_MS),
        (true, &[80], USED_PORTS_WAIT_MS),
    ] {
        let mut node = awaiting(&[80, 443], false, are_used);
        node.listen(open);
        assert_eq!(node.wait(wait_ms - 600), TaskState::Starting);
        assert!(node.settle().wake_at.is_some());
        assert_eq!(node.wait(600), TaskState::Running);
    }
}

#[test]
fn passing_check_does_not_replace_a_required_target_port() {
    for (ports, is_required, expected) in [
        (&[80][..], true, TaskState::Starting),
        (&[], true, TaskState::Running),
        (&[80], false, TaskState::Running),
    ] {
        let mut node = awaiting(ports, is_required, false);
        node.change(|seen| seen.health = Some(Health::Healthy));
        assert_eq!(node.status(1).state, expected, "{ports:?}");
        assert_eq!(node.listen(&[80]), TaskState::Running);
    }
}

#[test]
fn first_task_that_listens_only_on_loopback_never_becomes_ready() {
    for health in [None, Some(Health::Healthy)] {
        let mut node = awaiting(&[80], false, false);
        node.change(|seen| {
            seen.listeners.as_mut().unwrap().loopback = [80].into();
            seen.health = health;
        });
        assert_eq!(node.wait(HOUR_MS), TaskState::Starting);
        assert!(node.status(1).message.contains("only on loopback"));
        assert_eq!(node.listen(&[80]), TaskState::Running);
    }
}

#[test]
fn task_whose_sockets_are_unknown_is_not_held_back() {
    let mut node = awaiting(&[80], true, false);
    node.change(|seen| seen.listeners = None);
    assert_eq!(node.status(1).state, TaskState::Running);
}

#[test]
fn listening_ports_only_grow_and_are_bounded() {
    let mut node = start(assigned(1, DesiredState::Running));
    assert_eq!(node.status(1).listening, Some(Vec::new()));
    node.listen(&[90]);
    node.listen(&[80]);
    assert_eq!(node.status(1).listening, Some(vec![80, 90]));
    node.listen(&Vec::from_iter(1_000..2_000));
    assert_eq!(
        node.status(1).listening.as_ref().unwrap().len(),
        LISTENING_PORTS_MAX
    );
}

#[test]
fn container_with_a_port_gets_extra_checks_only_once_it_listens() {
    assert!(checked(false, 0).runs_extra_checks());
    let mut node = checked(true, 0);
    node.change(|seen| seen.listeners.as_mut().unwrap().loopback = [5432].into());
    assert!(!node.runs_extra_checks());
    assert_eq!(node.listen(&[5432]), TaskState::Starting);
    assert!(node.runs_extra_checks());
    assert_eq!(node.pass_extra_check(), TaskState::Running);
    assert!(!node.runs_extra_checks());
}

#[test]
fn extra_pass_holds_until_the_engines_checks_keep_failing() {
    let mut node = checked(false, 0);
    node.fail_check(Health::Starting);
    node.pass_extra_check();
    node.restart_agent();
    node.fail_check(Health::Starting);
    assert_eq!(node.status(1).healthy, Some(true));
    let list: Vec<_> = node.engine.all().map(Into::into).collect();
    let inspections = node.local.observe_list(&list, CacheAge::Current);
    assert_eq!(inspections.len(), 1, "a failed check causes no event");
    // Within `start_period`, the task loses its traffic but is not stopped.
    node.fail_check(Health::Starting);
    assert_eq!(
        (node.wait(0), node.status(1).healthy),
        (TaskState::Running, Some(false))
    );
    node.fail_check(unhealthy("refused"));
    assert_eq!(node.status(1).state, TaskState::Failed);
}

#[test]
fn task_that_was_never_healthy_is_reported_at_once_and_stopped_after_its_grace() {
    let mut node = checked(false, 600_000);
    node.fail_check(unhealthy("migrating 1"));
    node.fail_check(unhealthy("migrating 2"));
    let message = &node.status(1).message;
    assert!(
        message.ends_with("roll it back: migrating 1") && message.contains("set start_period"),
        "{message}"
    );
    assert!(message.contains("10m after its start"), "{message}");
    node.restart_agent();
    assert_eq!(node.wait(500_000), TaskState::Starting);
    assert_eq!(node.wait(100_000), TaskState::Failed);

    let mut without_grace = checked(false, 0);
    without_grace.fail_check(unhealthy("refused"));
    assert_eq!(without_grace.status(1).state, TaskState::Failed);
}

#[test]
fn spared_task_becomes_ready_by_an_extra_check_and_then_has_no_grace() {
    let mut node = checked(false, 600_000);
    node.fail_check(Health::Starting);
    node.fail_check(unhealthy("migrating"));
    assert!(node.runs_extra_checks());
    assert_eq!(node.pass_extra_check(), TaskState::Running);
    node.fail_check(unhealthy("refused"));
    assert_eq!(
        (node.wait(0), node.status(1).healthy),
        (TaskState::Running, Some(true))
    );
    node.fail_check(unhealthy("refused"));
    assert_eq!(node.status(1).state, TaskState::Failed);
}

#[test]
fn declared_port_holds_back_extra_checks_until_the_task_listens() {
    let mut task = assigned(1, DesiredState::Running);
    task.declares_port = true;
    let mut node = with_check(task, false);
    assert!(!node.runs_extra_checks());
    node.listen(&[5432]);
    assert!(node.runs_extra_checks());
}
