//! Tests of agent sessions: duplicate sessions, heartbeats, and warnings about cloned hosts.
//!
//! A session is an agent's long-lived stream to the leader. `TestManager` is a real manager.
//! `FakeAgent::session` opens a session with a hostname and a boot id. The manager's welcome message contains
//! the session's id and its epoch, which counts the node's sessions.

use std::time::Duration;

use shoal_identity::Role;
use shoal_proto::wire;
use tonic::Code;

use super::{FakeAgent, operator, request_id};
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
        applied_index: 0,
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

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn slow_commit_is_not_reported_as_clock_skew() {
    let fixture = TestManager::init().await;
    let worker = fixture
        .join(&fixture.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    let machine = fixture.manager.machine.clone();
    let (locked, is_locked) = tokio::sync::oneshot::channel();
    // The lock stalls commits for longer than the tolerated skew.
    std::thread::spawn(move || {
        let _events = machine.events();
        locked.send(()).unwrap();
        std::thread::sleep(Duration::from_secs(6));
    });
    is_locked.await.unwrap();
    let agent = FakeAgent::session(&fixture, &worker, "host1", "boot")
        .await
        .unwrap();
    assert_eq!(agent.welcome.warnings, Vec::<String>::new());
    fixture.manager.stop().await;
}
