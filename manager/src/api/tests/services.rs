//! Tests of creating and listing services: idempotency, validation, dry runs and addresses.
//!
//! `TestManager` is a real manager, and `operator` returns an admin's client. A `FakeAgent` is a worker node
//! that the test drives. `web_spec` is the service `web` with one replica. The number in `create_request` and
//! `request_id` is the request's idempotency key.

use shoal_proto::digest::Digest;
use shoal_proto::net::ipv6_prefix::Ipv6Prefix;
use shoal_proto::wire;
use shoal_proto::wire::control_client::ControlClient;
use tonic::Code;
use tonic::transport::Channel;

use super::{FakeAgent, TEST_TIMEOUT, create_request, operator, request_id, web_spec};
use crate::tests::fixture::TestManager;

#[tokio::test]
async fn created_service_runs_on_a_connected_agent() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut agent = FakeAgent::join(&fixture, "host1").await;
    assert!(agent.welcome.warnings.is_empty(), "{:?}", agent.welcome.warnings);

    let written = control
        .create_service(create_request(1, web_spec()))
        .await
        .unwrap()
        .into_inner();
    assert_eq!((written.version, written.revision), (1, 1));
    let set = agent.next_assignments().await;
    let task = set.tasks[0].task.clone().unwrap();
    assert_eq!(set.tasks[0].service_name, "web");

    agent.report(&task.id, wire::TaskState::Preparing).await;
    agent.report(&task.id, wire::TaskState::Running).await;
    let mut watch = control
        .watch(wire::WatchRequest {
            since: written.index,
            kinds: vec!["task".to_owned()],
            service_ids: vec![written.id],
            ..wire::WatchRequest::default()
        })
        .await
        .unwrap()
        .into_inner();
    let running = async {
        loop {
            let event = watch.message().await.unwrap().unwrap();
            let Some(wire::watch_event::What::Task(row)) = event.what else {
                continue;
            };
            if row.task.unwrap().status.unwrap().state == i32::from(wire::TaskState::Running) {
                return row.node_name;
            }
        }
    };
    assert_eq!(
        tokio::time::timeout(TEST_TIMEOUT, running).await.unwrap(),
        "host1"
    );
    let listed = control
        .list_services(wire::ListRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (listed.services[0].running_tasks, listed.services[0].desired_tasks),
        (1, 1)
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn service_list_includes_image_digest_and_platforms() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut spec = web_spec();
    let template = spec.template.as_mut().unwrap();
    let digest = Digest::of(b"an image").to_string();
    template.container.as_mut().unwrap().image_digest = Some(digest.clone());
    let platform = wire::Platform {
        os: "linux".to_owned(),
        arch: "arm64".to_owned(),
    };
    template.placement = Some(wire::Placement {
        platforms: vec![platform.clone()],
        ..wire::Placement::default()
    });
    control.create_service(create_request(1, spec)).await.unwrap();
    let listed = control.list_services(wire::ListRequest::default()).await;
    let row = listed.unwrap().into_inner().services.remove(0);
    assert_eq!((row.image_digest, row.platforms), (digest, vec![platform]));
    fixture.manager.stop().await;
}

#[tokio::test]
async fn create_is_idempotent_and_rejects_duplicate_names() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let first = control
        .create_service(create_request(1, web_spec()))
        .await
        .unwrap()
        .into_inner();
    // The same request id returns the first result.
    let retried = control
        .create_service(create_request(1, web_spec()))
        .await
        .unwrap()
        .into_inner();
    assert_eq!((first.id, first.version), (retried.id, retried.version));
    // A new request id conflicts with the existing name, and a missing one is rejected.
    let error = control
        .create_service(create_request(2, web_spec()))
        .await
        .unwrap_err();
    assert_eq!(error.code(), Code::AlreadyExists, "{error}");
    let error = control
        .create_service(wire::CreateServiceRequest {
            spec: Some(web_spec()),
            ..Default::default()
        })
        .await;
    assert!(
        error
            .unwrap_err()
            .message()
            .contains("is required for every write request")
    );
    fixture.manager.stop().await;
}

/// Checks that a dry run is validated like a real request and writes no state.
async fn check_dry_run_validation(control: &mut ControlClient<Channel>) {
    let dry_run = |number: u128, spec: wire::ServiceSpec| wire::CreateServiceRequest {
        dry_run: true,
        ..create_request(number, spec)
    };
    let mut invalid_spec = web_spec();
    invalid_spec.template.as_mut().unwrap().placement = Some(wire::Placement {
        constraints: vec!["node.colour==red".to_owned()],
        ..Default::default()
    });
    let error = control
        .create_service(dry_run(90, invalid_spec.clone()))
        .await
        .unwrap_err();
    assert!(error.message().contains("node.labels.NAME"), "{error}");
    let response = control
        .create_service(dry_run(91, web_spec()))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(response, wire::ServiceWritten::default());
    let listed = control.list_services(wire::ListRequest::default()).await.unwrap();
    assert_eq!(listed.into_inner().services, []);
    // A dry run does not use up its request id.
    let created = control
        .create_service(create_request(91, web_spec()))
        .await
        .unwrap()
        .into_inner();
    let update = wire::UpdateServiceRequest {
        request_id: request_id(92),
        r#ref: created.id.clone(),
        version: created.version,
        spec: Some(invalid_spec),
        dry_run: true,
        ..Default::default()
    };
    let error = control.update_service(update).await.unwrap_err();
    assert!(error.message().contains("node.labels.NAME"), "{error}");
    let remove = wire::RemoveRequest {
        request_id: request_id(93),
        r#ref: created.id,
        wait_for_tasks: false,
    };
    control.remove_service(remove).await.unwrap();
    let listed = control.list_services(wire::ListRequest::default()).await.unwrap();
    assert_eq!(
        listed.into_inner().services,
        [],
        "a removed service is not listed"
    );
}

#[tokio::test]
async fn rejects_invalid_input_with_a_code_and_a_hint() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    // A constraint with an unknown key.
    let mut unknown_key = web_spec();
    let placement = wire::Placement {
        constraints: vec!["node.colour==red".to_owned()],
        ..Default::default()
    };
    unknown_key.template.as_mut().unwrap().placement = Some(placement);
    let error = control
        .create_service(create_request(1, unknown_key))
        .await
        .unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
    assert!(error.message().contains("node.labels.NAME"), "{error}");
    check_dry_run_validation(&mut control).await;

    // A network that does not exist.
    let mut no_network = web_spec();
    let network = wire::network_use::Network::Named("nope".to_owned());
    no_network.template.as_mut().unwrap().networks = vec![wire::NetworkUse {
        network: Some(network),
        aliases: vec![],
        driver_options: Default::default(),
    }];
    let error = control
        .create_service(create_request(2, no_network))
        .await
        .unwrap_err();
    assert_eq!(error.code(), Code::NotFound, "{error}");

    check_ingress_network_is_protected(&mut control).await;

    // A node that does not exist.
    let get = wire::GetRequest {
        r#ref: "nobody".to_owned(),
        stale: false,
    };
    let error = control.get_node(get).await.unwrap_err();
    assert_eq!(error.code(), Code::NotFound);
    assert_eq!(
        error.message(),
        "node \"nobody\" not found: list them with `shoal node ls`"
    );
    fixture.manager.stop().await;
}

/// Checks that the built-in network `ingress` cannot be removed, and that its name is reserved in any letter
/// case.
async fn check_ingress_network_is_protected(control: &mut ControlClient<Channel>) {
    let create = |name: &str| wire::CreateNetworkRequest {
        stack: String::new(),
        request_id: request_id(94),
        spec: Some(wire::NetworkSpec {
            name: name.to_owned(),
            ..Default::default()
        }),
    };
    let error = control.create_network(create("Ingress")).await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
    assert!(error.message().contains("is reserved"), "{error}");
    let remove = wire::RemoveRequest {
        request_id: request_id(95),
        r#ref: "ingress".to_owned(),
        wait_for_tasks: false,
    };
    let error = control.remove_network(remove).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert!(
        error.message().contains("is built in and cannot be removed"),
        "{error}"
    );
}

#[tokio::test]
async fn reports_ipv6_prefix_and_service_addresses() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    for (number, name, ipv6) in [(70, "dual", true), (71, "ipv4", false)] {
        let request = wire::CreateNetworkRequest {
            stack: String::new(),
            request_id: request_id(number),
            spec: Some(wire::NetworkSpec {
                name: name.to_owned(),
                ipv6,
                ..Default::default()
            }),
        };
        control.create_network(request).await.unwrap();
    }
    let get = |name: &str| wire::GetRequest {
        r#ref: name.to_owned(),
        stale: false,
    };
    let dual_stack = control.get_network(get("dual")).await.unwrap().into_inner();
    let prefix: Ipv6Prefix = dual_stack.prefix.parse().unwrap();
    let ipv4_only = control.get_network(get("ipv4")).await.unwrap().into_inner();
    assert_eq!(ipv4_only.prefix, "");

    // A service on both networks gets an IPv4 address in each. Only the dual-stack network adds an IPv6
    // address, which is derived from its prefix and the IPv4 address.
    let mut spec = web_spec();
    let attach_to = |name: &str| wire::NetworkUse {
        network: Some(wire::network_use::Network::Named(name.to_owned())),
        aliases: vec![],
        driver_options: Default::default(),
    };
    spec.template.as_mut().unwrap().networks = vec![attach_to("dual"), attach_to("ipv4")];
    control.create_service(create_request(72, spec)).await.unwrap();
    let row = control.get_service(get("web")).await.unwrap().into_inner().row;
    let row = row.unwrap();
    let addresses = row.service.unwrap().addresses;
    assert_eq!(addresses.len(), 2);
    let address = addresses
        .iter()
        .find(|entry| entry.network == dual_stack.id)
        .unwrap();
    let address = prefix.address(address.address.parse().unwrap());
    let reported: Vec<_> = row.ipv6_addresses.into_iter().collect();
    assert_eq!(reported, [(dual_stack.id, address.to_string())]);
    fixture.manager.stop().await;
}

#[tokio::test]
async fn dry_run_of_an_oversized_stack_fails_like_the_deploy() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let service = |number| {
        let mut spec = web_spec();
        spec.name = format!("shop_{number}");
        let container = spec.template.as_mut().unwrap().container.as_mut().unwrap();
        container.env = vec![format!("A={}", "x".repeat(20_000))];
        spec
    };
    for (number, dry_run) in [(1, true), (2, false)] {
        let request = wire::DeployStackRequest {
            request_id: request_id(number),
            spec: Some(wire::StackSpec {
                name: "shop".to_owned(),
                services: (0..55).map(service).collect(),
                ..Default::default()
            }),
            dry_run,
            ..Default::default()
        };
        let error = control.deploy_stack(request).await.unwrap_err();
        assert!(error.message().contains("in parts with --only"), "{error}");
    }
    fixture.manager.stop().await;
}
