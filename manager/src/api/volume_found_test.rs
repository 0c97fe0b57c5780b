//! Tests of volumes that existed on a host before it joined: tasks are placed with their data, and a missing
//! external volume is an error.

use shoal_proto::wire;
use tonic::Code;

use super::api_test::{Agent, create, operator, request_id};
use super::volume_test::{answer, disk, placed, web_with_volume};
use crate::testing::House;

#[tokio::test]
async fn a_task_goes_to_the_node_that_had_its_volume_before_the_cluster() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    let hosts = [("one", disk(&[])), ("two", disk(&["db"])), ("three", disk(&[]))];
    let mut answering = Vec::new();
    for (name, disk) in hosts {
        answering.push(tokio::spawn(answer(Agent::come(&house, name).await, disk)));
    }
    let service = create(1, web_with_volume("db"));
    control.create_service(service).await.unwrap();
    assert_eq!(placed(&mut control).await, "two");
    answering.iter().for_each(tokio::task::JoinHandle::abort);
    house.manager.stop().await;
}

#[tokio::test]
async fn an_external_volume_that_no_node_has_is_refused_before_anything_is_written() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    let answering = tokio::spawn(answer(Agent::come(&house, "one").await, disk(&["db"])));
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
    let refused = deploy(1, "dbb").await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    let words = "volume dbb is external and no node has it: ";
    assert!(refused.message().starts_with(words), "{}", refused.message());
    deploy(2, "db").await.unwrap();
    answering.abort();
    house.manager.stop().await;
}
