//! Tests the warning about publishing a port that another process on a node already uses.
//!
//! `TestManager` is a real manager, and `operator` returns an admin's client. `run_fake_agent` serves the
//! manager's port queries, and reports the ports that its `disk` lists as in use.

use shoal_proto::wire;

use super::bulk_agent::{disk, run_fake_agent};
use super::{FakeAgent, create_request, operator, request_id, web_spec};
use crate::tests::fixture::TestManager;

#[tokio::test]
async fn warns_about_a_taken_port_only_when_first_published() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut agent_tasks = Vec::new();
    for (name, disk) in [("host1", disk(&[])), ("host2", disk(&["8000"]))] {
        agent_tasks.push(tokio::spawn(run_fake_agent(
            FakeAgent::join(&fixture, name).await,
            disk,
        )));
    }
    let mut spec = web_spec();
    spec.settings.as_mut().unwrap().ingress_ports = vec![wire::IngressPort {
        container_port: 80,
        published_port: 8000,
        ..wire::IngressPort::default()
    }];
    let created = control
        .create_service(create_request(1, spec.clone()))
        .await
        .unwrap();
    let warnings = created.into_inner().warnings;
    let prefix = "node host2: port 8000 is taken; ";
    assert!(
        warnings.len() == 1 && warnings[0].starts_with(prefix),
        "{warnings:?}"
    );
    // The agents already bind this port themselves, so an update does not check it again.
    let update = wire::UpdateServiceRequest {
        request_id: request_id(2),
        r#ref: "web".to_owned(),
        spec: Some(spec.clone()),
        ..wire::UpdateServiceRequest::default()
    };
    let updated = control.update_service(update).await.unwrap().into_inner();
    assert_eq!(updated.warnings, Vec::<String>::new());
    // A stack deploy returns the same warning.
    "shop_api".clone_into(&mut spec.name);
    spec.settings.as_mut().unwrap().ingress_ports[0].published_port = 8001;
    agent_tasks.push(tokio::spawn(run_fake_agent(
        FakeAgent::join(&fixture, "host3").await,
        disk(&["8001"]),
    )));
    let stack = wire::StackSpec {
        name: "shop".to_owned(),
        services: vec![spec],
        ..wire::StackSpec::default()
    };
    let deploy = wire::DeployStackRequest {
        request_id: request_id(3),
        spec: Some(stack),
        ..wire::DeployStackRequest::default()
    };
    let warnings = control.deploy_stack(deploy).await.unwrap().into_inner().warnings;
    assert!(
        warnings
            .iter()
            .any(|warning| warning.starts_with("node host3: port 8001")),
        "{warnings:?}"
    );
    agent_tasks.iter().for_each(tokio::task::JoinHandle::abort);
    fixture.manager.stop().await;
}
