//! Tests for the health that is derived for nodes, services and the cluster.
//!
//! The fixture names its nodes `n1`, `n2` and so on. `fixture.settle` runs the leader, with agents that obey
//! instantly, until the state stops changing.

use shoal_proto::id::{NodeId, ServiceId, SessionId, TaskId};
use shoal_proto::ingress::{ClosedPort, IngressReport};
use shoal_proto::object::convergence::Convergence;
use shoal_proto::object::health::HealthState::{self, Degraded, Down, Healthy, Paused, Unknown, Updating};
use shoal_proto::object::node::{Node, NodeDescription, NodeRole, NodeStatus};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::{Release, ReleasePhase, ReleasePolicy, Strategy};
use shoal_proto::object::service::{CrashStreak, SchedulingMode, Slot, SlotKey, TaskTemplate};
use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::object::update::RolloutState;
use shoal_proto::spec::route::Route;
use shoal_proto::time::Timestamp;

use super::{ManagerReport, ServiceStatus, StatusEvaluator, Takeover, TakeoverWait};
use crate::fixture::{Fixture, TestService, volume_mount};
use crate::ids::IdSource;
use crate::leader::Leader;
use crate::seen::{Seen, TaskProgress};

fn status(fixture: &Fixture, service: ServiceId) -> ServiceStatus {
    StatusEvaluator::new(&fixture.state, fixture.now).service(fixture.state.service(service).unwrap())
}

/// Returns a service's health, its number of running tasks and its number of desired tasks.
fn summary(fixture: &Fixture, service: ServiceId) -> (HealthState, u64, u64) {
    let status = status(fixture, service);
    (status.health.health.state, status.running, status.desired)
}

/// Returns the reports of `voters` managers, of which `working` are reachable.
fn managers(working: usize, voters: usize) -> Vec<ManagerReport> {
    let report = |number| ManagerReport {
        name: format!("m{number}"),
        failure: (number >= working).then(|| Down.with_reason("unreachable", Default::default())),
        readmitted_at: None,
    };
    (0..voters).map(report).collect()
}

#[test]
fn node_loss_takes_down_a_volume_bound_service_and_degrades_others() {
    let mut fixture = Fixture::new();
    let mut leader = Leader::new(IdSource::from_seed(2));
    // `db` starts while there is only one node, so its volume is there. `web` later spreads over both nodes.
    let lost = fixture.node();
    let mut template = TaskTemplate::default();
    template.container.mounts.push(volume_mount("data"));
    let db = fixture
        .service_with("db", SchedulingMode::Replicated { replicas: 1 }, template)
        .id;
    assert_eq!(summary(&fixture, db), (Updating, 0, 1));
    fixture.settle(&mut leader);
    fixture.node();
    let global = fixture
        .service_with("log", SchedulingMode::Global, TaskTemplate::default())
        .id;
    let web = fixture.service("web", 4).id;
    fixture.settle(&mut leader);
    assert_eq!(
        StatusEvaluator::new(&fixture.state, fixture.now)
            .cluster(&managers(1, 1))
            .health
            .state,
        Healthy
    );

    fixture.mark_down(lost);
    assert_eq!(summary(&fixture, web), (Degraded, 2, 4));
    fixture.settle(&mut leader);
    assert_eq!(summary(&fixture, web), (Healthy, 4, 4));
    assert_eq!(summary(&fixture, global), (Healthy, 1, 1));
    let health = status(&fixture, db).health.health;
    assert_eq!(
        health,
        Down.with_reason("its volume data is on node n1, which is down", fixture.now)
    );

    let cluster = StatusEvaluator::new(&fixture.state, fixture.now).cluster(&managers(1, 1));
    let names: Vec<&str> = cluster
        .problems
        .iter()
        .map(|problem| problem.name.as_str())
        .collect();
    assert_eq!((cluster.health.state, names), (Degraded, vec!["n1", "db"]));
}

#[test]
fn service_is_degraded_since_its_first_loss_and_down_since_its_last() {
    let mut fixture = Fixture::new();
    let nodes = [fixture.node(), fixture.node()];
    let web = fixture.service("web", 2);
    fixture.task(web, 1, Some(nodes[0]), TaskState::Running);
    fixture.task(web, 2, Some(nodes[1]), TaskState::Running);
    for (node, state) in nodes.into_iter().zip([Degraded, Down]) {
        fixture.now = fixture.now + 60_000;
        fixture.mark_down(node);
        let health = status(&fixture, web.id).health.health;
        assert_eq!((health.state, health.since), (state, fixture.now));
    }
}

#[test]
fn crash_looping_service_is_down_until_a_task_stays_running() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 1);
    fixture.task(web, 1, Some(node), TaskState::Running);
    // Pinning creates the slot record, which stores the crash count.
    fixture.pin_slot(web, 1, node);
    let record = Slot::clone(fixture.state.slot(web.id, SlotKey::Number(1)).unwrap());
    fixture.put(Slot {
        crashes: Some(CrashStreak {
            count: 4,
            since: fixture.now,
        }),
        ..record
    });
    let crashing = status(&fixture, web.id).health;
    assert_eq!(
        (crashing.health.to_string(), crashing.crashing),
        ("down: crashed 4 times".to_owned(), 1)
    );
    // A failed pull is not a crash.
    let mut task = Task::clone(fixture.state.tasks_of_service(web.id).next().unwrap());
    let failed_pull = Reason::TaskEnded {
        exit_code: None,
        message: "failed to pull".to_owned(),
    };
    task.plan.replaces = Some(Box::new((TaskId::new(fixture.now, 1), failed_pull)));
    fixture.put(task);
    assert_eq!(
        status(&fixture, web.id).health.health.to_string(),
        "down: failed 4 times (failed to pull)"
    );
    // A task in a crash loop counts as available after ten seconds of running.
    fixture.now = fixture.now + 10_000;
    assert_eq!(summary(&fixture, web.id), (Healthy, 1, 1));
}

#[test]
fn paused_update_is_reported_although_every_task_runs() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 2);
    let mut template = TaskTemplate::default();
    template.container.image = "new".to_owned();
    let new = fixture.revision(web.id, 2, template);
    fixture.task(web.with_revision(new), 1, Some(node), TaskState::Running);
    fixture.task(web, 2, Some(node), TaskState::Running);
    fixture.begin_rollout(web.id, new);
    assert_eq!(summary(&fixture, web.id), (Updating, 2, 2));
    fixture.edit_service(web.id, |web| {
        web.rollout.as_mut().unwrap().state = RolloutState::Paused
    });
    assert_eq!(summary(&fixture, web.id), (Paused, 2, 2));
    assert_eq!(status(&fixture, web.id).health.updated, 1);
}

#[test]
fn service_with_an_unhealthy_task_is_not_converged() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 1);
    let task = fixture.task(web, 1, Some(node), TaskState::Running);
    let is_converged = |fixture: &Fixture| {
        StatusEvaluator::new(&fixture.state, fixture.now).is_converged(fixture.state.service(web.id).unwrap())
    };
    assert!(is_converged(&fixture));
    let mut status = Box::new(fixture.get_task(task).status);
    status.healthy = Some(false);
    fixture.change(crate::state::Change::TaskStatus { task, node, status });
    assert!(!is_converged(&fixture));
}

#[test]
fn without_a_quorum_the_cluster_is_down_and_everything_else_is_unknown() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 0).id;
    // This manager's state may lack the changes of the last five seconds.
    let stale = StatusEvaluator::new(&fixture.state, fixture.now).with_age(5_000);
    assert_eq!(stale.node(fixture.state.node(node).unwrap()).state, Unknown);
    assert_eq!(
        stale
            .service(fixture.state.service(web).unwrap())
            .health
            .health
            .state,
        Unknown
    );
    assert_eq!(stale.cluster(&managers(2, 3)).health.state, Unknown);
    assert!(
        stale
            .cluster(&managers(1, 3))
            .health
            .to_string()
            .starts_with("down: no quorum: 1 of 3 managers reachable")
    );
}

#[test]
fn node_with_a_full_disk_is_degraded_and_gets_no_tasks() {
    let mut fixture = Fixture::new();
    let (full, other) = (fixture.node(), fixture.node());
    let mut report = fixture.state.node(full).unwrap().status.clone();
    report.description.as_mut().unwrap().full_disk = Some("/var/lib/docker".to_owned());
    fixture.change(crate::state::Change::NodeStatus {
        node: full,
        status: Box::new(report),
    });
    fixture.service("web", 2);
    fixture.settle(&mut Leader::new(IdSource::from_seed(2)));
    assert_eq!(fixture.running_on(), [other, other]);
    assert_eq!(
        StatusEvaluator::new(&fixture.state, fixture.now)
            .node(fixture.state.node(full).unwrap())
            .state,
        Degraded
    );
}

#[test]
fn node_is_unknown_until_it_connects_to_a_new_leader() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let health = |seen: &Seen| {
        let status = StatusEvaluator::new(&fixture.state, fixture.now).with_sessions(Some(seen));
        let node_health = status.node(fixture.state.node(node).unwrap());
        assert_eq!(
            status.is_ready(fixture.state.node(node).unwrap()),
            node_health.state == Healthy
        );
        (node_health.state, status.cluster(&managers(1, 1)).health.state)
    };
    let mut seen = Seen::new(fixture.now);
    assert_eq!(health(&seen), (Unknown, Degraded));
    seen.session_opened(node, SessionId::new(fixture.now, 1), 1, fixture.now);
    assert_eq!(health(&seen), (Healthy, Healthy));
}

#[test]
fn serving_canary_stands_in_for_a_failed_old_task() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 1);
    let new = fixture.revision(web.id, 2, TaskTemplate::default());
    fixture.task(web, 1, Some(node), TaskState::Failed);
    fixture.task_with(web.with_revision(new), 1, Some(node), |task| {
        (task.plan.replica_set, task.status.state) = (1, TaskState::Running);
    });
    fixture.begin_rollout(web.id, new);
    // Without a weight, the new task gets no connections.
    for (weight, expected) in [(0, (Down, 0, 1)), (10, (Degraded, 1, 1))] {
        let release = Release {
            policy: ReleasePolicy::new(Strategy::Canary),
            other_set: 1,
            step: 0,
            weight,
            phase: ReleasePhase::Observing,
            since: fixture.now,
            check_revision: None,
            check_passed_at: None,
        };
        fixture.edit_service(web.id, |web| web.release = Some(Box::new(release)));
        assert_eq!(summary(&fixture, web.id), expected);
    }
}

#[test]
fn replacement_does_not_report_a_node_as_down_after_its_return() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let other = fixture.node();
    let web = fixture.service("web", 1);
    let replaces = Some(Box::new((TaskId::new(fixture.now, 1), Reason::NodeDown(node))));
    fixture.task_with(web, 1, Some(other), |task| task.plan.replaces = replaces);
    let reason = |fixture: &Fixture| status(fixture, web.id).health.health.reason;
    assert!(reason(&fixture).ends_with("lost while node n1 was down"));
    fixture.mark_down(node);
    assert_eq!(reason(&fixture), "node n1 is down");
}

#[test]
fn restarted_task_must_outlast_the_crashed_one() {
    for (count, exit_code, stopped_as_faulty, expected) in [
        (1, 137, false, Healthy),
        (1, 137, true, Updating),
        (1, 1, false, Updating),
        (2, 137, false, Updating),
        (3, 1, false, Down),
    ] {
        let mut fixture = Fixture::new();
        let (node, web, start) = (fixture.node(), fixture.service("web", 1), fixture.now);
        let since = start + 20_000;
        fixture.task_with(web, 1, Some(node), |task| {
            task.plan.desired = DesiredState::Shutdown;
            (task.status.state, task.status.exit_code) = (TaskState::Failed, Some(exit_code));
            (task.status.running_since, task.status.since) = (Some(start), since);
            task.status.stopped_as_faulty = stopped_as_faulty;
        });
        fixture.now = since;
        fixture.task(web, 1, Some(node), TaskState::Running);
        fixture.pin_slot(web, 1, node);
        let mut slot = Slot::clone(fixture.state.slot(web.id, SlotKey::Number(1)).unwrap());
        slot.crashes = Some(CrashStreak { count, since });
        fixture.put(slot);
        for (run_ms, expected) in [(19_000, expected), (30_000, Healthy)] {
            fixture.now = since + run_ms;
            let health = status(&fixture, web.id).health;
            assert_eq!(
                (health.health.state, health.updated == 1),
                (expected, expected == Healthy)
            );
        }
    }
}

#[test]
fn clean_exit_after_a_failed_health_check_is_no_periodic_run() {
    for (state, expected) in [(TaskState::Complete, Healthy), (TaskState::Failed, Down)] {
        let mut fixture = Fixture::new();
        let (node, web) = (fixture.node(), fixture.service("web", 1));
        let old = fixture.task_with(web, 1, Some(node), |task| {
            (task.plan.desired, task.status.state) = (DesiredState::Shutdown, state);
        });
        let reason = Reason::TaskEnded {
            exit_code: Some(0),
            message: String::new(),
        };
        fixture.task_with(web, 1, Some(node), |task| {
            task.plan.replaces = Some(Box::new((old, reason)))
        });
        assert_eq!(summary(&fixture, web.id), (expected, 0, 1));
    }
}

#[test]
fn route_that_is_down_shows_in_its_service_and_is_one_problem() {
    let mut fixture = Fixture::new();
    let (node, web) = (fixture.node(), fixture.service("web", 1));
    let task = fixture.task(web, 1, Some(node), TaskState::Running);
    fixture.edit_service(web.id, |web| {
        web.settings.routes = vec![Route::new("shop.test", 80)]
    });
    // The route has no certificate.
    assert_eq!(summary(&fixture, web.id), (Degraded, 1, 1));

    let (mut seen, session) = (Seen::new(fixture.now), SessionId::new(fixture.now, 1));
    seen.session_opened(node, session, 1, fixture.now);
    let report = IngressReport {
        closed_ports: vec![ClosedPort { task, port: 80 }],
        ..IngressReport::default()
    };
    seen.set_proxy(&fixture.state, node, session, report).unwrap();
    let status = StatusEvaluator::new(&fixture.state, fixture.now).with_sessions(Some(&seen));
    assert_eq!(
        status
            .service(fixture.state.service(web.id).unwrap())
            .health
            .health
            .state,
        Down
    );
    assert_eq!(status.cluster(&managers(1, 1)).problems.len(), 1);
}

#[test]
fn global_service_without_a_node_is_down() {
    let mut fixture = Fixture::new();
    let log = fixture.service_with("log", SchedulingMode::Global, TaskTemplate::default());
    assert_eq!(
        status(&fixture, log.id).health.health.to_string(),
        "down: no node is eligible"
    );
}

#[test]
fn move_does_not_clear_a_slot_that_has_never_worked() {
    // The first task has failed, has been starting for an hour, or runs. Its replacement is starting on another node.
    for (first_state, expected) in [
        (TaskState::Rejected, Down),
        (TaskState::Starting, Down),
        (TaskState::Running, Updating),
    ] {
        let mut fixture = Fixture::new();
        let (drained, other, web) = (fixture.node(), fixture.node(), fixture.service("web", 1));
        let mut old = fixture.task_with(web, 1, Some(drained), |task| {
            task.plan.desired = DesiredState::Shutdown;
            task.status.state = first_state.max(TaskState::Shutdown);
            task.status.running_since = (first_state == TaskState::Running).then_some(Timestamp::ZERO);
        });
        if first_state == TaskState::Rejected {
            old = fixture.task_with(web, 1, Some(drained), |task| {
                (task.plan.desired, task.status.state) = (DesiredState::Shutdown, TaskState::Shutdown);
                task.plan.replaces = Some(Box::new((old, Reason::ContainerGone)));
            });
        } else {
            fixture.now = fixture.now + 3_600_000;
        }
        fixture.task_with(web, 1, Some(other), |task| {
            task.plan.replaces = Some(Box::new((old, Reason::NodeDrained(drained))));
        });
        assert_eq!(summary(&fixture, web.id), (expected, 0, 1), "{first_state}");
        let cluster = StatusEvaluator::new(&fixture.state, fixture.now).cluster(&managers(1, 1));
        let mut unrecovered = cluster.problems.iter().chain(&cluster.unsettled);
        assert!(unrecovered.any(|entry| entry.name == "web"));
    }
}

#[test]
fn degraded_manager_keeps_the_quorum() {
    let (fixture, mut managers) = (Fixture::new(), managers(1, 1));
    managers[0].failure = Some(Degraded.with_reason("a controller panicked", fixture.now));
    assert_eq!(
        StatusEvaluator::new(&fixture.state, fixture.now)
            .cluster(&managers)
            .health
            .state,
        Degraded
    );
}

#[test]
fn interrupted_join_is_not_taken_for_an_old_agent() {
    let mut fixture = Fixture::new();
    let id = fixture.node();
    let mut node = Node::clone(fixture.state.node(id).unwrap());
    node.status = NodeStatus {
        description: Some(NodeDescription::default()),
        ..NodeStatus::default()
    };
    let reason = StatusEvaluator::new(&fixture.state, fixture.now)
        .node(&node)
        .reason;
    assert!(reason.starts_with("its join has not finished"), "{reason}");

    // A join in progress is no problem, and neither is a manager without an agent.
    let health = |node: &Node| StatusEvaluator::new(&fixture.state, fixture.now).node(node).state;
    let mut joining = node.clone();
    joining.status.since = fixture.now;
    node.plan.role = NodeRole::Manager;
    assert_eq!([health(&joining), health(&node)], [Healthy, Healthy]);
    assert!(!node.has_unsupported_agent());
}

fn monitor_left_ms(fixture: &Fixture, id: ServiceId) -> Option<u64> {
    let service = fixture.state.service(id).unwrap();
    StatusEvaluator::new(&fixture.state, fixture.now).monitor_left_ms(service, &status(fixture, id))
}

/// Adds a task that has just started running.
fn start(fixture: &mut Fixture, service: TestService, slot: u64, node: NodeId) {
    let now = fixture.now;
    fixture.task_with(service, slot, Some(node), |task| {
        (task.status.state, task.status.running_since) = (TaskState::Running, Some(now));
    });
}

#[test]
fn new_service_is_monitored_from_its_last_start_until_its_revision_is_good() {
    let mut fixture = Fixture::new();
    let (node, web) = (fixture.node(), fixture.service("web", 2));
    start(&mut fixture, web, 1, node);
    assert_eq!(monitor_left_ms(&fixture, web.id), None);
    fixture.now = fixture.now + 60_000;
    start(&mut fixture, web, 2, node);
    for left_ms in [5_000, 2_000, 0] {
        assert_eq!(monitor_left_ms(&fixture, web.id), Some(left_ms));
        fixture.now = fixture.now + 3_000;
    }
    fixture.edit_service(web.id, |it| it.settings.update.monitor_ms = 0);
    assert_eq!(monitor_left_ms(&fixture, web.id), None);
    fixture.edit_service(web.id, |it| {
        (it.settings.update.monitor_ms, it.good_revision) = (5_000, Some(web.revision));
    });
    assert_eq!(monitor_left_ms(&fixture, web.id), None);
}

#[test]
fn service_converges_after_its_monitor_period_and_its_surplus_tasks() {
    let mut fixture = Fixture::new();
    let (node, web) = (fixture.node(), fixture.service("web", 1));
    let progress = |fixture: &Fixture| {
        let service = fixture.state.service(web.id).unwrap();
        let progress =
            StatusEvaluator::new(&fixture.state, fixture.now).progress(service, &status(fixture, web.id));
        progress.map(|progress| (progress.state, progress.done_slots))
    };
    assert_eq!(progress(&fixture), Some((Convergence::InProgress, 0)));
    start(&mut fixture, web, 1, node);
    assert_eq!(progress(&fixture), Some((Convergence::InProgress, 1)));
    fixture.edit_service(web.id, |it| it.good_revision = Some(web.revision));
    assert_eq!(progress(&fixture), Some((Convergence::Converged, 1)));
    start(&mut fixture, web, 2, node);
    assert_eq!(progress(&fixture), Some((Convergence::InProgress, 2)));
}

#[test]
fn takeover_lasts_until_the_old_task_has_stopped() {
    let mut fixture = Fixture::new();
    let (node, web) = (fixture.node(), fixture.service("web", 1));
    let [old, new] = [(); 2].map(|()| fixture.task(web, 1, Some(node), TaskState::Running));
    let assert_takeover = |fixture: &Fixture, task, expected| {
        let takeover = Takeover::by(&fixture.state, fixture.state.task(task).unwrap());
        let wait = takeover.map(|it| (it.old, it.wait.map(|wait| wait.to_string())));
        assert_eq!(wait, expected);
    };
    assert_takeover(&fixture, old, None);
    assert_takeover(&fixture, new, Some((old, None)));
    fixture.edit_task(new, |task| {
        task.plan.replaces = Some(Box::new((old, Reason::Updated)))
    });
    assert_takeover(
        &fixture,
        new,
        Some((old, Some(TakeoverWait::Proving.to_string()))),
    );
    fixture.edit_task(old, |task| task.plan.desired = DesiredState::Shutdown);
    assert_takeover(
        &fixture,
        new,
        Some((old, Some(TakeoverWait::Stopping.to_string()))),
    );
    fixture.edit_task(old, |task| task.status.state = TaskState::Shutdown);
    assert_takeover(&fixture, new, None);
}

#[test]
fn start_from_zero_is_monitored_for_one_period() {
    let mut fixture = Fixture::new();
    let (node, web, now) = (fixture.node(), fixture.service("web", 1), fixture.now);
    fixture.edit_service(web.id, |it| {
        it.good_revision = Some(web.revision);
        it.settings_changed_at.insert("replicas".to_owned(), now);
    });
    start(&mut fixture, web, 1, node);
    assert_eq!(monitor_left_ms(&fixture, web.id), Some(5_000));
    fixture.now = fixture.now + 5_000;
    assert_eq!(monitor_left_ms(&fixture, web.id), None);
}

#[test]
fn rollout_is_monitored_once_a_new_task_runs() {
    for replicas in [0, 1] {
        let mut fixture = Fixture::new();
        let (node, web) = (fixture.node(), fixture.service("web", replicas));
        fixture.edit_service(web.id, |it| it.good_revision = Some(web.revision));
        let new = fixture.revision(web.id, 2, TaskTemplate::default());
        fixture.begin_rollout(web.id, new);
        assert_eq!(monitor_left_ms(&fixture, web.id), None);
        start(&mut fixture, web.with_revision(new), 1, node);
        assert_eq!(monitor_left_ms(&fixture, web.id), Some(5_000));
    }
}

#[test]
fn completed_task_is_not_monitored() {
    let mut fixture = Fixture::new();
    let (node, web, now) = (fixture.node(), fixture.service("web", 1), fixture.now);
    fixture.task_with(web, 1, Some(node), |task| {
        (task.status.state, task.status.running_since) = (TaskState::Complete, Some(now));
    });
    assert_eq!(monitor_left_ms(&fixture, web.id), None);
}

#[test]
fn promoted_release_lacks_standby_after_the_loss_of_its_node() {
    let mut fixture = Fixture::new();
    let (node, web) = (fixture.node(), fixture.service("web", 1));
    start(&mut fixture, web, 1, node);
    let new = fixture.revision(web.id, 2, TaskTemplate::default());
    fixture.begin_rollout(web.id, new);
    let release = Release {
        policy: ReleasePolicy::new(Strategy::BlueGreen),
        other_set: 0,
        step: 1,
        weight: 100,
        phase: ReleasePhase::Promoted,
        since: fixture.now,
        check_revision: None,
        check_passed_at: None,
    };
    fixture.edit_service(web.id, |it| {
        (it.live_set, it.release) = (2, Some(Box::new(release)))
    });
    let lacks_standby = |fixture: &Fixture| {
        StatusEvaluator::new(&fixture.state, fixture.now)
            .lacks_standby(fixture.state.service(web.id).unwrap())
    };
    assert!(!lacks_standby(&fixture));
    fixture.mark_down(node);
    assert!(lacks_standby(&fixture));
}

#[test]
fn service_is_down_if_no_task_is_ready_a_minute_after_its_start_period() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let mut template = TaskTemplate::default();
    template.container.health.get_or_insert_default().start_period_ms = 30_000;
    let web = fixture.service_with("web", SchedulingMode::Replicated { replicas: 1 }, template);
    let task = fixture.task(web, 1, Some(node), TaskState::Assigned);
    let (now, session) = (fixture.now, SessionId::new(fixture.now, 1));
    for (state, elapsed_ms, expected) in [
        (TaskState::Preparing, 90_000, Updating),
        (TaskState::Starting, 89_000, Updating),
        (TaskState::Starting, 90_000, Down),
    ] {
        let mut seen = Seen::new(now);
        seen.session_opened(node, session, 1, now);
        let progress = TaskProgress {
            node,
            state,
            message: String::new(),
            since: now,
            changed_at: now,
        };
        seen.set_progress(task, session, progress).unwrap();
        let evaluator = StatusEvaluator::new(&fixture.state, now + elapsed_ms).with_sessions(Some(&seen));
        let status = evaluator.service(fixture.state.service(web.id).unwrap());
        assert_eq!(status.health.health.state, expected);
    }
}
