//! Tests of the output of `shoal why` for a node that is down or removed. Nodes are named `n1`, `n2` and so
//! on.

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::object::health::HealthState;
use shoal_proto::object::node::Availability;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{SchedulingMode, TaskTemplate};
use shoal_proto::object::task::TaskState;
use shoal_proto::object::volume::Volume;
use shoal_proto::object::{Actor, Cause};

use super::{explain_task, pending_task, service};
use crate::explain::{ExplainContext, Explanation};
use crate::fixture::{Fixture, discard, volume_mount};
use crate::ids::IdSource;
use crate::scheduler::volumes::needed_volumes_on;
use crate::state::Change;
use crate::text;

const BRING_BACK: &str = "bring node n1 back (check its host, shoal-agent and Docker Engine)";

/// Creates two nodes and the service `db`, whose volume is on `n1`. That node has been down for 4 minutes.
/// The task was running there if `is_assigned`, and is pending otherwise. Returns `n1`, the service and the
/// task.
fn lost_volume(fixture: &mut Fixture, is_assigned: bool) -> (NodeId, ServiceId, TaskId) {
    let (data_node, _other) = (fixture.node(), fixture.node());
    let db = service(fixture, "db", |template| {
        template.container.mounts = vec![volume_mount("data")]
    });
    let volume = IdSource::from_seed(9).volume(fixture.now);
    fixture.put(Volume::new(volume, "data", data_node, db.id));
    fixture.pin_slot(db, 1, data_node);
    let task = if is_assigned {
        fixture.task(db, 1, Some(data_node), TaskState::Running)
    } else {
        pending_task(fixture, db)
    };
    fixture.mark_down(data_node);
    fixture.now = fixture.now + 240_000;
    (data_node, db.id, task)
}

fn context(fixture: &Fixture) -> ExplainContext<'_> {
    ExplainContext::new(&fixture.state, fixture.now)
}

fn descriptions(explanation: &Explanation) -> Vec<&str> {
    explanation
        .fixes
        .iter()
        .map(|fix| fix.description.as_str())
        .collect()
}

#[test]
fn task_on_a_down_node_is_unknown_in_every_explanation() {
    let mut fixture = Fixture::new();
    let (data_node, db, task) = lost_volume(&mut fixture, true);
    let reason = "its volume data is on node n1, which is down";
    assert_eq!(
        explain_task(&fixture, task).summary,
        format!("unknown for 4 min: {reason}")
    );
    let service = context(&fixture).explain_service(db).unwrap();
    assert_eq!(service.facts, [format!("db has been down for 4 min: {reason}")]);
    for explanation in [service, context(&fixture).explain_node(data_node).unwrap()] {
        let issue = &explanation.issues[0];
        assert_eq!(
            (issue.status.as_str(), issue.reason.as_str()),
            ("unknown", reason)
        );
    }
}

#[test]
fn node_with_a_silent_engine_is_not_said_to_accept_tasks() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let mut status = Box::new(fixture.state.node(node).unwrap().status.clone());
    status.reason = Some(Reason::Other("its Docker Engine does not respond".to_owned()));
    fixture.change(Change::NodeStatus { node, status });
    let summary = context(&fixture).explain_node(node).unwrap().summary;
    assert!(summary.contains("new tasks go to other nodes"), "{summary}");
}

#[test]
fn task_on_a_removed_node_is_unknown() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = service(&mut fixture, "web", |_| {});
    let task = fixture.task(web, 1, Some(node), TaskState::Running);
    let removed = fixture.state.node(node).unwrap().clone();
    fixture
        .transaction(|transaction| discard(transaction.delete(removed)))
        .unwrap();
    assert_eq!(
        explain_task(&fixture, task).summary,
        "unknown: its node was removed"
    );
    let ctx = context(&fixture);
    assert_eq!(ctx.explain_service(web.id).unwrap().issues[0].status, "unknown");
    let status = ctx.status().service(fixture.state.service(web.id).unwrap());
    assert_eq!(status.health.health.state, HealthState::Down);
}

#[test]
fn job_task_on_a_down_node_does_not_count_as_running() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let mode = SchedulingMode::ReplicatedJob {
        max_concurrent: 1,
        total_completions: 1,
    };
    let job = fixture.service_with("job", mode, TaskTemplate::default());
    fixture.task(job, 1, Some(node), TaskState::Running);
    fixture.mark_down(node);
    let explanation = context(&fixture).explain_service(job.id).unwrap();
    assert_eq!(
        explanation.summary,
        "0 of 1 completions are done; the current run is service revision 1"
    );
    assert_eq!(descriptions(&explanation), [BRING_BACK]);
}

#[test]
fn fix_for_a_lost_volume_mentions_a_waiting_update() {
    let mut fixture = Fixture::new();
    let (_, db, _) = lost_volume(&mut fixture, true);
    let mut template = TaskTemplate::default();
    template.container.image = "db:2".to_owned();
    template.container.mounts = vec![volume_mount("data")];
    let revision = fixture.revision(db, 2, template);
    fixture.begin_rollout(db, revision);
    let explanation = context(&fixture).explain_service(db).unwrap();
    assert_eq!(
        descriptions(&explanation)[0],
        format!("{BRING_BACK}; db then runs again with its data, and is updated to service revision 2")
    );
}

#[test]
fn bringing_the_node_back_is_the_first_fix_for_a_lost_volume() {
    for is_assigned in [true, false] {
        let mut fixture = Fixture::new();
        let (data_node, db, task) = lost_volume(&mut fixture, is_assigned);
        let explanation = context(&fixture).explain_service(db).unwrap();
        assert_eq!(
            descriptions(&explanation),
            [
                format!("{BRING_BACK}; db then runs again with its data"),
                "if node n1 does not return, restore volume data from a backup, or from an old copy if `shoal \
                 volume ls` shows one"
                    .to_owned(),
                format!(
                    "remove node n1 (ID {data_node}), discard volume data and start db with an empty volume on \
                     another node"
                ),
            ]
        );
        let remove_volume = format!("shoal volume rm --force --node {data_node} data");
        assert_eq!(
            explanation.fixes[2].commands,
            ["shoal node rm --force n1", &remove_volume]
        );
        assert_eq!(explain_task(&fixture, task).fixes, explanation.fixes);
    }
}

#[test]
fn issue_uses_node_names_and_does_not_repeat_its_state() {
    let mut fixture = Fixture::new();
    let (data_node, db, _) = lost_volume(&mut fixture, false);
    fixture.settle(&mut crate::leader::Leader::new(IdSource::from_seed(2)));
    let issues = context(&fixture).explain_service(db).unwrap().issues;
    assert_eq!(issues[0].status, "pending");
    assert_eq!(
        issues[0].reason,
        "no suitable node (1 node is not ready; volume data is on node n1)"
    );
    let cause = Cause {
        actor: Actor::Node(data_node),
        action: "session".to_owned(),
    };
    assert_eq!(text::cause(&fixture.state, &cause).unwrap(), "session by node n1");
}

#[test]
fn drained_node_and_its_pinned_task_suggest_a_volume_move() {
    let mut fixture = Fixture::new();
    let (node, _other) = (fixture.node(), fixture.node());
    let db = service(&mut fixture, "db", |template| {
        template.container.mounts = vec![volume_mount("data")]
    });
    fixture.pin_slot(db, 1, node);
    let task = fixture.task(db, 1, Some(node), TaskState::Running);
    fixture.edit_node(node, |node| node.plan.availability = Availability::Drain);
    for explanation in [
        explain_task(&fixture, task),
        context(&fixture).explain_node(node).unwrap(),
    ] {
        assert_eq!(
            explanation.fixes.last().unwrap().commands,
            ["shoal volume move --from n1 --to n2 data"]
        );
    }
}

#[test]
fn suggests_no_volume_move_without_another_node() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let db = service(&mut fixture, "db", |template| {
        template.container.mounts = vec![volume_mount("data")];
        template.placement.constraints = vec!["node.hostname!=n1".to_owned()];
    });
    fixture.pin_slot(db, 1, node);
    let task = pending_task(&mut fixture, db);
    let suggests_move = |fixture: &Fixture| {
        descriptions(&explain_task(fixture, task))
            .iter()
            .any(|text| text.starts_with("move "))
    };
    assert!(!suggests_move(&fixture));
    fixture.node();
    assert!(suggests_move(&fixture));
}

#[test]
fn lists_every_service_that_needs_a_volume() {
    let mut fixture = Fixture::new();
    let (node, ..) = lost_volume(&mut fixture, true);
    service(&mut fixture, "report", |template| {
        template.container.mounts = vec![volume_mount("data")]
    });
    assert_eq!(
        needed_volumes_on(&fixture.state, node),
        [("data", "db"), ("data", "report")].into()
    );
}
