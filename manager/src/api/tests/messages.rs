//! Tests that warnings and errors are true, and name their cause and the next step.

use std::time::Duration;

use shoal_core::state::{Change, Proposal, State, Transaction};
use shoal_proto::object::node::NodeState;
use shoal_proto::object::service::{NetworkTarget, ServiceSpec, TaskNetwork};
use shoal_proto::wire;
use shoal_proto::wire::control_client::ControlClient;

use super::bulk_agent::{disk, run_fake_agent};
use super::{FakeAgent, channel, create_request, operator, request_id, web_spec};
use crate::tests::fixture::{TestManager, clone_credentials};

/// Returns the stack `shop`, whose service `shop_web` has the alias `web` on the network `shop_net`.
fn shop(edit: impl FnOnce(&mut ServiceSpec)) -> wire::StackSpec {
    let mut service = ServiceSpec::try_from(web_spec()).unwrap();
    "shop_web".clone_into(&mut service.name);
    service.template.networks = vec![TaskNetwork {
        network: NetworkTarget::Named("shop_net".to_owned()),
        aliases: vec!["web".to_owned()],
        driver_options: Default::default(),
    }];
    edit(&mut service);
    wire::StackSpec {
        name: "shop".to_owned(),
        services: vec![(&service).into()],
        networks: vec![wire::NetworkSpec {
            name: "shop_net".to_owned(),
            ..Default::default()
        }],
        ..Default::default()
    }
}

fn deploy_request(number: u128, spec: &wire::StackSpec, dry_run: bool) -> wire::DeployStackRequest {
    wire::DeployStackRequest {
        request_id: request_id(number),
        spec: Some(spec.clone()),
        dry_run,
        ..Default::default()
    }
}

#[track_caller]
fn assert_any_contains(lines: &[String], expected: &str) {
    assert!(lines.iter().any(|line| line.contains(expected)), "{lines:?}");
}

#[tokio::test]
async fn plan_deploy_and_why_warn_about_a_hostname_that_hides_the_service() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let spec = shop(|service| service.template.container.hostname = Some("web".to_owned()));
    let expected = "the hostname web hides the service's name";
    for (number, dry_run) in [(1, true), (2, false)] {
        let deployed = control.deploy_stack(deploy_request(number, &spec, dry_run)).await;
        assert_any_contains(&deployed.unwrap().into_inner().warnings, expected);
    }
    let why = wire::GetExplanationRequest {
        r#ref: "shop_web".to_owned(),
        ..Default::default()
    };
    assert_any_contains(
        &control.get_explanation(why).await.unwrap().into_inner().facts,
        expected,
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn age_of_a_stale_read_includes_the_downtime() {
    const DOWNTIME_MS: u64 = 4_000;
    let first = TestManager::init().await;
    let admin = first.join_admin().await.unwrap();
    let second = first.add_manager("second").await;
    let credentials = clone_credentials(&second.manager.live_credentials.load());
    first.manager.stop().await;
    second.manager.stop().await;
    tokio::time::sleep(Duration::from_millis(DOWNTIME_MS)).await;
    let second = TestManager::start(second.temp_dir, second.store, second.address, credentials).await;
    let mut control = ControlClient::new(channel(&second, &admin).await);
    let request = wire::GetClusterStatusRequest {
        stale: true,
        brief: true,
        without_spare: false,
    };
    // The manager needs a moment to notice that its last leader is gone.
    let mut age_ms = 0;
    while age_ms == 0 {
        tokio::time::sleep(Duration::from_millis(50)).await;
        age_ms = control
            .get_cluster_status(request)
            .await
            .unwrap()
            .into_inner()
            .age_ms;
    }
    assert!(age_ms >= DOWNTIME_MS, "{age_ms}");
    second.manager.stop().await;
}

#[tokio::test]
async fn ambiguous_node_name_shows_which_node_is_down() {
    let fixture = TestManager::init().await;
    let (lost, live) = (
        FakeAgent::join(&fixture, "h1").await,
        FakeAgent::join(&fixture, "h1").await,
    );
    let mut state = State::clone(&fixture.manager.store.state());
    let node = lost.node.parse().unwrap();
    let mut status = Box::new(state.node(node).unwrap().status.clone());
    status.state = NodeState::Down;
    let mut transaction = Transaction::new();
    transaction.change(Change::NodeStatus { node, status });
    let proposal = Proposal::new(state.newest_time(), Default::default(), vec![transaction]);
    state.apply(state.index() + 1, &proposal);
    let error = crate::api::refs::node(&state, "h1").unwrap_err();
    for (agent, condition) in [(lost, "down"), (live, "ready")] {
        let expected = format!("h1 ({}), which is {condition}", agent.node);
        assert!(error.message().contains(&expected), "{error}");
    }
    fixture.manager.stop().await;
}

#[tokio::test]
async fn pull_ignores_a_port_conflict() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let (mut holder, mut spec) = (web_spec(), shop(|_| {}));
    for service in [&mut holder, &mut spec.services[0]] {
        service.settings.as_mut().unwrap().ingress_ports = vec![wire::IngressPort {
            container_port: 80,
            published_port: 8000,
            ..Default::default()
        }];
    }
    control.create_service(create_request(1, holder)).await.unwrap();
    control
        .deploy_stack(deploy_request(2, &spec, true))
        .await
        .unwrap_err();
    let _agent = FakeAgent::join(&fixture, "h1").await;
    let pull = wire::PullStackRequest {
        spec: Some(spec),
        request_id: request_id(3),
        ..Default::default()
    };
    control.pull_stack(pull).await.unwrap();
    fixture.manager.stop().await;
}

#[tokio::test]
async fn dry_run_and_deploy_find_a_foreign_network_of_the_same_name() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut agents = Vec::new();
    for (name, network) in [("h1", "other"), ("h2", "shop_net")] {
        let agent = FakeAgent::join(&fixture, name).await;
        agents.push(tokio::spawn(run_fake_agent(agent, disk(&[network]))));
    }
    for (number, dry_run) in [(1, true), (2, false)] {
        let deployed = control
            .deploy_stack(deploy_request(number, &shop(|_| {}), dry_run))
            .await;
        let warnings = deployed.unwrap().into_inner().warnings;
        assert_any_contains(
            &warnings,
            "network shop_net: the Engine on h2 already has a network",
        );
    }
    agents.iter().for_each(tokio::task::JoinHandle::abort);
    fixture.manager.stop().await;
}
