//! Tests of request forwarding between managers, and of node promotion, demotion, removal and liveness.
//!
//! Each `TestManager` is a real manager. The one from `init` is the leader and has the hostname `first`.
//! `operator` returns an admin's client. A `FakeAgent` is a worker node that the test drives. `web_spec` is
//! the service `web` with one replica. The number in `create_request` and `request_id` is the request's
//! idempotency key.

use std::collections::BTreeSet;

use shoal_identity::{JoinToken, Role};
use shoal_proto::id::NodeId;
use shoal_proto::object::Actor;
use shoal_proto::object::node::Availability;
use shoal_proto::object::reboot;
use shoal_proto::wire;
use shoal_proto::wire::dispatcher_client::DispatcherClient;
use shoal_proto::wire::session_down::Message;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use super::{
    FakeAgent, StandbyManager, TEST_TIMEOUT, channel, create_request, create_web, operator, request_id,
    web_spec,
};
use crate::raft::tests::bed::eventually;
use crate::tests::fixture::TestManager;

/// Returns a request that promotes or demotes a node, with `number` as its request id.
fn update_role(number: u128, node: &str, role: &str) -> wire::UpdateNodeRequest {
    wire::UpdateNodeRequest {
        request_id: request_id(number),
        r#ref: node.to_owned(),
        role: role.to_owned(),
        ..wire::UpdateNodeRequest::default()
    }
}

#[tokio::test]
async fn follower_forwards_requests_with_the_original_caller() {
    let first = TestManager::init().await;
    let second = first.add_manager("second").await;
    let credentials = first.join_admin().await.unwrap();
    let mut control = wire::control_client::ControlClient::new(channel(&second, &credentials).await);

    // A write through the follower is recorded as the operator's, not as the follower's.
    let written = control
        .create_service(create_request(1, web_spec()))
        .await
        .unwrap()
        .into_inner();
    let state = first.manager.store.state();
    let service = state.service_named("web").unwrap();
    assert_eq!(service.id.to_string(), written.id);
    let operator = format!("admin-{}", credentials.identity().subject.id());
    assert_eq!(service.meta.cause.actor, Actor::Operator(operator));

    // The leader serves a normal read, and the follower serves a stale one.
    let fresh = control.list_services(wire::ListRequest::default()).await.unwrap();
    assert!(fresh.metadata().get("shoal-age-ms").is_none());
    assert_eq!(fresh.into_inner().services.len(), 1);
    let stale = control
        .list_services(wire::ListRequest {
            filters: vec![],
            stale: true,
        })
        .await
        .unwrap();
    assert_eq!(stale.metadata().get("shoal-age-ms").unwrap(), "0");
    let status = control
        .get_cluster_status(wire::GetClusterStatusRequest {
            stale: true,
            brief: true,
            without_spare: false,
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        status.answered_by,
        second.manager.identity.node().unwrap().to_string()
    );
    assert_eq!(status.managers.len(), 2);

    // The follower serves the watch from its own event buffer.
    let request = wire::WatchRequest {
        since: written.index - 1,
        kinds: vec!["service".to_owned()],
        service_ids: vec![],
        ..wire::WatchRequest::default()
    };
    let mut watch = control.watch(request).await.unwrap().into_inner();
    let service_event = async {
        loop {
            if let Some(wire::watch_event::What::Service(service)) =
                watch.message().await.unwrap().unwrap().what
            {
                return service.name;
            }
        }
    };
    assert_eq!(
        tokio::time::timeout(TEST_TIMEOUT, service_event).await.unwrap(),
        "web"
    );
    second.manager.stop().await;
    first.manager.stop().await;
}

#[tokio::test]
async fn follower_redirects_agents_to_the_leader() {
    let first = TestManager::init().await;
    let second = first.add_manager("second").await;
    let credentials = first
        .join(&first.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    // The follower denies the worker until it has applied the join.
    second.catch_up_with(&first).await;
    let mut client = DispatcherClient::new(channel(&second, &credentials).await);
    let (_up, outgoing) = tokio::sync::mpsc::channel(1);
    let mut down = client
        .session(ReceiverStream::new(outgoing))
        .await
        .unwrap()
        .into_inner();
    let message = down.message().await.unwrap().unwrap().message;
    let leader = first.address.to_string();
    assert_eq!(message, Some(Message::Redirect(wire::Redirect { leader })));
    assert!(down.message().await.unwrap().is_none());
    second.manager.stop().await;
    first.manager.stop().await;
}

#[tokio::test]
async fn demotes_any_manager_but_the_last() {
    let first = TestManager::init().await;
    let second = first.add_manager("second").await;
    let mut control = operator(&first).await;
    let (first_id, second_id) = (
        first.manager.identity.node().unwrap(),
        second.manager.identity.node().unwrap(),
    );
    let response = control
        .update_node(update_role(1, &second_id.text(), "worker"))
        .await
        .unwrap()
        .into_inner();
    assert!(response.warnings.is_empty(), "{:?}", response.warnings);
    let state = first.manager.store.state();
    let plan = &state.node(second_id).unwrap().plan;
    assert!(plan.manager.is_none() && plan.keys.manager.is_none());
    assert_eq!(first.manager.store.raft.members().voters.len(), 1);

    let error = control
        .update_node(update_role(2, &first_id.text(), "worker"))
        .await
        .unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert!(
        error
            .message()
            .contains("cannot remove first: it is the only manager"),
        "{error}"
    );
    second.manager.stop().await;
    first.manager.stop().await;
}

#[tokio::test]
async fn promotion_fails_without_a_manager_daemon_on_the_node() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let agent = FakeAgent::join(&fixture, "host1").await;
    let error = control
        .update_node(update_role(1, &agent.node, "manager"))
        .await
        .unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert!(
        error
            .message()
            .contains("no standby shoal-manager is running on node host1"),
        "{error}"
    );
    assert!(error.message().contains("systemctl enable --now"), "{error}");
    fixture.manager.stop().await;
}

#[tokio::test]
async fn promotion_waits_until_the_standby_manager_is_reported() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let token = fixture.token(Role::Worker);
    let credentials = fixture.join(&token, Role::Worker).await.unwrap();
    let agent = FakeAgent::session(&fixture, &credentials, "host1", "boot")
        .await
        .unwrap();
    let request = update_role(1, &agent.node, "manager");
    let mut promoting = tokio::spawn(async move { control.update_node(request).await });
    let early = tokio::time::timeout(std::time::Duration::from_millis(300), &mut promoting).await;
    assert!(early.is_err(), "{early:?}");

    let hello = super::hello("host1", "boot", StandbyManager::Waiting);
    let mut agent = FakeAgent::with_hello(&fixture, &credentials, hello)
        .await
        .unwrap();
    // The token is sent again, because no manager redeems it.
    for _ in 0..2 {
        agent
            .next_matching(|message| matches!(message, Message::Promote(_)).then_some(()))
            .await;
    }
    promoting.abort();
    fixture.manager.stop().await;
}

#[tokio::test]
async fn upgrade_is_not_finished_while_a_manager_has_just_stopped() {
    let first = TestManager::init().await;
    let (second, third) = (
        first.add_manager("second").await,
        first.add_manager("third").await,
    );
    first.change_cluster(|cluster| cluster.level -= 1).await;
    let mut control = operator(&first).await;
    third.manager.stop().await;
    let request = wire::FinishUpgradeRequest {
        request_id: request_id(1),
    };
    let error = control.finish_upgrade(request).await.unwrap_err();
    assert!(
        error.message().contains("manager third is unreachable"),
        "{error}"
    );
    second.manager.stop().await;
    first.manager.stop().await;
}

#[tokio::test]
async fn promotion_sends_a_one_use_token_to_the_agent() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let credentials = fixture
        .join(&fixture.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    let hello = super::hello("host1", "boot", StandbyManager::Waiting);
    let mut agent = FakeAgent::with_hello(&fixture, &credentials, hello)
        .await
        .unwrap();
    let node = agent.node.clone();
    // The request waits for a promotion that never completes here, so it runs in the background.
    let promoting = tokio::spawn(async move { control.update_node(update_role(1, &node, "manager")).await });
    let promote = agent
        .next_matching(|message| match message {
            Message::Promote(promote) => Some(promote),
            _ => None,
        })
        .await;
    assert_eq!(promote.managers, vec![fixture.address.to_string()]);
    let token: JoinToken = promote.token.parse().unwrap();
    assert_eq!(token.role(), Role::Manager);
    let stored_tokens = fixture.cluster().one_use_tokens;
    assert_eq!(stored_tokens.len(), 1);
    assert_eq!(
        stored_tokens[0].node.map(|node| node.to_string()),
        Some(agent.node.clone())
    );
    promoting.abort();
    fixture.manager.stop().await;
}

#[tokio::test]
async fn removal_drains_the_node_and_notifies_its_agent() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut agent = FakeAgent::join(&fixture, "host1").await;
    create_web(&mut control).await;
    let task = agent.next_assignments().await.tasks[0].task.clone().unwrap().id;
    agent.report(&task, wire::TaskState::Running).await;

    let mut remover = control.clone();
    let node = agent.node.clone();
    let request = wire::RemoveNodeRequest {
        request_id: request_id(2),
        r#ref: node.clone(),
        force: false,
        detach: false,
    };
    let removing = tokio::spawn(async move { remover.remove_node(request).await });
    // With no other node to replace it on, the task would block the drain, so remove its service.
    let remove = wire::RemoveRequest {
        request_id: request_id(3),
        r#ref: "web".to_owned(),
        wait_for_tasks: false,
    };
    control.remove_service(remove).await.unwrap();
    agent.next_matching(match_stop_assignment).await;
    agent.report(&task, wire::TaskState::Shutdown).await;
    let message = agent
        .next_matching(|message| match message {
            Message::Removed(removed) => Some(removed.message),
            _ => None,
        })
        .await;
    assert!(
        message.contains("node host1 was removed from the cluster"),
        "{message}"
    );
    removing.await.unwrap().unwrap();
    assert!(
        fixture
            .cluster()
            .removed_nodes
            .iter()
            .any(|(removed, _)| removed.to_string() == node)
    );
    fixture.manager.stop().await;
}

/// Matches an assignment that stops a task, with the desired state `Shutdown` or `Remove`.
fn match_stop_assignment(message: Message) -> Option<()> {
    let Message::Assignments(set) = message else {
        return None;
    };
    let stop_states = [wire::DesiredState::Shutdown, wire::DesiredState::Remove].map(i32::from);
    let plans = set
        .tasks
        .into_iter()
        .filter_map(|assignment| assignment.task?.plan);
    plans
        .into_iter()
        .any(|plan| stop_states.contains(&plan.desired))
        .then_some(())
}

#[tokio::test]
async fn force_removes_a_dead_node_immediately() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let agent = FakeAgent::join(&fixture, "host1").await;
    let node = agent.node.clone();
    drop(agent);
    let request = wire::RemoveNodeRequest {
        request_id: request_id(1),
        r#ref: node.clone(),
        force: true,
        detach: false,
    };
    control.remove_node(request).await.unwrap();
    assert!(
        fixture
            .manager
            .store
            .machine
            .state()
            .nodes()
            .all(|known| known.id.to_string() != node)
    );
    fixture.manager.stop().await;
}

async fn node_state(
    control: &mut wire::control_client::ControlClient<tonic::transport::Channel>,
    node: &str,
) -> i32 {
    let get = wire::GetRequest {
        r#ref: node.to_owned(),
        stale: false,
    };
    control
        .get_node(get)
        .await
        .unwrap()
        .into_inner()
        .status
        .unwrap()
        .state
}

#[tokio::test]
async fn node_is_down_after_missed_heartbeats_and_ready_after_the_next() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let status = control
        .get_cluster_status(wire::GetClusterStatusRequest::default())
        .await
        .unwrap()
        .into_inner();
    let spec = wire::ClusterSpec {
        heartbeat_period_ms: 100,
        heartbeat_misses: 2,
        ..status.spec.unwrap()
    };
    let update = wire::UpdateClusterRequest {
        request_id: request_id(1),
        spec: Some(spec),
        version: 0,
        ingress_subnet: String::new(),
        keep_open: String::new(),
    };
    control.update_cluster(update).await.unwrap();
    let mut agent = FakeAgent::join(&fixture, "host1").await;
    assert_eq!(agent.welcome.heartbeat_period_ms, 100);
    // The fake agent sends no heartbeats, so the node goes down.
    let (ready, down) = (
        i32::from(wire::NodeState::Ready),
        i32::from(wire::NodeState::Down),
    );
    let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
    while node_state(&mut control, "host1").await != down {
        assert!(
            tokio::time::Instant::now() < deadline,
            "the node was not marked down after missed heartbeats"
        );
    }
    // The session is still open, so a heartbeat brings the node back.
    let heartbeat = wire::HeartbeatRequest {
        session_id: agent.welcome.session_id.clone(),
        epoch: 1,
        ..Default::default()
    };
    while node_state(&mut control, "host1").await != ready {
        assert!(
            agent
                .client
                .heartbeat(heartbeat.clone())
                .await
                .unwrap()
                .into_inner()
                .known
        );
        assert!(
            tokio::time::Instant::now() < deadline,
            "the node was not marked ready after a heartbeat"
        );
    }
    fixture.manager.stop().await;
}

#[tokio::test]
async fn transient_progress_is_listed_without_a_log_entry() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut agent = FakeAgent::join(&fixture, "host1").await;
    create_web(&mut control).await;
    let task = agent.next_assignments().await.tasks[0].task.clone().unwrap().id;
    // `Preparing` is kept only in the leader's memory. The stored state stays `Assigned`.
    let before = fixture.manager.store.state().index();
    agent.report(&task, wire::TaskState::Preparing).await;
    let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
    loop {
        let tasks = control
            .list_tasks(wire::ListTasksRequest::default())
            .await
            .unwrap()
            .into_inner()
            .tasks;
        if tasks[0].progress == "preparing" {
            assert_eq!(
                tasks[0].task.clone().unwrap().status.unwrap().state,
                i32::from(wire::TaskState::Assigned)
            );
            break;
        }
        assert!(
            tokio::time::Instant::now() < deadline,
            "timed out waiting for the task's progress"
        );
    }
    assert_eq!(fixture.manager.store.state().index(), before);
    fixture.manager.stop().await;
}

#[tokio::test]
async fn repeated_failures_are_shown_as_a_crash_loop() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut agent = FakeAgent::join(&fixture, "host1").await;
    let mut spec = web_spec();
    spec.settings.as_mut().unwrap().restart = Some(wire::RestartPolicy::default());
    control.create_service(create_request(1, spec)).await.unwrap();
    // Fail each new task once, until the task list shows the crash loop.
    let mut failed = BTreeSet::new();
    let progress = loop {
        let assigned = agent.next_assignments().await;
        let listed = control.list_tasks(wire::ListTasksRequest::default()).await;
        let mut rows = listed.unwrap().into_inner().tasks.into_iter();
        if let Some(row) = rows.find(|row| row.progress.starts_with("crash loop: ")) {
            break row.progress;
        }
        for task in assigned
            .tasks
            .into_iter()
            .filter_map(|assignment| assignment.task)
        {
            if failed.insert(task.id.clone()) {
                agent.report(&task.id, wire::TaskState::Failed).await;
            }
        }
        assert!(failed.len() < 10, "the crash loop was not reported");
    };
    assert!(
        progress.contains(" exits in ") && progress.contains(", next start in "),
        "{progress}"
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn quorum_error_names_the_managers() {
    let first = TestManager::init().await;
    let (second, third) = (
        first.add_manager("second").await,
        first.add_manager("third").await,
    );
    let mut control = operator(&first).await;
    // Demoting `second` would leave `first` and the stopped `third`, of which only one is reachable.
    third.manager.stop().await;
    let error = control
        .update_node(update_role(1, "second", "worker"))
        .await
        .unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert_eq!(
        error.message(),
        "removing second would lose quorum (1 of 2 managers reachable); restore or remove third first"
    );
    second.manager.stop().await;
    first.manager.stop().await;
}

#[tokio::test]
async fn rejected_certificate_request_reveals_no_node_names() {
    let fixture = TestManager::init().await;
    let node = fixture.manager.identity.node().unwrap();
    let mut request = wire::IssueCertificateRequest {
        csr: shoal_identity::PrivateKey::generate()
            .unwrap()
            .signing_request()
            .unwrap(),
        ..Default::default()
    };
    // The error quotes this malformed id. The node's id in it must not be replaced with its name.
    request.reconnection.get_or_insert_default().node_id = format!("node {node}");
    let mut client = fixture.ca_client(&fixture.manager.live_credentials.load()).await;
    let error = client.issue_certificate(request).await.unwrap_err();
    assert!(error.message().contains(&node.to_string()), "{error}");
    fixture.manager.stop().await;
}

#[tokio::test]
async fn two_filters_for_the_same_object_list_each_task_once() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut agent = FakeAgent::join(&fixture, "host1").await;
    let created = control.create_service(create_request(1, web_spec())).await;
    let service = created.unwrap().into_inner().id;
    agent.next_assignments().await;
    for (key, name, id) in [("service", "web", &service), ("node", "host1", &agent.node)] {
        let request = wire::ListTasksRequest {
            filters: vec![format!("{key}={name}"), format!("{key}={id}")],
            ..Default::default()
        };
        let listed = control.list_tasks(request).await.unwrap().into_inner();
        assert_eq!(listed.tasks.len(), 1, "{key}");
    }
    fixture.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_marks_the_contacted_manager_as_self() {
    let leader = TestManager::init().await;
    let follower = leader.add_manager("second").await;
    for contacted in [&leader, &follower] {
        let mut client = super::operators::local_admin(contacted).await;
        let rows = client
            .list_nodes(wire::ListRequest::default())
            .await
            .unwrap()
            .into_inner()
            .nodes;
        let marked: Vec<_> = rows
            .into_iter()
            .filter(|row| row.self_)
            .map(|row| row.node.unwrap().id)
            .collect();
        assert_eq!(marked, [contacted.manager.identity.node().unwrap().to_string()]);
    }
    follower.manager.stop().await;
    leader.manager.stop().await;
}

/// Returns a request that drains a node. With a `mark`, it is the request of `node reboot`.
fn drain_request(number: u128, node: &str, mark: Option<&str>) -> wire::UpdateNodeRequest {
    let label = mark.map(|mark| (reboot::LABEL.to_owned(), mark.to_owned()));
    wire::UpdateNodeRequest {
        request_id: request_id(number),
        r#ref: node.to_owned(),
        availability: "drain".to_owned(),
        labels_add: label.into_iter().collect(),
        ..wire::UpdateNodeRequest::default()
    }
}

#[tokio::test]
async fn leader_ends_the_drain_of_a_reboot_but_not_an_operators() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    // The agent's boot id is `boot`.
    let agent = FakeAgent::join(&fixture, "host1").await;
    let id: NodeId = agent.node.parse().unwrap();
    let plan = || fixture.manager.store.state().node(id).unwrap().plan.clone();

    let rebooted = drain_request(1, &agent.node, Some("drained:active:earlier:"));
    control.update_node(rebooted).await.unwrap();
    eventually("the node is active", || {
        plan().availability == Availability::Active
    })
    .await;
    assert_eq!(plan().labels[reboot::LABEL], "drained:active::");

    let not_rebooted = drain_request(2, &agent.node, Some("drained:active:boot:"));
    control.update_node(not_rebooted).await.unwrap();
    assert_eq!(plan().labels[reboot::LABEL], "drained:active:boot:");
    let of_operator = drain_request(3, &agent.node, None);
    control.update_node(of_operator).await.unwrap();
    assert_eq!(plan().labels[reboot::LABEL], "drained:drain:boot:");
    fixture.manager.stop().await;
}
