//! Tests of `simulate` and `rebalance`. A simulation or dry run predicts task placement without changing the
//! cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_proto::wire;
use tonic::Code;

use super::{FakeAgent, TEST_TIMEOUT, create_request, operator, request_id, web_spec};
use crate::tests::fixture::TestManager;

fn kill(nodes: &[&str]) -> wire::SimulateRequest {
    wire::SimulateRequest {
        kill: nodes.iter().map(|node| (*node).to_owned()).collect(),
        drain: Vec::new(),
    }
}

#[tokio::test]
async fn simulates_a_node_failure_without_writing() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut one = FakeAgent::join(&fixture, "one").await;
    control
        .create_service(create_request(1, web_spec()))
        .await
        .unwrap();
    one.next_assignments().await;
    let alone = control.simulate(kill(&["one"])).await.unwrap().into_inner();
    assert_eq!(
        (alone.losses, alone.tasks[0].end.as_str()),
        (1, "waits"),
        "{alone:?}"
    );
    assert_eq!(
        (alone.tasks[0].name.as_str(), alone.tasks[0].node_name.as_str()),
        ("web.1", "one")
    );

    let status = control
        .get_cluster_status(wire::GetClusterStatusRequest::default())
        .await
        .unwrap();
    let spare = status.into_inner().spare.unwrap();
    let lost = (
        spare.hostname.as_str(),
        spare.service_name.as_str(),
        spare.task_name.as_str(),
    );
    assert_eq!(lost, ("one", "web", "web.1"), "{spare:?}");

    let brief = wire::GetClusterStatusRequest {
        stale: false,
        brief: true,
    };
    let status = control.get_cluster_status(brief).await.unwrap();
    assert_eq!(
        status.into_inner().spare,
        None,
        "a brief status omits spare capacity"
    );

    let _two = FakeAgent::join(&fixture, "two").await;
    let index = fixture.manager.machine.state().index();
    let both = control.simulate(kill(&["one"])).await.unwrap().into_inner();
    assert_eq!(
        (both.losses, both.tasks[0].to_node_name.as_str()),
        (0, "two"),
        "{both:?}"
    );
    let status = control
        .get_cluster_status(wire::GetClusterStatusRequest::default())
        .await
        .unwrap();
    let spare = status.into_inner().spare.unwrap();
    assert_eq!(
        (spare.node_id.as_str(), spare.checked, spare.nodes),
        ("", 1, 1),
        "{spare:?}"
    );
    let drained = wire::SimulateRequest {
        drain: vec!["two".to_owned()],
        ..wire::SimulateRequest::default()
    };
    let drained = control.simulate(drained).await.unwrap().into_inner();
    assert!(drained.tasks.is_empty());
    let state = fixture.manager.machine.state();
    let task = state.tasks().next().unwrap();
    assert_eq!((state.tasks().count(), task.plan.node.is_some()), (1, true));
    assert!(state.index() >= index);
    fixture.manager.stop().await;
}

#[tokio::test]
async fn rebalance_moves_tasks_to_a_new_node() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut one = FakeAgent::join(&fixture, "one").await;
    let mut four = web_spec();
    let mode = wire::mode::Kind::Replicated(wire::Replicated { replicas: 4 });
    four.settings.as_mut().unwrap().mode = Some(wire::Mode { kind: Some(mode) });
    control.create_service(create_request(1, four)).await.unwrap();
    let mut tasks = BTreeSet::new();
    while tasks.len() < 4 {
        let assigned = one.next_assignments().await.tasks.into_iter();
        tasks.extend(assigned.map(|one| one.task.unwrap().id));
    }
    for task in &tasks {
        one.report(task, wire::TaskState::Running).await;
    }
    let mut two = FakeAgent::join(&fixture, "two").await;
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
    assert_eq!(destinations, [("web.3", "two"), ("web.4", "two")]);
    let stays = fixture
        .manager
        .machine
        .state()
        .tasks()
        .all(|task| task.plan.moves_to.is_none());
    assert!(stays, "a dry run writes nothing");
    assert_eq!(rebalance(false).await, planned);
    assert_eq!(two.next_assignments().await.tasks.len(), 2);
    fixture.manager.stop().await;
}

#[tokio::test]
async fn rejects_invalid_simulations() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let _one = FakeAgent::join(&fixture, "one").await;
    let empty = control.simulate(kill(&[])).await.unwrap_err();
    assert_eq!(empty.code(), Code::InvalidArgument);
    let unknown = control.simulate(kill(&["none"])).await.unwrap_err();
    assert_eq!(unknown.code(), Code::NotFound);
    let twice = wire::SimulateRequest {
        drain: vec!["one".to_owned()],
        ..kill(&["one"])
    };
    let twice = control.simulate(twice).await.unwrap_err();
    assert!(
        twice.message().contains("cannot both kill and drain node one"),
        "{twice:?}"
    );
    fixture.manager.stop().await;
}
