//! Tests that a node can act only for itself: one node calls every node method on behalf of another.
//!
//! `ACCESS_RULES` is the table of all gRPC methods and their permitted callers. The test fails if a method
//! that agents may call has no check here. The manager is real, and each `FakeAgent` is a worker node that
//! the test drives.

use std::assert_matches;

use shoal_identity::{ACCESS_RULES, AllowedCallers};
use shoal_proto::wire;
use shoal_proto::wire::bulk_up;
use tonic::{Code, Status};

use super::{FakeAgent, create_web, operator, request_id};
use crate::tests::fixture::TestManager;

/// A cluster with two agents. `owner` is assigned `task`.
struct TwoAgents {
    fixture: TestManager,
    owner: FakeAgent,
    other: FakeAgent,
    task: String,
}

impl TwoAgents {
    async fn start() -> Self {
        let fixture = TestManager::init().await;
        let mut agents = [
            FakeAgent::join(&fixture, "host1").await,
            FakeAgent::join(&fixture, "host2").await,
        ];
        let mut control = operator(&fixture).await;
        create_web(&mut control).await;
        let [host1, host2] = &mut agents;
        let (set, is_on_host1) = tokio::select! {
            set = host1.next_assignments() => (set, true),
            set = host2.next_assignments() => (set, false),
        };
        let [host1, host2] = agents;
        let (owner, other) = if is_on_host1 {
            (host1, host2)
        } else {
            (host2, host1)
        };
        let task = set.tasks[0].task.clone().unwrap().id;
        Self {
            fixture,
            owner,
            other,
            task,
        }
    }

    /// Returns the only task, as `service ps` lists it.
    async fn task_row(&self) -> wire::TaskRow {
        let mut control = operator(&self.fixture).await;
        let listed = control
            .list_tasks(wire::ListTasksRequest::default())
            .await
            .unwrap();
        listed.into_inner().tasks.remove(0)
    }

    /// Checks that the manager ignores the other node's status reports for the owner's task.
    async fn check_session(&mut self) {
        let before = self.task_row().await;
        for state in [wire::TaskState::Failed, wire::TaskState::Preparing] {
            self.other.report(&self.task, state).await;
        }
        // A session is an ordered stream, so the response to this message proves that the reports have been
        // received.
        let unknown = wire::UnknownTasks {
            task_ids: vec![self.task.clone()],
            ..Default::default()
        };
        let message = Some(wire::session_up::Message::Unknown(unknown));
        self.other.up.send(wire::SessionUp { message }).await.unwrap();
        self.other
            .next_matching(|message| {
                matches!(message, wire::session_down::Message::Verdicts(_)).then_some(())
            })
            .await;
        // Reports are written in order: an accepted report from the other node would show up before the
        // owner's.
        assert_eq!(
            self.task_row().await,
            before,
            "a node changed the status of another node's task"
        );
        self.owner.report(&self.task, wire::TaskState::Running).await;
        let running = async {
            loop {
                let state = self.task_row().await.task.unwrap().status.unwrap().state;
                assert_ne!(
                    state,
                    i32::from(wire::TaskState::Failed),
                    "a report from another node was accepted"
                );
                if state == i32::from(wire::TaskState::Running) {
                    return;
                }
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(super::TEST_TIMEOUT, running).await.unwrap();
    }

    /// Checks that the other node cannot send a heartbeat for the owner's session.
    async fn check_heartbeat(&mut self) {
        let request = wire::HeartbeatRequest {
            session_id: self.owner.welcome.session_id.clone(),
            epoch: self.owner.welcome.epoch,
            ..Default::default()
        };
        let response = self.other.client.heartbeat(request).await.unwrap().into_inner();
        assert!(
            !response.known,
            "a heartbeat on behalf of another node was accepted"
        );
    }

    /// Checks that the other node cannot fetch a secret or config version that none of its tasks uses. The
    /// version id is made up.
    async fn check_fetch_content(&mut self) {
        let request = wire::FetchContentRequest {
            version_id: request_id(7),
        };
        let rejected: Status = self.other.client.fetch_content(request).await.unwrap_err();
        assert_matches!(
            rejected.code(),
            Code::PermissionDenied | Code::InvalidArgument,
            "{rejected}"
        );
    }

    /// Checks that the other node cannot obtain the image of the owner's task.
    async fn check_copy_image(&mut self) {
        let task_id = self.task.clone();
        let rejected = self
            .other
            .client
            .copy_image(wire::CopyImageRequest { task_id })
            .await;
        assert_eq!(rejected.unwrap_err().code(), Code::PermissionDenied);
    }

    /// Checks that the other node cannot attach a bulk connection that the manager did not request from it.
    async fn check_bulk(&mut self) {
        let attach = wire::BulkUp {
            message: Some(bulk_up::Message::Attach(1)),
        };
        let rejected = self.other.client.bulk(futures::stream::iter([attach])).await;
        assert_eq!(rejected.unwrap_err().code(), Code::FailedPrecondition);
    }
}

#[tokio::test]
async fn node_cannot_act_for_another_node() {
    let mut agents = TwoAgents::start().await;
    for row in ACCESS_RULES
        .iter()
        .filter(|row| row.allow.contains(AllowedCallers::AGENT))
    {
        match row.method {
            "/shoal.v1.Dispatcher/Session" => agents.check_session().await,
            "/shoal.v1.Dispatcher/Heartbeat" => agents.check_heartbeat().await,
            "/shoal.v1.Dispatcher/FetchContent" => agents.check_fetch_content().await,
            "/shoal.v1.Dispatcher/CopyImage" => agents.check_copy_image().await,
            "/shoal.v1.Dispatcher/Bulk" => agents.check_bulk().await,
            // The request names no node. The identity comes from the certificate, and `ACCESS_RULES` requires
            // its recorded key.
            "/shoal.v1.Ca/RenewCertificate" => {}
            other => {
                panic!("{other}: add a check that one node cannot call this method on behalf of another")
            }
        }
    }
    agents.fixture.manager.stop().await;
}
