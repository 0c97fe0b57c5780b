//! Tests of the API during leader failover: acknowledged writes survive, and running tasks are not restarted.
//!
//! Each `TestManager` is a real manager, and `first` is the initial leader. A `FakeAgent` is a worker node
//! that the test drives. The number in `create_request` and `request_id` is the request's idempotency key.

use shoal_identity::Role;
use shoal_proto::wire;
use shoal_proto::wire::control_client::ControlClient;

use super::{FakeAgent, TEST_TIMEOUT, channel, create_request, web_spec};
use crate::tests::fixture::TestManager;

/// Waits for a leader, and returns its position in `fixtures`.
async fn wait_for_leader(fixtures: &[TestManager]) -> usize {
    let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
    loop {
        let leader_index = fixtures
            .iter()
            .position(|fixture| fixture.manager.store.raft.leadership().borrow().is_ready_leader());
        if let Some(index) = leader_index {
            return index;
        }
        assert!(
            tokio::time::Instant::now() < deadline,
            "timed out waiting for a leader"
        );
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}

async fn list_tasks(control: &mut ControlClient<tonic::transport::Channel>) -> Vec<wire::TaskRow> {
    let response = control.list_tasks(wire::ListTasksRequest::default()).await;
    response.unwrap().into_inner().tasks
}

fn spec_named(name: &str) -> wire::ServiceSpec {
    wire::ServiceSpec {
        name: name.to_owned(),
        ..web_spec()
    }
}

#[tokio::test]
async fn failover_keeps_tasks_running_and_any_manager_serves_requests() {
    let first = TestManager::init().await;
    let (second, third) = (
        first.add_manager("second").await,
        first.add_manager("third").await,
    );
    let operator = first.join_admin().await.unwrap();
    let worker = first
        .join(&first.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    let mut control = ControlClient::new(channel(&third, &operator).await);

    // Start a task, with the client connected to a follower.
    let mut agent = FakeAgent::session(&first, &worker, "host1", "boot")
        .await
        .unwrap();
    control
        .create_service(create_request(1, spec_named("web")))
        .await
        .unwrap();
    let task = agent.next_assignments().await.tasks[0].task.clone().unwrap().id;
    agent.report(&task, wire::TaskState::Running).await;
    let first_state = |rows: Vec<wire::TaskRow>| rows[0].task.clone().unwrap().status.unwrap().state;
    let running = i32::from(wire::TaskState::Running);
    let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
    while first_state(list_tasks(&mut control).await) != running {
        assert!(
            tokio::time::Instant::now() < deadline,
            "timed out waiting for the task report"
        );
    }

    // The leader stops. The agent reconnects to the new one and keeps its task.
    first.manager.stop().await;
    let fixtures = [second, third];
    let leader = wait_for_leader(&fixtures).await;
    let reconnected = FakeAgent::session(&fixtures[leader], &worker, "host1", "boot").await;
    let mut agent = reconnected.unwrap();
    // The epoch counts the node's sessions, and survives the failover.
    assert_eq!(agent.welcome.epoch, 2);
    agent.report(&task, wire::TaskState::Running).await;
    assert_eq!(
        agent.next_assignments().await.tasks[0].task.clone().unwrap().id,
        task
    );

    // The client switches to the remaining follower. A retry with the same request id is executed only once.
    let mut via_follower = ControlClient::new(channel(&fixtures[1 - leader], &operator).await);
    let created = via_follower
        .create_service(create_request(2, spec_named("api")))
        .await
        .unwrap()
        .into_inner();
    let retried = via_follower
        .create_service(create_request(2, spec_named("api")))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(created.id, retried.id);
    let tasks = list_tasks(&mut via_follower).await;
    let web_tasks: Vec<_> = tasks.iter().filter(|row| row.service_name == "web").collect();
    assert_eq!(web_tasks.len(), 1, "nothing was restarted");
    assert_eq!(web_tasks[0].task.clone().unwrap().id, task);
    for fixture in fixtures {
        fixture.manager.stop().await;
    }
}

#[tokio::test]
async fn only_stale_reads_succeed_without_quorum() {
    let first = TestManager::init().await;
    let second = first.add_manager("second").await;
    let operator = first.join_admin().await.unwrap();
    let mut control = ControlClient::new(channel(&second, &operator).await);
    // The follower forwards the streamed chunks to the leader.
    let chunks = (0..3).map(|_| wire::BlobChunk {
        bytes: vec![1; 300_000],
    });
    control.upload_blob(futures::stream::iter(chunks)).await.unwrap();
    control
        .create_service(create_request(1, spec_named("web")))
        .await
        .unwrap();
    second.catch_up_with(&first).await;
    first.manager.stop().await;

    // One of two managers is not a quorum. Writes and linearizable reads fail.
    let error = control
        .create_service(create_request(2, spec_named("api")))
        .await
        .unwrap_err();
    assert_eq!(error.code(), tonic::Code::Unavailable, "{error}");
    let error = control
        .list_services(wire::ListRequest::default())
        .await
        .unwrap_err();
    assert_eq!(error.code(), tonic::Code::Unavailable, "{error}");
    // A stale read is served from the survivor's local state, and reports its age.
    let stale = wire::ListRequest {
        filters: vec![],
        stale: true,
    };
    let response = control.list_services(stale).await.unwrap();
    assert!(response.metadata().contains_key("shoal-age-ms"));
    assert_eq!(response.into_inner().services.len(), 1);
    second.manager.stop().await;
}

#[tokio::test]
async fn new_agent_session_shows_that_the_leader_is_reachable() {
    let leader = TestManager::init().await;
    let worker = leader
        .join(&leader.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    assert!(!leader.manager.store.raft.accepts_connections());
    FakeAgent::session(&leader, &worker, "host1", "boot")
        .await
        .unwrap();
    assert!(leader.manager.store.raft.accepts_connections());
    leader.manager.stop().await;
}
