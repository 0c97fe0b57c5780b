//! Tests the roll call before a rollback to a release's standby tasks.

use shoal_core::state::{Change, Transaction};
use shoal_proto::object::release::{ReleasePolicy, Strategy};
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::wire;
use shoal_proto::wire::session_down::Message;

use super::bulk_agent::send_heartbeats;
use super::{FakeAgent, TEST_TIMEOUT, create_request, operator, request_id, web_spec};
use crate::tests::fixture::TestManager;

/// Returns a blue-green service that is promoted as soon as it runs on the host.
fn spec_on(hostname: &str) -> wire::ServiceSpec {
    let mut spec = ServiceSpec::try_from(web_spec()).unwrap();
    let mut policy = ReleasePolicy::new(Strategy::BlueGreen);
    policy.steps[0].pause_ms = Some(1);
    spec.settings.release = Some(Box::new(policy));
    spec.settings.update.monitor_ms = 0;
    spec.template.container.image = format!("web:{hostname}");
    spec.template.placement.constraints = vec![format!("node.hostname=={hostname}")];
    (&spec).into()
}

async fn run_next_task(agent: &mut FakeAgent) {
    let task = agent.next_assignments().await.tasks[0].task.clone().unwrap();
    agent.report(&task.id, wire::TaskState::Running).await;
}

#[tokio::test]
async fn rollback_does_not_switch_to_a_node_that_has_just_died() {
    let fixture = TestManager::init().await;
    // A release needs a current agent on every node, and the manager's own node has none here.
    let first = fixture.manager.store.state().nodes().next().unwrap().clone();
    let mut status = Box::new(first.status.clone());
    status.description.as_mut().unwrap().level = shoal_proto::level::CURRENT;
    let mut transaction = Transaction::new();
    transaction.change(Change::NodeStatus {
        node: first.id,
        status,
    });
    fixture.write(transaction).await;
    let mut control = operator(&fixture).await;
    let mut old = FakeAgent::join(&fixture, "old").await;
    let old_heartbeats = tokio::spawn(send_heartbeats(old.client.clone(), old.welcome.clone()));
    let mut new = FakeAgent::join(&fixture, "new").await;
    tokio::spawn(send_heartbeats(new.client.clone(), new.welcome.clone()));
    let web = || {
        fixture
            .manager
            .store
            .state()
            .service_named("web")
            .unwrap()
            .clone()
    };
    let mut applied = fixture.manager.store.machine.applied();

    control
        .create_service(create_request(1, spec_on("old")))
        .await
        .unwrap();
    run_next_task(&mut old).await;
    let is_good = applied.wait_for(|_| web().good_revision.is_some());
    drop(tokio::time::timeout(TEST_TIMEOUT, is_good).await.unwrap());
    let old_set = web().live_set;
    let update = wire::UpdateServiceRequest {
        request_id: request_id(2),
        r#ref: "web".to_owned(),
        spec: Some(spec_on("new")),
        ..Default::default()
    };
    control.update_service(update).await.unwrap();
    // The node dies well before the rollback, so that none of its heartbeats is still in flight.
    old_heartbeats.abort();
    run_next_task(&mut new).await;
    let is_promoted = applied.wait_for(|_| web().live_set != old_set);
    drop(tokio::time::timeout(TEST_TIMEOUT, is_promoted).await.unwrap());
    new.next_matching(|message| matches!(message, Message::RollCall(_)).then_some(()))
        .await;

    let rollback = wire::RollbackServiceRequest {
        request_id: request_id(3),
        r#ref: "web".to_owned(),
        ..Default::default()
    };
    control.rollback_service(rollback).await.unwrap();
    assert_ne!(web().live_set, old_set);
    fixture.manager.stop().await;
}
