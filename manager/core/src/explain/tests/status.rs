//! Tests of the summary, issues and timeline that `shoal why` prints for a task, service or node.
//!
//! An issue is a task or slot (a replica's position, such as `web.1`) that is not in its desired state. The
//! timeline is in `causes`, and `commands` returns the CLI commands of the first suggested fix. Nodes are
//! named `n1`, `n2` and so on.

use shoal_proto::id::{ServiceId, TaskId};
use shoal_proto::object::job::JobStatus;
use shoal_proto::object::node::{Availability, Node, NodeState, NodeStatus};
use shoal_proto::object::reason::{Obstacle, Reason};
use shoal_proto::object::service::{Placement, SchedulingMode, SlotKey, TaskTemplate};
use shoal_proto::object::task::{DesiredState, Task, TaskState, TaskStatus};
use shoal_proto::object::update::{RolloutDirection, RolloutState};
use shoal_proto::object::{Actor, Cause};

use super::{commands, explain_task, service};
use crate::explain::ExplainContext;
use crate::fixture::Fixture;
use crate::state::Change;

/// Creates a service whose task on `n1` was replaced by one on `n2` after `n1` went down. Returns the service
/// and the replacement.
fn lost_and_replaced(fixture: &mut Fixture) -> (ServiceId, TaskId) {
    let (lost_node, other) = (fixture.node(), fixture.node());
    let web = service(fixture, "web", |template| {
        "nginx:1.27".clone_into(&mut template.container.image)
    });
    let first = fixture.task(web, 1, Some(lost_node), TaskState::Running);
    fixture.now = fixture.now + 1_000;
    fixture.change(Change::NodeStatus {
        node: lost_node,
        status: Box::new(NodeStatus {
            state: NodeState::Down,
            since: fixture.now,
            epoch: 1,
            ..Default::default()
        }),
    });
    fixture.now = fixture.now + 1_000;
    fixture.edit_task(first, |task| {
        task.plan.desired = DesiredState::Shutdown;
        task.plan.stop_reason = Some(Box::new(Reason::NodeDown(lost_node)));
    });
    let second = fixture.task_with(web, 1, Some(other), |task| {
        task.plan.replaces = Some(Box::new((first, Reason::NodeDown(lost_node))));
        task.status.state = TaskState::Running;
    });
    (web.id, second)
}

#[test]
fn timeline_shows_revision_node_loss_and_replacement() {
    let mut fixture = Fixture::new();
    let (web, task) = lost_and_replaced(&mut fixture);
    let explanation = explain_task(&fixture, task);
    assert!(
        explanation.summary.starts_with("running on node n2 for "),
        "{}",
        explanation.summary
    );
    let timeline: Vec<&str> = explanation
        .causes
        .iter()
        .map(|cause| cause.description.as_str())
        .collect();
    assert_eq!(timeline.len(), 4, "{timeline:?}");
    let has = |index: usize, expected: &str| assert!(timeline[index].contains(expected), "{timeline:?}");
    // The revision and its first task have the same timestamp, so their order is unspecified.
    assert!(
        timeline[..2]
            .iter()
            .any(|text| text.starts_with("service revision 1 (nginx:1.27)")),
        "{timeline:?}"
    );
    assert!(
        timeline[..2]
            .iter()
            .any(|text| text.contains("created for web.1 on n1, service revision 1")),
        "{timeline:?}"
    );
    has(2, "node n1 was marked down");
    assert_eq!(
        timeline[3],
        "task created for web.1 on n2, service revision 1, replacing the last one: node n1 is down"
    );
    let explanation = ExplainContext::new(&fixture.state, fixture.now)
        .explain_service(web)
        .unwrap();
    assert_eq!(
        explanation.summary,
        "1 of 1 tasks running; desired service revision is 1"
    );
    assert!(explanation.issues.is_empty(), "{:?}", explanation.issues);
    assert!(
        explanation
            .causes
            .iter()
            .any(|cause| cause.description.contains("node n1 was marked down")),
        "{:?}",
        explanation.causes
    );
}

#[test]
fn timeline_gives_a_completed_rollbacks_reason_at_its_start() {
    let mut fixture = Fixture::new();
    let web = fixture.service("web", 0);
    let revision = fixture.revision(web.id, 2, TaskTemplate::default());
    fixture.begin_rollout(web.id, revision);
    fixture.edit_service(web.id, |service| {
        let rollout = service.rollout.as_mut().unwrap();
        rollout.direction = RolloutDirection::Rollback;
        rollout.state = RolloutState::Completed;
        rollout.ended_at = Some(rollout.started_at);
        rollout.reason = Some(Reason::Other("a task failed".to_owned()));
    });
    let explanation = ExplainContext::new(&fixture.state, fixture.now).explain_service(web.id);
    let timeline = format!("{:?}", explanation.unwrap().causes);
    assert!(
        timeline.contains("to 2 (a copy of 1) started: a task failed") && !timeline.contains("completed:"),
        "{timeline}"
    );
}

#[test]
fn service_reports_its_rollout_and_slot_issues() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    // Slots 1 and 2 run revision 1. The update to revision 2 is paused, and its task in slot 3 is pending
    // because no node has the required label.
    let old = fixture.service("web", 3);
    for slot in 1..=2 {
        fixture.task(old, slot, Some(node), TaskState::Running);
    }
    let template = TaskTemplate {
        placement: Placement {
            constraints: vec!["node.labels.zone==a".to_owned()],
            ..Default::default()
        },
        ..TaskTemplate::default()
    };
    let revision = fixture.revision(old.id, 2, template);
    fixture.begin_rollout(old.id, revision);
    fixture.edit_service(old.id, |service| {
        let rollout = service.rollout.as_mut().unwrap();
        rollout.state = RolloutState::Paused;
        rollout.failed_slots = 1;
        rollout.reason = Some(Reason::Operator("paused by ann".to_owned()));
    });
    fixture.task_with(old.with_revision(revision), 3, None, |task| {
        task.status.state = TaskState::Pending;
        let obstacle = Obstacle::Constraint("node.labels.zone==a".to_owned());
        task.plan.pending = Some(Box::new(Reason::NoSuitableNode(vec![(obstacle, 1)])));
    });
    let explanation = ExplainContext::new(&fixture.state, fixture.now)
        .explain_service(old.id)
        .unwrap();
    assert_eq!(
        explanation.summary,
        "2 of 3 tasks running, 1 pending; desired service revision is 2"
    );
    assert_eq!(
        explanation.facts[0],
        "the update from service revision 1 to 2 is paused with 1 failed slot: paused by ann"
    );
    let issues: Vec<(&str, &str)> = explanation
        .issues
        .iter()
        .map(|issue| (issue.name.as_str(), issue.reason.as_str()))
        .collect();
    assert_eq!(
        issues,
        [
            (
                "web.1",
                "it stays at service revision 1 while the rollout is paused"
            ),
            (
                "web.2",
                "it stays at service revision 1 while the rollout is paused"
            ),
            (
                "web.3",
                "no suitable node (1 node does not satisfy the constraint node.labels.zone==a)"
            ),
        ]
    );
    assert_eq!(
        commands(&explanation),
        ["shoal node update --label-add zone=a n1"]
    );
    assert_eq!(
        explanation.fixes.last().unwrap().commands,
        ["shoal service rollback web"]
    );
}

#[test]
fn global_service_explains_skipped_nodes() {
    let mut fixture = Fixture::new();
    let (active, paused) = (fixture.node(), fixture.node());
    fixture.edit_node(paused, |node| node.plan.availability = Availability::Pause);
    let service = fixture.service_with("log", SchedulingMode::Global, TaskTemplate::default());
    fixture.task_with(service, 1, Some(active), |task| {
        task.plan.slot = SlotKey::Node(active);
        task.status.state = TaskState::Running;
    });
    let explanation = ExplainContext::new(&fixture.state, fixture.now)
        .explain_service(service.id)
        .unwrap();
    assert_eq!(explanation.issues.len(), 1, "{:?}", explanation.issues);
    assert_eq!(explanation.issues[0].name, "log.n2");
    assert_eq!(
        explanation.issues[0].reason,
        "the service has no task here, because the node is paused"
    );
}

#[test]
fn drained_node_reports_the_operator_and_stuck_tasks() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = service(&mut fixture, "web", |_| {});
    let stuck = fixture.task(web, 1, Some(node), TaskState::Running);
    fixture.edit_task(stuck, |task| {
        task.plan.pending = Some(Box::new(Reason::NoSuitableNode(vec![(Obstacle::Drained, 1)])));
    });
    let mut drained = Node::clone(fixture.state.node(node).unwrap());
    drained.plan.availability = Availability::Drain;
    fixture
        .transaction(|transaction| {
            transaction.put(drained).caused_by(Cause {
                actor: Actor::Operator("ann".to_owned()),
                action: "node update n1".to_owned(),
            });
        })
        .unwrap();
    let explanation = ExplainContext::new(&fixture.state, fixture.now)
        .explain_node(node)
        .unwrap();
    assert!(
        explanation
            .summary
            .ends_with("it is drained, so its tasks move elsewhere"),
        "{}",
        explanation.summary
    );
    assert_eq!(explanation.issues[0].name, "web.1");
    let expected = "waiting to be moved: no suitable node (1 node is drained)";
    assert_eq!(explanation.issues[0].reason, expected);
    assert_eq!(
        explanation.causes.last().unwrap().description,
        "last change: node update n1 by ann"
    );
    assert_eq!(
        commands(&explanation),
        ["shoal node update --availability active n1"]
    );
}

#[test]
fn task_reports_exit_code_and_exhausted_restarts() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = service(&mut fixture, "web", |_| {});
    let task = fixture.task_with(web, 1, Some(node), |task| {
        task.plan.desired = DesiredState::Shutdown;
        task.plan.stop_reason = Some(Box::new(Reason::AttemptsExhausted {
            attempts: 3,
            max_attempts: 3,
        }));
    });
    let status = TaskStatus {
        state: TaskState::Failed,
        since: fixture.now,
        epoch: 1,
        exit_code: Some(7),
        ..Default::default()
    };
    fixture.change(Change::TaskStatus {
        task,
        node,
        status: Box::new(status),
    });
    let explanation = explain_task(&fixture, task);
    assert_eq!(
        explanation.summary,
        "failed on node n1: task ended with exit code 7; not restarted: 3 of 3 attempts made"
    );
}

#[test]
fn job_reports_its_progress() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let mode = SchedulingMode::ReplicatedJob {
        max_concurrent: 1,
        total_completions: 3,
    };
    let job = fixture.service_with("job", mode, TaskTemplate::default());
    let done = |task: &mut Task| {
        task.plan.desired = DesiredState::Complete;
        task.status.state = TaskState::Complete;
    };
    fixture.task_with(job, 1, Some(node), done);
    fixture.task(job, 2, Some(node), TaskState::Running);
    let now = fixture.now;
    fixture.edit_service(job.id, |service| {
        service.job = Some(JobStatus::started(service.revision, now));
    });
    let explanation = ExplainContext::new(&fixture.state, fixture.now)
        .explain_service(job.id)
        .unwrap();
    assert_eq!(
        explanation.summary,
        "1 of 3 completions are done, 1 running; the current run is service revision 1"
    );
    assert!(
        explanation.issues.is_empty(),
        "expected no issues: {explanation:?}"
    );
    assert!(
        explanation.facts[0].starts_with("the job has been running"),
        "{explanation:?}"
    );
}

#[test]
fn rollback_names_its_numbering_and_the_revision_that_it_restores() {
    let mut fixture = Fixture::new();
    let web = fixture.service("web", 0).id;
    let mut broken = TaskTemplate::default();
    broken.container.image = "broken".to_owned();
    for (number, template) in [(2, broken), (3, TaskTemplate::default())] {
        let revision = fixture.revision(web, number, template);
        fixture.begin_rollout(web, revision);
    }
    fixture.edit_service(web, |web| {
        web.rollout.as_mut().unwrap().direction = RolloutDirection::Rollback
    });
    let explanation = ExplainContext::new(&fixture.state, fixture.now).explain_service(web);
    assert_eq!(
        explanation.unwrap().facts,
        ["the rollback from service revision 2 to 3 (a copy of 1) is in progress"]
    );
}

#[test]
fn lists_the_problems_that_a_node_reports() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let mut status = Box::new(fixture.state.node(node).unwrap().status.clone());
    let description = status.description.as_mut().unwrap();
    description.network_problems = vec!["network front is disabled".to_owned()];
    description.host_problems = vec!["container web.1 hangs".to_owned()];
    fixture.change(Change::NodeStatus { node, status });
    let explanation = ExplainContext::new(&fixture.state, fixture.now).explain_node(node);
    let expected = ["network front is disabled", "container web.1 hangs"].map(String::from);
    assert!(explanation.unwrap().facts.ends_with(&expected));
}

#[test]
fn starting_task_shows_that_the_last_one_exited_before_it_served() {
    let mut fixture = Fixture::new();
    let (node, web) = (fixture.node(), fixture.service("web", 1));
    fixture.task_with(web, 1, Some(node), |task| {
        task.plan.desired = DesiredState::Shutdown;
        (task.status.state, task.status.exit_code) = (TaskState::Failed, Some(3));
    });
    fixture.task(web, 1, Some(node), TaskState::Starting);
    let explanation = ExplainContext::new(&fixture.state, fixture.now)
        .explain_service(web.id)
        .unwrap();
    assert!(
        explanation.issues[0]
            .reason
            .contains("the last try failed on node n1"),
        "{explanation:?}"
    );
}

#[test]
fn service_names_tasks_that_failed_alike_together_and_points_to_their_log() {
    let mut fixture = Fixture::new();
    let (node, web) = (fixture.node(), fixture.service("web", 2));
    let reason = Reason::TaskEnded {
        exit_code: Some(3),
        message: String::new(),
    };
    for slot in 1..=2 {
        let failed = fixture.task_with(web, slot, Some(node), |task| {
            task.plan.desired = DesiredState::Shutdown;
            (task.status.state, task.status.exit_code) = (TaskState::Failed, Some(3));
        });
        fixture.task_with(web, slot, Some(node), |task| {
            task.plan.replaces = Some(Box::new((failed, reason.clone())));
            task.status.state = TaskState::Running;
        });
    }
    let explain = |fixture: &Fixture| {
        let ctx = ExplainContext::new(&fixture.state, fixture.now);
        let mut explanation = ctx.explain_service(web.id).unwrap();
        let service = fixture.state.service(web.id).unwrap();
        explanation.add_log_fix(&fixture.state, &ctx.status(), service);
        explanation
    };
    let recovered = explain(&fixture);
    let timeline = format!("{:?}", recovered.causes);
    assert!(
        timeline.contains("new tasks for web.") && timeline.matches("exit code 3").count() == 1,
        "{timeline}"
    );
    assert!(recovered.fixes.is_empty(), "{:?}", recovered.fixes);

    let revision = fixture.revision(web.id, 2, TaskTemplate::default());
    fixture.begin_rollout(web.id, revision);
    fixture.edit_service(web.id, |service| {
        let rollout = service.rollout.as_mut().unwrap();
        rollout.direction = RolloutDirection::Rollback;
        rollout.reason = Some(Reason::ReleaseFailed("exit code 3".to_owned()));
    });
    assert_eq!(commands(&explain(&fixture)), ["shoal service logs web"]);
}

#[test]
fn node_names_the_reboot_that_has_drained_it() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    fixture.edit_node(node, |node| {
        node.plan.availability = Availability::Drain;
        node.plan.labels = [("shoal.reboot".to_owned(), "drained:active:b1:".to_owned())].into();
    });
    let summary = ExplainContext::new(&fixture.state, fixture.now)
        .explain_node(node)
        .unwrap()
        .summary;
    assert!(summary.ends_with("until its host has rebooted"), "{summary}");
}
