//! Tests of volumes that existed on a host before it joined: tasks are placed with their data, and a missing
//! external volume is an error.
//!
//! `TestManager` is a real manager, and `operator` returns an admin's client. `run_fake_agent` reports the
//! volumes that its `disk` lists. An external volume is one that a stack expects to exist already.

use std::assert_matches;

use shoal_proto::wire;
use tonic::Code;

use super::bulk_agent::{disk, run_fake_agent, send_heartbeats};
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

/// Returns the `web` service with the volume `db`, constrained to one host.
fn web_on(host: &str) -> wire::ServiceSpec {
    let mut spec = web_with_volume("db");
    let placement = spec.template.as_mut().unwrap().placement.get_or_insert_default();
    placement.constraints = vec![format!("node.hostname=={host}")];
    spec
}

#[tokio::test]
async fn sick_nodes_matter_only_where_the_volume_could_be() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let agent_task = tokio::spawn(run_fake_agent(
        FakeAgent::join(&fixture, "host1").await,
        disk(&["stall"]),
    ));
    // This agent stays ready, but responds to no request.
    let mute = FakeAgent::join(&fixture, "host2").await;
    tokio::spawn(send_heartbeats(mute.client.clone(), mute.welcome.clone()));

    let request = wire::ListVolumesRequest::default();
    let mut service = web_on("host1");
    "shop_web".clone_into(&mut service.name);
    let deploy = wire::DeployStackRequest {
        request_id: request_id(1),
        spec: Some(wire::StackSpec {
            name: "shop".to_owned(),
            services: vec![service],
            ..wire::StackSpec::default()
        }),
        external_volumes: vec!["db".to_owned()],
        ..wire::DeployStackRequest::default()
    };
    let mut other = control.clone();
    let (deployed, listing) = tokio::join!(control.deploy_stack(deploy), other.list_volumes(request));
    let error = deployed.unwrap_err();
    let cause = "from host1 (volume plugin stall does not respond);";
    assert!(error.message().contains(cause), "{}", error.message());
    let silent = listing.unwrap().into_inner().silent;
    assert!(
        silent.iter().any(|node| node.why.contains("plugin stall")),
        "{silent:?}"
    );

    control
        .create_service(create_request(2, web_on("host1")))
        .await
        .unwrap();
    agent_task.abort();
    fixture.manager.stop().await;
}

#[tokio::test]
async fn warns_of_a_container_that_writes_to_the_volume() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let disk = disk(&["db"]);
    let user = |container: &str, writes| wire::VolumeUser {
        container: container.to_owned(),
        running: true,
        writes,
        ..wire::VolumeUser::default()
    };
    disk.lock().unwrap().get_mut("db").unwrap().users = vec![user("reader", false), user("old_db.1", true)];
    let agent_task = tokio::spawn(run_fake_agent(FakeAgent::join(&fixture, "host1").await, disk));
    // The first service discovers the volume, and the second finds its record.
    for (number, name) in [(1, "first"), (2, "second")] {
        let mut spec = web_with_volume("db");
        name.clone_into(&mut spec.name);
        let created = control.create_service(create_request(number, spec)).await;
        let mut warnings = created.unwrap().into_inner().warnings;
        warnings.retain(|warning| warning.starts_with("container "));
        let expected = "container old_db.1 on node host1 mounts volume db read-write";
        assert_matches!(&warnings[..], [warning] if warning.starts_with(expected),
            "{warnings:?}"
        );
    }
    agent_task.abort();
    fixture.manager.stop().await;
}

#[tokio::test]
async fn move_that_loses_attributes_warns_and_keeps_its_source() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut agent_tasks = Vec::new();
    for (name, disk) in [("host1", disk(&["db"])), ("host2", disk(&["old"]))] {
        agent_tasks.push(tokio::spawn(run_fake_agent(
            FakeAgent::join(&fixture, name).await,
            disk,
        )));
    }
    control
        .create_service(create_request(1, web_with_volume("db")))
        .await
        .unwrap();
    let request = |number, remove_source| wire::MoveVolumesRequest {
        request_id: request_id(number),
        names: vec!["db".to_owned()],
        to: "host2".to_owned(),
        remove_source,
        ..wire::MoveVolumesRequest::default()
    };
    let backwards = wire::MoveVolumesRequest {
        from: "host2".to_owned(),
        to: "host1".to_owned(),
        ..request(4, false)
    };
    let error = control.move_volumes(backwards).await.unwrap_err();
    assert!(error.message().contains("use is on node host1"), "{error}");
    let error = control.move_volumes(request(2, true)).await.unwrap_err();
    assert!(
        error.message().contains("without --remove-source"),
        "{}",
        error.message()
    );
    let warnings = control
        .move_volumes(request(3, false))
        .await
        .unwrap()
        .into_inner()
        .warnings;
    assert!(
        warnings[0].contains("ACLs") && warnings[0].contains("host2"),
        "{warnings:?}"
    );
    agent_tasks.iter().for_each(tokio::task::JoinHandle::abort);
    fixture.manager.stop().await;
}

#[tokio::test]
async fn pin_selects_one_of_several_copies() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut agent_tasks = Vec::new();
    for name in ["host1", "host2", "host3"] {
        agent_tasks.push(tokio::spawn(run_fake_agent(
            FakeAgent::join(&fixture, name).await,
            disk(&["db"]),
        )));
    }
    let pinned_to = |number, nodes: &[&str]| wire::CreateServiceRequest {
        volume_pin: Some(wire::VolumePin {
            service: "web".to_owned(),
            nodes: nodes.iter().map(ToString::to_string).collect(),
            ..Default::default()
        }),
        ..create_request(number, web_with_volume("db"))
    };
    for (request, code) in [
        (create_request(1, web_with_volume("db")), Code::FailedPrecondition),
        (pinned_to(2, &[]), Code::InvalidArgument),
        (pinned_to(3, &["host1", "host2"]), Code::InvalidArgument),
        (pinned_to(4, &["host9"]), Code::NotFound),
    ] {
        assert_eq!(control.create_service(request).await.unwrap_err().code(), code);
    }
    control.create_service(pinned_to(5, &["host2"])).await.unwrap();
    assert_eq!(wait_for_placement(&mut control).await, "host2");
    agent_tasks.iter().for_each(tokio::task::JoinHandle::abort);
    fixture.manager.stop().await;
}

#[tokio::test]
async fn pin_records_an_anonymous_volume() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let name = "a".repeat(64);
    let agent = FakeAgent::join(&fixture, "host1").await;
    let agent_task = tokio::spawn(run_fake_agent(agent, disk(&[&name])));
    let taking_over = |number, volume: &str| wire::CreateServiceRequest {
        volume_pin: Some(wire::VolumePin {
            service: "web".to_owned(),
            nodes: vec!["host1".to_owned()],
            anonymous_volumes: [("/rows".to_owned(), volume.to_owned())].into(),
        }),
        ..create_request(number, web_with_volume("db"))
    };
    let refusal = control.create_service(taking_over(1, "named")).await.unwrap_err();
    assert_eq!(refusal.code(), Code::InvalidArgument);
    control.create_service(taking_over(2, &name)).await.unwrap();
    let listed = control
        .list_volumes(wire::ListVolumesRequest::default())
        .await
        .unwrap();
    let row = listed
        .into_inner()
        .volumes
        .into_iter()
        .find(|row| row.name == name)
        .unwrap();
    let origin = row.known.unwrap().origin.unwrap();
    assert_eq!(
        (&*row.hostname, &*origin.service, &*origin.path),
        ("host1", "web", "/rows")
    );
    agent_task.abort();
    fixture.manager.stop().await;
}
