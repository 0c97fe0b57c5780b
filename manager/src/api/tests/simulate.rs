//! Tests of `simulate` and `rebalance`. A simulation or dry run predicts task placement without changing the
//! cluster.
//!
//! `TestManager` is a real manager, and `operator` returns an admin's client. A `FakeAgent` is a worker node
//! that the test drives. `web_spec` is the service `web` with one replica. In a simulation, `losses` counts
//! the tasks that could not be rescheduled.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_proto::wire;
use tonic::Code;

use super::operators::Control;
use super::{FakeAgent, TEST_TIMEOUT, create_request, create_web, operator, request_id, web_spec};
use crate::tests::fixture::TestManager;

fn kill_request(nodes: &[&str]) -> wire::SimulateRequest {
    wire::SimulateRequest {
        kill: nodes.iter().map(|node| (*node).to_owned()).collect(),
        drain: Vec::new(),
    }
}

/// Returns the part of the cluster's status that reports whether the tasks survive the loss of any one node.
async fn spare_capacity(control: &mut Control) -> wire::Spare {
    let request = wire::GetClusterStatusRequest::default();
    let status = control.get_cluster_status(request).await.unwrap();
    status.into_inner().spare.unwrap()
}

#[tokio::test]
async fn simulates_a_node_failure_without_writing() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut host1 = FakeAgent::join(&fixture, "host1").await;
    create_web(&mut control).await;
    host1.next_assignments().await;
    // With one node, its task would have nowhere to go.
    let one_node = control
        .simulate(kill_request(&["host1"]))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (one_node.losses, one_node.tasks[0].end.as_str()),
        (1, "pending"),
        "{one_node:?}"
    );
    assert_eq!(one_node.tasks[0].name, "web.1");
    assert_eq!(one_node.tasks[0].node_name, "host1");

    let spare = spare_capacity(&mut control).await;
    let at_risk = (
        spare.hostname.as_str(),
        spare.service_name.as_str(),
        spare.task_name.as_str(),
    );
    assert_eq!(at_risk, ("host1", "web", "web.1"), "{spare:?}");

    let brief = wire::GetClusterStatusRequest {
        stale: false,
        brief: true,
        without_spare: false,
    };
    let status = control.get_cluster_status(brief).await.unwrap();
    assert_eq!(
        status.into_inner().spare,
        None,
        "a brief status omits spare capacity"
    );

    // With a second node, the task would move there.
    let _host2 = FakeAgent::join(&fixture, "host2").await;
    let two_nodes = control
        .simulate(kill_request(&["host1"]))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (two_nodes.losses, two_nodes.tasks[0].to_node_name.as_str()),
        (0, "host2"),
        "{two_nodes:?}"
    );
    // No node is at risk now. Only host1 has tasks, so it is the only node to check.
    let spare = spare_capacity(&mut control).await;
    assert_eq!(
        (spare.node_id.as_str(), spare.checked, spare.nodes),
        ("", 1, 1),
        "{spare:?}"
    );
    // Draining the empty host2 affects no task.
    let drained = wire::SimulateRequest {
        drain: vec!["host2".to_owned()],
        ..wire::SimulateRequest::default()
    };
    let drained = control.simulate(drained).await.unwrap().into_inner();
    assert!(drained.tasks.is_empty());

    // The simulations left the real task in place.
    let state = fixture.manager.store.state();
    let plans: Vec<_> = state
        .tasks()
        .map(|task| (task.plan.node, task.plan.desired.wants_to_run()))
        .collect();
    assert_eq!(plans, [(host1.node.parse().ok(), true)]);
    fixture.manager.stop().await;
}

#[tokio::test]
async fn rebalance_moves_tasks_to_a_new_node() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut host1 = FakeAgent::join(&fixture, "host1").await;
    // Run four replicas on host1, and then add host2. Two of them should move.
    let mut spec = web_spec();
    let mode = wire::mode::Kind::Replicated(wire::Replicated { replicas: 4 });
    spec.settings.as_mut().unwrap().mode = Some(wire::Mode { kind: Some(mode) });
    control.create_service(create_request(1, spec)).await.unwrap();
    let mut tasks = BTreeSet::new();
    while tasks.len() < 4 {
        let assigned = host1.next_assignments().await.tasks.into_iter();
        tasks.extend(assigned.map(|assignment| assignment.task.unwrap().id));
    }
    for task in &tasks {
        host1.report(task, wire::TaskState::Running).await;
    }
    let mut host2 = FakeAgent::join(&fixture, "host2").await;
    let mut number = 1;
    let mut rebalance = async |dry_run| {
        number += 1;
        let request = wire::RebalanceRequest {
            request_id: request_id(number),
            dry_run,
        };
        control.rebalance(request).await.unwrap().into_inner().tasks
    };
    // Poll, because the status reports may not have been applied yet.
    let planned = tokio::time::timeout(TEST_TIMEOUT, async {
        loop {
            let planned = rebalance(true).await;
            if planned.len() == 2 {
                return planned;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    let planned = planned.await.unwrap();
    let destinations: Vec<_> = planned
        .iter()
        .map(|planned_task| (planned_task.name.as_str(), planned_task.to_node_name.as_str()))
        .collect();
    assert_eq!(destinations, [("web.3", "host2"), ("web.4", "host2")]);
    let none_moves = fixture
        .manager
        .store
        .machine
        .state()
        .tasks()
        .all(|task| task.plan.moves_to.is_none());
    assert!(none_moves, "a dry run writes nothing");
    assert_eq!(rebalance(false).await, planned);
    assert_eq!(host2.next_assignments().await.tasks.len(), 2);
    fixture.manager.stop().await;
}

#[tokio::test]
async fn rejects_invalid_simulations() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let _host1 = FakeAgent::join(&fixture, "host1").await;
    let empty = control.simulate(kill_request(&[])).await.unwrap_err();
    assert_eq!(empty.code(), Code::InvalidArgument);
    let unknown = control.simulate(kill_request(&["unknown"])).await.unwrap_err();
    assert_eq!(unknown.code(), Code::NotFound);
    let kill_and_drain = wire::SimulateRequest {
        drain: vec!["host1".to_owned()],
        ..kill_request(&["host1"])
    };
    let kill_and_drain = control.simulate(kill_and_drain).await.unwrap_err();
    assert!(
        kill_and_drain
            .message()
            .contains("cannot both kill and drain node host1"),
        "{kill_and_drain:?}"
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn status_reports_health_without_the_simulation() {
    let fixture = TestManager::init().await;
    let request = wire::GetClusterStatusRequest {
        without_spare: true,
        ..Default::default()
    };
    let status = operator(&fixture)
        .await
        .get_cluster_status(request)
        .await
        .unwrap()
        .into_inner();
    assert!(status.health.is_some() && status.spare.is_none(), "{status:?}");
}
