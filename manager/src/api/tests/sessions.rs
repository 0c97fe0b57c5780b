//! Tests of agent sessions: duplicate sessions, heartbeats, full reports, and warnings about cloned hosts.
//!
//! A session is an agent's long-lived stream to the leader. `TestManager` is a real manager.
//! `FakeAgent::session` opens a session with a hostname and a boot id. The manager's welcome message contains
//! the session's id and its epoch, which counts the node's sessions.

use shoal_identity::Role;
use shoal_proto::object::task::{TaskState, TaskStatus};
use shoal_proto::wire::session_up::Message as Up;
use shoal_proto::{level, wire};
use tonic::Code;

use super::{
    FakeAgent, StandbyManager, TEST_TIMEOUT, create_request, create_web, hello, operator, request_id,
    task_report, web_spec,
};
use crate::raft::tests::bed::eventually;
use crate::tests::fixture::TestManager;

#[tokio::test]
async fn rejects_a_second_session_from_another_boot() {
    let fixture = TestManager::init().await;
    let credentials = fixture
        .join(&fixture.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    let _first = FakeAgent::session(&fixture, &credentials, "host1", "boot-a")
        .await
        .unwrap();
    let error = FakeAgent::session(&fixture, &credentials, "host1", "boot-b")
        .await
        .err()
        .unwrap();
    assert_eq!(error.code(), Code::AlreadyExists, "{error}");
    assert!(
        error.message().contains("has a live session from 127.0.0.1:"),
        "{error}"
    );
    // A session from the same boot of the same machine is a reconnect, and is accepted.
    let reconnected = FakeAgent::session(&fixture, &credentials, "host1", "boot-a")
        .await
        .unwrap();
    assert_eq!(reconnected.welcome.epoch, 2);
    fixture.manager.stop().await;
}

#[tokio::test]
async fn accepts_heartbeats_only_for_the_open_session() {
    let fixture = TestManager::init().await;
    let mut agent = FakeAgent::join(&fixture, "host1").await;
    let heartbeat = |session_id: &str| wire::HeartbeatRequest {
        session_id: session_id.to_owned(),
        epoch: 1,
        ..Default::default()
    };
    let session = agent.welcome.session_id.clone();
    assert!(
        agent
            .client
            .heartbeat(heartbeat(&session))
            .await
            .unwrap()
            .into_inner()
            .known
    );
    // Any well-formed id serves as the id of a session that does not exist.
    let unknown_session = request_id(99);
    assert!(
        !agent
            .client
            .heartbeat(heartbeat(&unknown_session))
            .await
            .unwrap()
            .into_inner()
            .known
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn full_report_writes_only_changed_statuses() {
    let fixture = TestManager::init().await;
    let worker = fixture
        .join(&fixture.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    let mut control = operator(&fixture).await;
    let mut agent = FakeAgent::session(&fixture, &worker, "host1", "boot")
        .await
        .unwrap();
    let mut tasks = Vec::new();
    for (number, name) in [(1, "unchanged"), (2, "changed")] {
        let spec = wire::ServiceSpec {
            name: name.to_owned(),
            ..web_spec()
        };
        control
            .create_service(create_request(number, spec))
            .await
            .unwrap();
        tasks.push(agent.next_assignments().await.tasks[0].task.clone().unwrap().id);
    }
    let (unchanged, changed) = (&tasks[0], &tasks[1]);
    agent.report(unchanged, wire::TaskState::Running).await;
    let before = running_status(&fixture, unchanged).await;

    let reports = tasks
        .iter()
        .map(|task| task_report(task, wire::TaskState::Running))
        .collect();
    let hello = wire::Hello {
        reports: Some(wire::TaskReports { reports }),
        ..hello("host1", "boot", StandbyManager::Absent)
    };
    let _reconnected = FakeAgent::with_hello(&fixture, &worker, hello).await.unwrap();
    // Reports are written in order, so a write for the first task would be visible by now.
    assert_eq!(running_status(&fixture, changed).await.epoch, 2);
    assert_eq!(running_status(&fixture, unchanged).await, before);
    fixture.manager.stop().await;
}

/// Waits until a task is stored as running, and returns its status.
async fn running_status(fixture: &TestManager, task: &str) -> TaskStatus {
    let machine = &fixture.manager.store.machine;
    let status = || {
        machine
            .state()
            .task(task.parse().unwrap())
            .unwrap()
            .status
            .clone()
    };
    let mut applied = machine.applied();
    let running = async {
        while status().state != TaskState::Running {
            applied.changed().await.unwrap();
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, running).await.unwrap();
    status()
}

#[tokio::test]
async fn warns_about_duplicate_hostname_and_machine_id() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    // A fake agent derives its machine id from its hostname.
    let _first = FakeAgent::join(&fixture, "twin").await;
    let second = FakeAgent::join(&fixture, "twin").await;
    let warnings = second.welcome.warnings.join("\n");
    assert!(warnings.contains("both have the hostname twin"), "{warnings}");
    assert!(warnings.contains("same machine-id"), "{warnings}");
    let status = control
        .get_cluster_status(wire::GetClusterStatusRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert!(
        status
            .warnings
            .iter()
            .any(|warning| warning.contains("same machine-id")),
        "{:?}",
        status.warnings
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn ports_that_were_reported_during_an_upgrade_are_stored_once_it_is_finished() {
    let fixture = TestManager::init().await;
    fixture
        .change_cluster(|cluster| cluster.level = level::FOURTH)
        .await;
    let mut agent = FakeAgent::join(&fixture, "host1").await;
    create_web(&mut operator(&fixture).await).await;
    let task = agent.next_assignments().await.tasks.remove(0).task.unwrap();
    let mut report = task_report(&task.id, wire::TaskState::Running);
    report.status.as_mut().unwrap().listening = Some(wire::PortList { ports: vec![80] });
    let message = Some(Up::Reports(wire::TaskReports {
        reports: vec![report],
    }));
    agent.up.send(wire::SessionUp { message }).await.unwrap();
    let runs_with = |listening: Option<&[u16]>| {
        let state = fixture.manager.store.state();
        let status = &state.task(task.id.parse().unwrap()).unwrap().status;
        status.state == TaskState::Running && status.listening.as_deref() == listening
    };
    eventually("the task runs", || runs_with(None)).await;
    fixture
        .change_cluster(|cluster| cluster.level = level::CURRENT)
        .await;
    eventually("the port is stored", || runs_with(Some(&[80]))).await;
    fixture.manager.stop().await;
}
