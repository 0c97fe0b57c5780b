//! Tests the warning about publishing a port that another process on a node already uses.

use shoal_proto::wire;

use super::api_test::{Agent, create, operator, request_id, web};
use super::volume_test::{answer, disk};
use crate::testing::House;

#[tokio::test]
async fn who_publishes_a_port_hears_on_which_node_it_is_taken_and_nobody_does_later() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    let mut answering = Vec::new();
    for (name, disk) in [("one", disk(&[])), ("two", disk(&["8000"]))] {
        answering.push(tokio::spawn(answer(Agent::come(&house, name).await, disk)));
    }
    let mut spec = web();
    spec.settings.as_mut().unwrap().ingress_ports = vec![wire::IngressPort {
        container_port: 80,
        published_port: 8000,
        ..wire::IngressPort::default()
    }];
    let created = control.create_service(create(1, spec.clone())).await.unwrap();
    let warnings = created.into_inner().warnings;
    let begins = "node two: port 8000 is taken; ";
    assert!(
        warnings.len() == 1 && warnings[0].starts_with(begins),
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
    answering.push(tokio::spawn(answer(
        Agent::come(&house, "three").await,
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
            .any(|words| words.starts_with("node three: port 8001")),
        "{warnings:?}"
    );
    answering.iter().for_each(tokio::task::JoinHandle::abort);
    house.manager.stop().await;
}
