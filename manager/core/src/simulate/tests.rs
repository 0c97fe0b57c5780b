//! Tests for the what-if simulation, which predicts the outcome of each task if nodes fail or are drained.
//!
//! The fixture names its nodes `n1`, `n2` and so on. A *loss* is a task that needs a replacement and gets
//! none.

use std::assert_matches;
use std::collections::BTreeSet;

use shoal_proto::id::NodeId;
use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::node::{Availability, NodePlan, NodeRole, NodeState};
use shoal_proto::object::service::{HostPort, SchedulingMode, ServiceSpec, SlotKey, TaskTemplate};
use shoal_proto::object::task::{DesiredState, TaskState};

use super::{
    SimulatedEvent, SimulationResult, SlotResult, node_change_warnings, preview_placement, simulate,
};
use crate::fixture::{Fixture, TestService, volume_mount};
use crate::ops::service::revise::{self, ReviseRequest};
use crate::state::{Change, Transaction};

/// The fixture's nodes have 8 GiB each, so a second 5 GiB task lacks 2 GiB.
const GIB: u64 = 1 << 30;

fn service(
    fixture: &mut Fixture,
    name: &str,
    replicas: u64,
    edit: impl FnOnce(&mut TaskTemplate),
) -> TestService {
    let mut template = TaskTemplate::default();
    edit(&mut template);
    fixture.service_with(name, SchedulingMode::Replicated { replicas }, template)
}

/// Adds one running task on each node, with slot numbers starting at 1.
fn add_running_tasks(fixture: &mut Fixture, service: TestService, nodes: &[NodeId]) {
    for (slot, node) in (1..).zip(nodes) {
        fixture.task(service, slot, Some(*node), TaskState::Running);
    }
}

/// Simulates `events`, and checks that the simulation is deterministic and leaves the state unchanged.
fn what_if(fixture: &Fixture, events: &[SimulatedEvent]) -> SimulationResult {
    let before = fixture.state.clone();
    let events: BTreeSet<SimulatedEvent> = events.iter().copied().collect();
    let outcome = simulate(&fixture.state, &events, fixture.now);
    assert_eq!(fixture.state, before, "nothing is written");
    assert_eq!(
        simulate(&fixture.state, &events, fixture.now),
        outcome,
        "the simulation is deterministic"
    );
    outcome
}

fn results(outcome: &SimulationResult) -> Vec<(&str, &SlotResult)> {
    outcome
        .tasks
        .iter()
        .map(|task| (task.name.as_str(), &task.result))
        .collect()
}

#[test]
fn tasks_of_a_killed_node_move_to_where_the_scheduler_puts_them() {
    let mut fixture = Fixture::new();
    let nodes = [fixture.node(), fixture.node(), fixture.node()];
    let web = service(&mut fixture, "web", 2, |_| {});
    add_running_tasks(&mut fixture, web, &nodes[..2]);
    let outcome = what_if(&fixture, &[SimulatedEvent::Kill(nodes[0])]);
    assert_eq!(results(&outcome), [("web.1", &SlotResult::Moved(nodes[2]))]);
    assert_eq!(outcome.tasks[0].from, Some(nodes[0]));
    assert_eq!((outcome.losses(), outcome.warnings.len()), (0, 0), "{outcome:?}");
}

#[test]
fn reports_why_a_task_fits_nowhere() {
    let mut fixture = Fixture::new();
    let nodes = [fixture.node(), fixture.node()];
    let web = service(&mut fixture, "web", 2, |template| {
        template.resources.reservations.memory_bytes = 5 * GIB
    });
    add_running_tasks(&mut fixture, web, &nodes);
    for event in [SimulatedEvent::Kill(nodes[1]), SimulatedEvent::Drain(nodes[1])] {
        let outcome = what_if(&fixture, &[event]);
        assert_eq!(outcome.losses(), 1, "{event:?}: {outcome:?}");
        let [(name, SlotResult::Pending(reason) | SlotResult::Stuck(reason))] = results(&outcome)[..] else {
            panic!("{event:?}: {outcome:?}");
        };
        assert_eq!(name, "web.2");
        assert!(
            reason.contains("1 node needs 2048 MiB more memory"),
            "{event:?}: {reason}"
        );
        let stays = matches!(outcome.tasks[0].result, SlotResult::Stuck(_));
        assert_eq!(
            stays,
            matches!(event, SimulatedEvent::Drain(_)),
            "a task on a drained node keeps running: {outcome:?}"
        );
    }
}

#[test]
fn combined_events_leave_less_capacity() {
    let mut fixture = Fixture::new();
    let nodes = [fixture.node(), fixture.node(), fixture.node()];
    let web = service(&mut fixture, "web", 3, |template| {
        template.placement.max_replicas_per_node = 2
    });
    add_running_tasks(&mut fixture, web, &nodes);
    let after_kill = what_if(&fixture, &[SimulatedEvent::Kill(nodes[0])]);
    assert_eq!(after_kill.losses(), 0, "{after_kill:?}");
    // Two tasks must move, but the last node has one already and may have only two.
    let after_kill_and_drain = what_if(
        &fixture,
        &[SimulatedEvent::Kill(nodes[0]), SimulatedEvent::Drain(nodes[1])],
    );
    assert_eq!(
        (after_kill_and_drain.losses(), after_kill_and_drain.tasks.len()),
        (1, 2),
        "{after_kill_and_drain:?}"
    );
}

#[test]
fn global_task_stops_on_drain_and_waits_on_node_loss() {
    let mut fixture = Fixture::new();
    let nodes = [fixture.node(), fixture.node()];
    let log = fixture.service_with("log", SchedulingMode::Global, TaskTemplate::default());
    for node in nodes {
        fixture.task_with(log, 1, Some(node), |task| {
            task.plan.slot = SlotKey::Node(node);
            task.status.state = TaskState::Running;
        });
    }
    let drained = what_if(&fixture, &[SimulatedEvent::Drain(nodes[0])]);
    assert_eq!(
        results(&drained),
        [("log.n1", &SlotResult::Stopped("node n1 is drained".to_owned()))]
    );
    let killed = what_if(&fixture, &[SimulatedEvent::Kill(nodes[0])]);
    assert_eq!(
        results(&killed),
        [(
            "log.n1",
            &SlotResult::Pending("waiting for its node to return".to_owned())
        )]
    );
}

#[test]
fn task_waits_for_its_volume_on_a_lost_node() {
    let mut fixture = Fixture::new();
    let nodes = [fixture.node(), fixture.node()];
    let db = service(&mut fixture, "db", 1, |template| {
        template.container.mounts.push(volume_mount("db"));
    });
    fixture.put(shoal_proto::object::service::Slot {
        service: db.id,
        key: SlotKey::Number(1),
        meta: Default::default(),
        revision: db.revision,
        attempts: Vec::new(),
        attempts_total: 0,
        exhausted: None,
        volume_node: Some(nodes[0]),
        update_failed_at: None,
        crashes: None,
        crash_records: Vec::new(),
        failed_starts: 0,
    });
    add_running_tasks(&mut fixture, db, &nodes[..1]);
    let outcome = what_if(&fixture, &[SimulatedEvent::Kill(nodes[0])]);
    let [(_, SlotResult::Pending(reason))] = results(&outcome)[..] else {
        panic!("{outcome:?}");
    };
    assert!(reason.contains("volume db is on node n1"), "{reason}");
}

#[test]
fn host_port_conflict_blocks_a_move() {
    let mut fixture = Fixture::new();
    let nodes = [fixture.node(), fixture.node()];
    let port = HostPort::tcp(80, 80);
    let web = service(&mut fixture, "web", 2, |template| template.host_ports.push(port));
    add_running_tasks(&mut fixture, web, &nodes);
    let outcome = what_if(&fixture, &[SimulatedEvent::Drain(nodes[0])]);
    assert_eq!(outcome.losses(), 1, "{outcome:?}");
}

#[test]
fn eviction_limit_extends_the_duration() {
    let mut fixture = Fixture::new();
    let nodes = [fixture.node(), fixture.node()];
    let mut cluster = Cluster::clone(fixture.state.cluster().unwrap());
    cluster.spec.evictions_per_minute = 1;
    fixture.put(cluster);
    let web = service(&mut fixture, "web", 3, |_| {});
    add_running_tasks(&mut fixture, web, &[nodes[0]; 3]);
    let outcome = what_if(&fixture, &[SimulatedEvent::Kill(nodes[0])]);
    assert_eq!((outcome.losses(), outcome.tasks.len()), (0, 3), "{outcome:?}");
    // At one eviction per minute, the third comes two minutes after the first.
    assert!(outcome.duration_ms >= 120_000, "{outcome:?}");
}

#[test]
fn warns_about_quorum_loss_and_no_op_events() {
    let mut fixture = Fixture::new();
    let nodes = [fixture.node(), fixture.node(), fixture.node()];
    for node in &nodes {
        fixture.edit_node(*node, |node| node.plan.role = NodeRole::Manager);
    }
    fixture.edit_node(nodes[2], |node| node.plan.availability = Availability::Drain);
    assert!(
        what_if(&fixture, &[SimulatedEvent::Kill(nodes[0])])
            .warnings
            .is_empty()
    );
    let outcome = what_if(
        &fixture,
        &[
            SimulatedEvent::Kill(nodes[0]),
            SimulatedEvent::Kill(nodes[1]),
            SimulatedEvent::Drain(nodes[2]),
        ],
    );
    assert_eq!(outcome.warnings.len(), 2, "{outcome:?}");
    assert!(
        outcome.warnings[0].starts_with("2 of 3 managers would be lost"),
        "{outcome:?}"
    );
    assert_eq!(outcome.warnings[1], "node n3 is already drained");
}

#[test]
fn a_task_that_an_earlier_drain_left_on_its_node_is_a_loss() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = service(&mut fixture, "web", 1, |_| {});
    add_running_tasks(&mut fixture, web, &[node]);
    fixture.edit_node(node, |node| node.plan.availability = Availability::Drain);
    let drained = what_if(&fixture, &[SimulatedEvent::Drain(node)]);
    assert_matches!(
        results(&drained)[..],
        [("web.1", SlotResult::Stuck(_))],
        "{drained:?}"
    );
    assert_eq!(what_if(&fixture, &[SimulatedEvent::Kill(node)]).losses(), 1);
}

#[test]
fn only_unfinished_job_tasks_move() {
    let mut fixture = Fixture::new();
    let nodes = [fixture.node(), fixture.node()];
    let mode = SchedulingMode::ReplicatedJob {
        max_concurrent: 1,
        total_completions: 3,
    };
    let job = fixture.service_with("job", mode, TaskTemplate::default());
    fixture.task_with(job, 1, Some(nodes[0]), |task| {
        task.plan.desired = DesiredState::Complete;
        task.status.state = TaskState::Complete;
    });
    fixture.task(job, 2, Some(nodes[0]), TaskState::Running);
    for event in [SimulatedEvent::Kill(nodes[0]), SimulatedEvent::Drain(nodes[0])] {
        let outcome = what_if(&fixture, &[event]);
        assert_eq!(
            results(&outcome),
            [("job.2", &SlotResult::Moved(nodes[1]))],
            "{event:?}"
        );
    }
}

#[test]
fn preview_reports_nodes_and_pending_reasons() {
    let mut fixture = Fixture::new();
    let nodes = [fixture.node(), fixture.node()];
    let web = service(&mut fixture, "web", 2, |template| {
        template.resources.reservations.memory_bytes = 5 * GIB
    });
    let mut scaled_up = shoal_proto::object::service::Service::clone(fixture.state.service(web.id).unwrap());
    scaled_up.settings.mode = SchedulingMode::Replicated { replicas: 3 };
    let mut transaction = Transaction::new();
    transaction.put(scaled_up);
    let before = fixture.state.clone();
    let preview = preview_placement(
        &fixture.state,
        transaction,
        &BTreeSet::from([web.id]),
        fixture.now,
    );
    assert_eq!(fixture.state, before, "nothing is written");
    let preview = &preview[&web.id];
    assert_eq!(preview.nodes, nodes.map(|node| (node, 1)).into());
    assert!(
        preview.pending_reasons[0].contains("2 nodes need at least 2048 MiB more memory"),
        "{preview:?}"
    );
}

#[test]
fn drain_warns_only_of_the_services_that_it_interrupts() {
    let mut fixture = Fixture::new();
    let nodes = [fixture.node(), fixture.node()];
    let web = service(&mut fixture, "web", 1, |_| {});
    fixture.server(web, 1, nodes[0]);
    let mut template = TaskTemplate::default();
    template.placement.constraints = vec!["node.hostname==n1".to_owned()];
    fixture.service_with("log", SchedulingMode::Global, template);
    assert_eq!(
        what_if(&fixture, &[SimulatedEvent::Drain(nodes[0])]).warnings,
        ["the drain interrupts log: its last task stops, and no other node can run one"]
    );
}

#[test]
fn change_of_a_node_warns_if_it_interrupts_a_service() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let mut template = TaskTemplate::default();
    template.placement.constraints = vec!["node.labels.logs!=no".to_owned(), "node.role==worker".to_owned()];
    let log = fixture.service_with("log", SchedulingMode::Global, template);
    fixture.task_with(log, 1, Some(node), |task| {
        task.plan.slot = SlotKey::Node(node);
        task.status.state = TaskState::Running;
    });
    let warnings = |edit: fn(&mut NodePlan)| {
        let node = fixture.state.node(node).unwrap();
        let mut plan = node.plan.clone();
        edit(&mut plan);
        node_change_warnings(&fixture.state, node, plan, fixture.now).concat()
    };
    assert_eq!(
        warnings(|plan| plan.labels = [("logs".into(), "yes".into())].into()),
        ""
    );
    let labels = warnings(|plan| plan.labels = [("logs".into(), "no".into())].into());
    assert!(
        labels.starts_with("the change of labels interrupts log: "),
        "{labels}"
    );
    let role = warnings(|plan| plan.role = NodeRole::Manager);
    assert!(role.starts_with("the change of role interrupts log: "), "{role}");
    let drain = warnings(|plan| plan.availability = Availability::Drain);
    assert!(drain.starts_with("the drain interrupts log: "), "{drain}");
}

#[test]
fn change_of_labels_warns_if_a_task_could_not_start_again() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let mut template = TaskTemplate::default();
    template.placement.constraints = vec!["node.labels.db!=no".to_owned()];
    let db = fixture.service_with("db", SchedulingMode::default(), template);
    fixture.task_with(db, 1, Some(node), |task| task.status.state = TaskState::Running);
    let node = fixture.state.node(node).unwrap();
    let plan = NodePlan {
        labels: [("db".into(), "no".into())].into(),
        ..node.plan.clone()
    };
    assert_eq!(
        node_change_warnings(&fixture.state, node, plan, fixture.now),
        ["after the change of labels, db keeps running on n1 but could not start again: see `shoal why db`"]
    );
}

#[test]
fn preview_warns_if_a_new_constraint_interrupts_the_service() {
    for (hostname, interrupts) in [("n1", false), ("n2", true)] {
        let mut fixture = Fixture::new();
        let nodes = [fixture.node(), fixture.node()];
        let mut template = TaskTemplate::default();
        template.container.image = "web".to_owned();
        let web = fixture.service_with(
            "web",
            SchedulingMode::Replicated { replicas: 1 },
            template.clone(),
        );
        add_running_tasks(&mut fixture, web, &nodes[..1]);
        template.placement.constraints = vec![format!("node.hostname=={hostname}")];
        let settings = fixture.state.service(web.id).unwrap().settings.clone();
        let spec = ServiceSpec {
            name: "web".to_owned(),
            template,
            settings,
        };
        let mut request = ReviseRequest {
            state: &fixture.state,
            ids: &mut fixture.ids,
            now: fixture.now,
            writer: "op",
        };
        let transaction = revise::redeploy(&mut request, web.id, spec).unwrap().transaction;
        let preview = preview_placement(&fixture.state, transaction, &[web.id].into(), fixture.now);
        assert_eq!(preview[&web.id].interruption.is_some(), interrupts, "{preview:?}");
    }
}

#[test]
fn preview_omits_the_task_of_a_dead_node() {
    let mut fixture = Fixture::new();
    let nodes = [fixture.node(), fixture.node()];
    let web = service(&mut fixture, "web", 2, |template| {
        template.placement.max_replicas_per_node = 1
    });
    add_running_tasks(&mut fixture, web, &nodes);
    let mut status = Box::new(fixture.state.node(nodes[1]).unwrap().status.clone());
    status.state = NodeState::Down;
    fixture.change(Change::NodeStatus {
        node: nodes[1],
        status,
    });
    let preview = preview_placement(&fixture.state, Transaction::new(), &[web.id].into(), fixture.now);
    assert_eq!(preview[&web.id].nodes, [(nodes[0], 1)].into());
}
