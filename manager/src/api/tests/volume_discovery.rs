//! Tests of volumes that existed on a host before it joined: tasks are placed with their data, and a missing
//! external volume is an error.
//!
//! `TestManager` is a real manager, and `operator` returns an admin's client. `run_fake_agent` reports the
//! volumes that its `disk` lists. An external volume is one that a stack expects to exist already.

use shoal_proto::wire;
use tonic::Code;

use super::bulk_agent::{disk, run_fake_agent};
use super::volume::{wait_for_placement, web_with_volume};
use super::{FakeAgent, create_request, operator, request_id};
use crate::tests::fixture::TestManager;

#[tokio::test]
async fn places_a_task_on_the_node_with_its_existing_volume() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let hosts = [
        ("host1", disk(&[])),
        ("host2", disk(&["db"])),
        ("host3", disk(&[])),
    ];
    let mut agent_tasks = Vec::new();
    for (name, disk) in hosts {
        agent_tasks.push(tokio::spawn(run_fake_agent(
            FakeAgent::join(&fixture, name).await,
            disk,
        )));
    }
    let service = create_request(1, web_with_volume("db"));
    control.create_service(service).await.unwrap();
    assert_eq!(wait_for_placement(&mut control).await, "host2");
    agent_tasks.iter().for_each(tokio::task::JoinHandle::abort);
    fixture.manager.stop().await;
}

#[tokio::test]
async fn rejects_an_external_volume_that_no_node_has() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let agent_task = tokio::spawn(run_fake_agent(
        FakeAgent::join(&fixture, "host1").await,
        disk(&["db"]),
    ));
    let mut deploy = async |number, volume: &str| {
        let mut service = web_with_volume(volume);
        "shop_web".clone_into(&mut service.name);
        let spec = wire::StackSpec {
            name: "shop".to_owned(),
            services: vec![service],
            ..wire::StackSpec::default()
        };
        let request = wire::DeployStackRequest {
            request_id: request_id(number),
            spec: Some(spec),
            external_volumes: vec![volume.to_owned()],
            ..wire::DeployStackRequest::default()
        };
        control.deploy_stack(request).await
    };
    let error = deploy(1, "dbb").await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition);
    let prefix = "external volume dbb not found on any node: ";
    assert!(error.message().starts_with(prefix), "{}", error.message());
    deploy(2, "db").await.unwrap();
    agent_task.abort();
    fixture.manager.stop().await;
}
