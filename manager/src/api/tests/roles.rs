//! Tests role-based access control in the gRPC API.
//!
//! An operator is an API user with one of three roles:
//!
//! - an admin may read and change every object;
//! - a deployer may change the stacks that match its name patterns, and needs an explicit grant to use
//!   anything outside them, such as a host path or a stored registry credential;
//! - a viewer has read-only access, with confidential values redacted.
//!
//! Each test starts a real manager and sets it up as an admin through the local socket. It then sends
//! requests over TLS as the deployer `ann` or the viewer `vic`.

use shoal_proto::digest::Digest;
use shoal_proto::object::cluster::PrivilegedPolicy;
use shoal_proto::object::stack::NAMESPACE_LABEL;
use shoal_proto::wire;
use tonic::Code;

use super::bulk_agent::{disk, run_fake_agent};
use super::operators::{
    Control, assert_fails, local_admin, named_operator, new_request_id, remove_request, update_request,
};
use super::volume::web_with_volume;
use super::{FakeAgent, create_request, web_spec};
use crate::tests::fixture::TestManager;

/// The value that the test stacks store in every confidential field. Finding it in a response shows that the
/// field was not redacted.
const SECRET_VALUE: &str = "hunter2";

/// Uploads the data of a secret or config, and returns its digest.
async fn upload_data(control: &mut Control, content: &str) -> String {
    let chunks = futures::stream::iter([wire::BlobChunk {
        bytes: content.into(),
    }]);
    control.upload_blob(chunks).await.unwrap().into_inner().digest
}

/// Returns the spec of a secret or config whose data is the uploaded blob `digest`.
fn content_spec(name: &str, digest: &str) -> wire::ContentSpec {
    wire::ContentSpec {
        name: name.to_owned(),
        digest: digest.to_owned(),
        ..Default::default()
    }
}

/// Returns a request that deploys `stack` with one service, `STACK_web`. The service has `SECRET_VALUE` in
/// its environment and its log options.
pub(super) fn deploy_request_with_password(stack: &str) -> wire::DeployStackRequest {
    let mut web = web_spec();
    web.name = format!("{stack}_web");
    let template = web.template.as_mut().unwrap();
    template.container.as_mut().unwrap().env = vec![format!("PASSWORD={SECRET_VALUE}")];
    template.log_driver = Some(wire::LogDriver {
        name: "json-file".to_owned(),
        options: [("tag".to_owned(), SECRET_VALUE.to_owned())].into(),
    });
    wire::DeployStackRequest {
        request_id: new_request_id(),
        spec: Some(wire::StackSpec {
            name: stack.to_owned(),
            services: vec![web],
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Deploys the stacks `shop` and `billing`. Each has the service `STACK_web`, the secret `STACK_key` and the
/// config `STACK_conf`, and all three contain `SECRET_VALUE`.
pub(super) async fn deploy_shop_and_billing(admin: &mut Control) {
    let digest = upload_data(admin, SECRET_VALUE).await;
    for stack in ["shop", "billing"] {
        let mut request = deploy_request_with_password(stack);
        let spec = request.spec.as_mut().unwrap();
        spec.secrets.push(content_spec(&format!("{stack}_key"), &digest));
        spec.configs.push(content_spec(&format!("{stack}_conf"), &digest));
        admin.deploy_stack(request).await.unwrap();
    }
}

/// Returns the JSON of a Docker list, which debug text would show as numbers. Asserts that it includes the
/// service's environment, so that an empty list does not pass as redacted.
async fn docker_json(response: tonic::Response<tonic::Streaming<wire::DockerPage>>) -> String {
    let mut pages = response.into_inner();
    let mut json = String::new();
    while let Some(page) = pages.message().await.unwrap() {
        json.push_str(&String::from_utf8_lossy(&page.json));
    }
    assert!(json.contains("PASSWORD="), "{json}");
    json
}

/// Calls each read method whose response can contain the stack's confidential values or their digests.
/// Returns the responses as text.
async fn sensitive_responses(control: &mut Control, stack: &str) -> Vec<String> {
    let get_request = |suffix: &str| wire::GetRequest {
        r#ref: format!("{stack}{suffix}"),
        stale: false,
    };
    let list = wire::ListRequest {
        filters: vec![format!("stack={stack}")],
        stale: false,
    };
    let revision = wire::GetStackRevisionRequest {
        r#ref: stack.to_owned(),
        ..Default::default()
    };
    let service = control
        .get_service(get_request("_web"))
        .await
        .unwrap()
        .into_inner();
    let service_id = service.row.clone().unwrap().service.unwrap().id;
    let watch = wire::WatchRequest {
        oldest: true,
        kinds: vec!["revision".to_owned()],
        service_ids: vec![service_id],
        ..Default::default()
    };

    // Replay the event history up to the first revision of the service.
    let mut events = control.watch(watch).await.unwrap().into_inner();
    let mut event = None;
    while !matches!(event, Some(wire::watch_event::What::Revision(_))) {
        event = events.message().await.unwrap().unwrap().what;
    }
    let config = control
        .get_config(get_request("_conf"))
        .await
        .unwrap()
        .into_inner();
    let services = wire::ListDockerServicesRequest {
        filters: list.filters.clone(),
        ..Default::default()
    };
    let tasks = wire::ListDockerTasksRequest {
        filters: list.filters.clone(),
        ..Default::default()
    };
    vec![
        docker_json(control.list_docker_services(services).await.unwrap()).await,
        docker_json(control.list_docker_tasks(tasks).await.unwrap()).await,
        format!("{service:?}"),
        format!("{event:?}"),
        format!("{:?} {}", config.config, String::from_utf8_lossy(&config.data)),
        format!("{:?}", control.list_revisions(get_request("_web")).await.unwrap()),
        format!("{:?}", control.get_task(get_request("_web.1")).await.unwrap()),
        format!("{:?}", control.get_stack_revision(revision).await.unwrap()),
        format!("{:?}", control.get_secret(get_request("_key")).await.unwrap()),
        format!("{:?}", control.list_secrets(list.clone()).await.unwrap()),
        format!("{:?}", control.list_configs(list).await.unwrap()),
    ]
}

/// Waits until the leader has created the tasks of `shop_web` and `billing_web`.
async fn wait_for_both_tasks(fixture: &TestManager) {
    let machine = &fixture.manager.store.machine;
    machine
        .applied()
        .wait_for(|_| machine.state().tasks().count() == 2)
        .await
        .unwrap();
}

#[tokio::test]
async fn confidential_values_are_visible_only_within_a_deployers_stacks() {
    let fixture = TestManager::init().await;
    deploy_shop_and_billing(&mut local_admin(&fixture).await).await;
    wait_for_both_tasks(&fixture).await;
    let state = fixture.manager.store.state();

    // Digests are confidential too, because they allow offline guessing of a weak password.
    let template_digest = state.revisions().next().unwrap().digest;
    let confidential_values = [
        SECRET_VALUE.to_owned(),
        Digest::of(SECRET_VALUE.as_bytes()).to_string(),
        template_digest.to_string(),
    ];
    let mut viewer = named_operator(&fixture, "vic", "viewer", &[]).await;
    let mut deployer = named_operator(&fixture, "ann", "deployer", &["shop"]).await;
    for (responses, is_visible) in [
        (sensitive_responses(&mut deployer, "shop").await, true),
        (sensitive_responses(&mut deployer, "billing").await, false),
        (sensitive_responses(&mut viewer, "shop").await, false),
    ] {
        for response in responses {
            assert_eq!(
                confidential_values.iter().any(|value| response.contains(value)),
                is_visible,
                "{response}"
            );
        }
    }
    fixture.manager.stop().await;
}

/// Calls each method that changes `stack` or reads its logs, and returns the results in call order. If the
/// calls are allowed, the last one removes the stack.
async fn call_all_deployer_methods(control: &mut Control, stack: &str) -> Vec<Result<(), tonic::Status>> {
    let web = format!("{stack}_web");
    let scale = |replicas| wire::ScaleServicesRequest {
        request_id: new_request_id(),
        scales: vec![wire::Scale {
            r#ref: web.clone(),
            replicas,
        }],
    };
    let logs = wire::ReadServiceLogsRequest {
        r#ref: web.clone(),
        ..Default::default()
    };
    let restart = wire::RestartStackRequest {
        request_id: new_request_id(),
        r#ref: stack.to_owned(),
        services: Vec::new(),
    };
    let rollback = wire::RollbackServiceRequest {
        request_id: new_request_id(),
        r#ref: web.clone(),
        ..Default::default()
    };
    let stop = wire::StopStackRequest {
        request_id: new_request_id(),
        r#ref: stack.to_owned(),
        ..Default::default()
    };
    let spec = Some(wire::NetworkSpec {
        name: format!("{stack}_extra"),
        ..Default::default()
    });
    vec![
        // The first three calls change no state, but still need the deployer role.
        control
            .deploy_stack(wire::DeployStackRequest {
                dry_run: true,
                ..deploy_request_with_password(stack)
            })
            .await
            .map(drop),
        control.scale_services(scale(1)).await.map(drop),
        control.read_service_logs(logs).await.map(drop),
        control.scale_services(scale(2)).await.map(drop),
        control.restart_stack(restart).await.map(drop),
        control.rollback_service(rollback).await.map(drop),
        control.stop_stack(stop).await.map(drop),
        control
            .create_network(wire::CreateNetworkRequest {
                request_id: new_request_id(),
                spec,
                stack: String::new(),
            })
            .await
            .map(drop),
        control
            .remove_network(remove_request(&format!("{stack}_net")))
            .await
            .map(drop),
        control
            .remove_secret(remove_request(&format!("{stack}_key")))
            .await
            .map(drop),
        control
            .remove_config(remove_request(&format!("{stack}_conf")))
            .await
            .map(drop),
        control.remove_service(remove_request(&web)).await.map(drop),
        control.remove_stack(remove_request(stack)).await.map(drop),
    ]
}

#[tokio::test]
async fn deployer_can_modify_only_its_own_stacks() {
    let fixture = TestManager::init().await;
    let mut admin = local_admin(&fixture).await;
    deploy_shop_and_billing(&mut admin).await;
    for name in ["shop_net", "billing_net"] {
        let spec = Some(wire::NetworkSpec {
            name: name.to_owned(),
            ..Default::default()
        });
        admin
            .create_network(wire::CreateNetworkRequest {
                request_id: new_request_id(),
                spec,
                stack: String::new(),
            })
            .await
            .unwrap();
    }
    let mut deployer = named_operator(&fixture, "ann", "deployer", &["sh*"]).await;

    // The pattern `sh*` does not match `billing`.
    for result in call_all_deployer_methods(&mut deployer, "billing").await {
        assert_fails(
            result,
            Code::PermissionDenied,
            &["operator ann (deployer)", "deployer role for stack billing"],
        );
    }

    // A viewer cannot change any stack.
    let mut viewer = named_operator(&fixture, "vic", "viewer", &[]).await;
    for result in call_all_deployer_methods(&mut viewer, "shop").await {
        assert_fails(
            result,
            Code::PermissionDenied,
            &["shop", "operator vic (viewer)", "needs the deployer role"],
        );
    }

    // The pattern matches `shop`, so every call succeeds.
    for (position, result) in call_all_deployer_methods(&mut deployer, "shop")
        .await
        .into_iter()
        .enumerate()
    {
        assert!(result.is_ok(), "call {position}: {result:?}");
    }

    // A deployer that is limited to some stacks cannot create a standalone service.
    let create = wire::CreateServiceRequest {
        request_id: new_request_id(),
        spec: Some(web_spec()),
        ..Default::default()
    };
    assert_fails(
        deployer.create_service(create.clone()).await,
        Code::PermissionDenied,
        &["in no stack"],
    );

    // An empty list of stacks lifts the restriction.
    let allow_all_stacks = update_request("ann", |request| {
        request.stacks = Some(wire::StringList::default())
    });
    admin.update_operator(allow_all_stacks).await.unwrap();
    deployer.create_service(create).await.unwrap();
    let state = fixture.manager.store.state();
    assert_eq!(
        state.service_named("web").unwrap().setting_writers["replicas"],
        "ann"
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn deployer_can_control_only_the_releases_of_its_own_stacks() {
    let fixture = TestManager::init().await;
    deploy_shop_and_billing(&mut local_admin(&fixture).await).await;
    let mut deployer = named_operator(&fixture, "ann", "deployer", &["shop"]).await;
    let abort = |name: &str| wire::ControlReleaseRequest {
        request_id: new_request_id(),
        r#ref: name.to_owned(),
        action: wire::ReleaseAction::Abort.into(),
    };
    // In its own stack, the request passes the access check and finds nothing to abort.
    for (stack, code, message) in [
        (
            "billing",
            Code::PermissionDenied,
            "deployer role for stack billing",
        ),
        ("shop", Code::FailedPrecondition, "release to abort"),
    ] {
        assert_fails(
            deployer.control_stack_release(abort(stack)).await,
            code,
            &[message],
        );
        let web = abort(&format!("{stack}_web"));
        assert_fails(deployer.control_service_release(web).await, code, &[message]);
    }
    fixture.manager.stop().await;
}

#[tokio::test]
async fn deployer_can_run_only_the_jobs_of_its_own_stacks() {
    let fixture = TestManager::init().await;
    deploy_shop_and_billing(&mut local_admin(&fixture).await).await;
    let mut deployer = named_operator(&fixture, "ann", "deployer", &["shop"]).await;
    for (name, code, message) in [
        (
            "billing_web",
            Code::PermissionDenied,
            "deployer role for stack billing",
        ),
        ("shop_web", Code::FailedPrecondition, "has no schedule"),
    ] {
        let run = wire::SteerJobRequest {
            request_id: new_request_id(),
            r#ref: name.to_owned(),
            action: wire::JobAction::Run.into(),
        };
        assert_fails(deployer.steer_job(run).await, code, &[message]);
    }
    fixture.manager.stop().await;
}

/// A local volume with `o=bind,device=/` exposes the host's root directory. Mounting it by name must need the
/// same grant as a bind mount of `/`.
#[tokio::test]
async fn existing_volume_that_binds_a_host_path_needs_a_grant() {
    let fixture = TestManager::init().await;
    let volumes = disk(&["web_host"]);
    let options = [("type", "none"), ("o", "bind"), ("device", "/")];
    volumes.lock().unwrap().get_mut("web_host").unwrap().options = options
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();
    tokio::spawn(run_fake_agent(FakeAgent::join(&fixture, "host1").await, volumes));
    let mut deployer = named_operator(&fixture, "ann", "deployer", &[]).await;

    // The second name is a template that expands to the first.
    for name in ["web_host", "{{.Service.Name}}_host"] {
        let denied = deployer
            .create_service(create_request(1, web_with_volume(name)))
            .await;
        assert_fails(
            denied,
            Code::PermissionDenied,
            &["existing volume web_host", "--allow path:/"],
        );
    }

    // When the cluster policy forbids host access, an admin is rejected too.
    fixture
        .change_cluster(|cluster| cluster.spec.privileged = PrivilegedPolicy::Refuse)
        .await;
    let admin_result = local_admin(&fixture)
        .await
        .create_service(create_request(1, web_with_volume("web_host")))
        .await;
    assert!(
        admin_result
            .unwrap_err()
            .message()
            .contains("cluster update --allow path:/")
    );

    // An ordinary volume needs no grant.
    deployer
        .create_service(create_request(1, web_with_volume("web_data")))
        .await
        .unwrap();
    fixture.manager.stop().await;
}

/// Secrets and configs refer to their data by digest, and a config's data is readable. A deployer that knows
/// the digest of a secret must therefore upload the data itself before it can create a config from it.
#[tokio::test]
async fn deployer_cannot_copy_a_secret_by_its_digest() {
    let fixture = TestManager::init().await;
    deploy_shop_and_billing(&mut local_admin(&fixture).await).await;
    let mut deployer = named_operator(&fixture, "ann", "deployer", &["shop"]).await;
    let copy_request = || wire::CreateContentRequest {
        request_id: new_request_id(),
        content: Some(content_spec(
            "shop_copy",
            &Digest::of(SECRET_VALUE.as_bytes()).to_string(),
        )),
        stack: String::new(),
    };
    assert_fails(
        deployer.create_config(copy_request()).await,
        Code::FailedPrecondition,
        &["has not been uploaded"],
    );
    upload_data(&mut deployer, SECRET_VALUE).await;
    deployer.create_config(copy_request()).await.unwrap();
    fixture.manager.stop().await;
}

#[tokio::test]
async fn deployer_cannot_use_stored_credentials_or_overwrite_shared_image_tags() {
    let fixture = TestManager::init().await;
    let agent = FakeAgent::join(&fixture, "host1").await;
    let mut deployer = named_operator(&fixture, "ann", "deployer", &["shop"]).await;
    let credential = |password: &str| wire::RegistryCredential {
        host: "private.example".to_owned(),
        username: "me".to_owned(),
        password: password.to_owned(),
    };
    let login = wire::LoginRegistryRequest {
        request_id: new_request_id(),
        credential: Some(credential("old")),
    };
    local_admin(&fixture).await.login_registry(login).await.unwrap();
    let image = "private.example/app:1".to_owned();

    // A deploy's credential does not replace the stored one.
    let with_own_credential = wire::DeployStackRequest {
        credentials: vec![credential("new")],
        ..deploy_request_with_password("shop")
    };
    deployer.deploy_stack(with_own_credential).await.unwrap();
    let stored = fixture
        .manager
        .store
        .machine
        .state()
        .registry("private.example")
        .cloned();
    assert_eq!(stored.unwrap().password, "old");

    // Using the stored credential to pull or resolve an image needs a registry grant.
    let inspect = wire::InspectImageRequest {
        image: image.clone(),
        pull: true,
        ..Default::default()
    };
    for result in [
        deployer.inspect_image(inspect).await.map(drop),
        deployer
            .resolve_image(wire::ResolveImageRequest {
                image,
                credential: None,
            })
            .await
            .map(drop),
    ] {
        assert_fails(
            result,
            Code::PermissionDenied,
            &["--allow registry:private.example"],
        );
    }

    // Only an admin may load an image onto a node under a tag that other stacks could use.
    let start = wire::SendImageStart {
        image: "postgres:16".to_owned(),
        node: agent.node,
    };
    let message = Some(wire::send_image_up::Message::Start(start));
    let sent = deployer
        .send_image(futures::stream::iter([wire::SendImageUp { message }]))
        .await;
    assert_fails(sent, Code::PermissionDenied, &["postgres:16", "admin role"]);
    fixture.manager.stop().await;
}

/// The nodes report `shop_host`, which binds `/`, and `shop_eu_data`, which the removed stack `shop_eu` left.
#[tokio::test]
async fn deployer_is_checked_against_the_volumes_on_the_nodes() {
    let fixture = TestManager::init().await;
    let volumes = disk(&["shop_host", "shop_eu_data", "shop_data", "billing_data"]);
    let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
    volumes.lock().unwrap().get_mut("shop_host").unwrap().options =
        [pair("o", "bind"), pair("device", "/")].into();
    volumes.lock().unwrap().get_mut("shop_eu_data").unwrap().labels =
        [pair(NAMESPACE_LABEL, "shop_eu")].into();
    tokio::spawn(run_fake_agent(
        FakeAgent::join(&fixture, "host1").await,
        volumes.clone(),
    ));
    let mut deployer = named_operator(&fixture, "ann", "deployer", &["shop"]).await;
    let create = |name: &str, volume| wire::CreateServiceRequest {
        request_id: new_request_id(),
        spec: Some(wire::ServiceSpec {
            name: name.to_owned(),
            ..web_with_volume(volume)
        }),
        ..Default::default()
    };

    let mut admin = local_admin(&fixture).await;
    admin
        .create_service(create("shop_agent", "shop_host"))
        .await
        .unwrap();
    let removal = deployer.remove_service(remove_request("shop_agent")).await;
    assert_fails(removal, Code::PermissionDenied, &["--allow path:/"]);
    let mount = deployer.create_service(create("shop_web", "shop_eu_data")).await;
    assert_fails(mount, Code::PermissionDenied, &["belongs to stack shop_eu"]);

    let remove = |name: &str| wire::RemoveVolumeRequest {
        request_id: new_request_id(),
        name: name.to_owned(),
        ..Default::default()
    };
    for name in ["shop_host", "shop_eu_data", "billing_data"] {
        assert_fails(
            deployer.remove_volume(remove(name)).await,
            Code::PermissionDenied,
            &[name],
        );
    }
    deployer.remove_volume(remove("shop_data")).await.unwrap();
    let remaining: Vec<String> = volumes.lock().unwrap().keys().cloned().collect();
    assert_eq!(remaining, ["billing_data", "shop_eu_data", "shop_host"]);
    fixture.manager.stop().await;
}
