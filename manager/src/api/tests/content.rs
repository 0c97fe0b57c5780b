//! API tests of secrets, stacks, image pulls and watch history.
//!
//! `TestManager` is a real manager, and `operator` returns an admin's client. A `FakeAgent` is a worker node
//! that the test drives. `web_spec` is the service `web` with one replica. The number in `create_request` and
//! `request_id` is the request's idempotency key.

use std::collections::BTreeMap;

use shoal_proto::wire;
use shoal_proto::wire::bulk_down::Message as Down;
use shoal_proto::wire::bulk_up::Message as Up;
use shoal_proto::wire::control_client::ControlClient;
use shoal_proto::wire::session_down::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::transport::Channel;

use super::{FakeAgent, TEST_TIMEOUT, create_request, create_web, operator, request_id, web_spec};
use crate::tests::fixture::TestManager;

/// Uploads a blob, and returns its digest.
async fn upload(control: &mut ControlClient<Channel>, bytes: &[u8]) -> String {
    let chunks: Vec<_> = bytes
        .chunks(100_000)
        .map(|bytes| wire::BlobChunk {
            bytes: bytes.to_vec(),
        })
        .collect();
    control
        .upload_blob(futures::stream::iter(chunks))
        .await
        .unwrap()
        .into_inner()
        .digest
}

fn content_spec(name: &str, digest: &str) -> wire::ContentSpec {
    wire::ContentSpec {
        name: name.to_owned(),
        labels: BTreeMap::new(),
        digest: digest.to_owned(),
        template: false,
    }
}

/// Returns the service `web`, with the secret `name` mounted as a file.
fn web_with_secret(name: &str) -> wire::ServiceSpec {
    let mut spec = web_spec();
    let file = wire::FileTarget {
        path: "key".to_owned(),
        mode: 0o400,
        ..wire::FileTarget::default()
    };
    let secret_use = wire::SecretUse {
        name: name.to_owned(),
        secret: None,
        version: None,
        file: Some(file),
        variable: None,
    };
    spec.template
        .as_mut()
        .unwrap()
        .container
        .as_mut()
        .unwrap()
        .secrets = vec![secret_use];
    spec
}

/// Downloads one version of a secret, as an agent does before it starts a task.
async fn fetch(agent: &mut FakeAgent, version: &str) -> Result<Vec<u8>, tonic::Status> {
    let request = wire::FetchContentRequest {
        version_id: version.to_owned(),
    };
    let mut chunks = agent.client.fetch_content(request).await?.into_inner();
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.message().await? {
        bytes.extend(chunk.bytes);
    }
    Ok(bytes)
}

#[tokio::test]
async fn only_a_node_that_uses_a_secret_can_fetch_it() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut agents = [
        FakeAgent::join(&fixture, "host1").await,
        FakeAgent::join(&fixture, "host2").await,
    ];
    // Create a secret that takes several chunks, and a service that uses it.
    let bytes = vec![7; 450_000];
    let digest = upload(&mut control, &bytes).await;
    let secret = wire::CreateContentRequest {
        request_id: request_id(1),
        content: Some(content_spec("key", &digest)),
        stack: String::new(),
    };
    control.create_secret(secret).await.unwrap();
    let written = control
        .create_service(create_request(2, web_with_secret("key")))
        .await
        .unwrap()
        .into_inner();

    // Look up the id of the secret's version, by which agents fetch it.
    let get = wire::GetRequest {
        r#ref: written.id,
        stale: false,
    };
    let detail = control.get_service(get).await.unwrap().into_inner();
    let secret_use = &detail
        .revision
        .unwrap()
        .template
        .unwrap()
        .container
        .unwrap()
        .secrets[0];
    let version = secret_use.version.clone().unwrap();
    // Either node may get the task.
    let [host1, host2] = &mut agents;
    let (with_task, without_task) = tokio::select! {
        _ = host1.next_assignments() => (0, 1),
        _ = host2.next_assignments() => (1, 0),
    };
    assert_eq!(fetch(&mut agents[with_task], &version).await.unwrap(), bytes);
    let error = fetch(&mut agents[without_task], &version).await.unwrap_err();
    assert_eq!(error.code(), Code::PermissionDenied, "{error}");

    // The secret cannot be removed while the service uses it.
    let remove = wire::RemoveRequest {
        request_id: request_id(3),
        r#ref: "key".to_owned(),
        wait_for_tasks: false,
    };
    let error = control.remove_secret(remove).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert!(error.message().contains("is in use by service web:"), "{error}");
    assert!(
        error.message().ends_with("remove or change that first"),
        "{error}"
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn rejects_oversized_content() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let digest = upload(&mut control, &vec![1; 600_000]).await;
    let secret = wire::CreateContentRequest {
        request_id: request_id(1),
        content: Some(content_spec("big", &digest)),
        stack: String::new(),
    };
    let error = control.create_secret(secret).await.unwrap_err();
    assert_eq!(error.code(), Code::ResourceExhausted);
    assert!(
        error.message().contains("600000 bytes; the limit is 512000"),
        "{error}"
    );
    // The upload itself has a limit too, which 1.1 MB exceeds.
    let chunks: Vec<_> = (0..11)
        .map(|_| wire::BlobChunk {
            bytes: vec![0; 100_000],
        })
        .collect();
    let error = control
        .upload_blob(futures::stream::iter(chunks))
        .await
        .unwrap_err();
    assert_eq!(error.code(), Code::ResourceExhausted, "{error}");
    fixture.manager.stop().await;
}

#[tokio::test]
async fn deploys_lists_and_removes_a_stack() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let digest = upload(&mut control, b"bytes").await;
    let mut service = web_with_secret("shop_key");
    service.name = "shop_web".to_owned();
    let spec = wire::StackSpec {
        name: "shop".to_owned(),
        services: vec![service],
        networks: vec![wire::NetworkSpec {
            name: "shop_net".to_owned(),
            ..wire::NetworkSpec::default()
        }],
        secrets: vec![content_spec("shop_key", &digest)],
        configs: Vec::new(),
        on_failure: None,
    };
    let deploy = |number, spec: &wire::StackSpec| wire::DeployStackRequest {
        request_id: request_id(number),
        spec: Some(spec.clone()),
        ..wire::DeployStackRequest::default()
    };
    // The first deploy creates three objects: the service, the network and the secret.
    let deployed = control.deploy_stack(deploy(1, &spec)).await.unwrap().into_inner();
    assert_eq!((deployed.revision, deployed.changes.len()), (1, 3));
    let repeated = control.deploy_stack(deploy(1, &spec)).await.unwrap().into_inner();
    assert!(
        repeated.changes.len() == 3 && repeated.changes.iter().all(|change| change.what == "created"),
        "a retry returns the same response: {repeated:?}"
    );
    // A new request with the same spec adds no revision.
    let redeployed = control.deploy_stack(deploy(2, &spec)).await.unwrap().into_inner();
    assert_eq!(redeployed.revision, 1);
    assert!(
        redeployed.changes.iter().all(|change| change.what == "unchanged"),
        "{:?}",
        redeployed.changes
    );
    let listed = control
        .list_stacks(wire::ListRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(listed.stacks[0].services, 1);

    // Removing the stack eventually deletes all of its objects.
    let remove = wire::RemoveRequest {
        request_id: request_id(3),
        r#ref: "shop".to_owned(),
        wait_for_tasks: false,
    };
    control.remove_stack(remove).await.unwrap();
    let machine = fixture.manager.store.machine.clone();
    let mut applied = machine.applied();
    let empty = applied.wait_for(|_| {
        let state = machine.state();
        state.stacks().count() + state.services().count() + state.secrets().count() + state.networks().count()
            == 1 // The ingress network remains.
    });
    tokio::time::timeout(TEST_TIMEOUT, empty).await.unwrap().unwrap();
    fixture.manager.stop().await;
}

/// Returns the image of the first service in a stack revision.
fn image_of(detail: &wire::StackRevisionDetail) -> String {
    let template = detail.services[0].template.clone().unwrap();
    template.container.unwrap().image
}

/// Returns the stack `shop`, with the single service `shop_web`.
fn shop_with_image(image: &str) -> wire::StackSpec {
    let mut service = wire::ServiceSpec {
        name: "shop_web".to_owned(),
        ..web_with_secret("unused")
    };
    let container = service.template.as_mut().unwrap().container.as_mut().unwrap();
    container.secrets.clear();
    image.clone_into(&mut container.image);
    wire::StackSpec {
        name: "shop".to_owned(),
        services: vec![service],
        ..wire::StackSpec::default()
    }
}

#[tokio::test]
async fn plans_updates_rolls_back_and_restarts_a_stack() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let deploy = |number, image: &str, dry_run| wire::DeployStackRequest {
        request_id: request_id(number),
        spec: Some(shop_with_image(image)),
        dry_run,
        ..wire::DeployStackRequest::default()
    };
    // A dry run reports the changes without making them.
    let planned = control
        .deploy_stack(deploy(1, "a:1", true))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (planned.revision, planned.changes[0].what.as_str()),
        (1, "created")
    );
    assert!(planned.changes[0].after.is_some());
    let stacks = control.list_stacks(wire::ListRequest::default()).await.unwrap();
    assert!(stacks.into_inner().stacks.is_empty(), "a plan writes nothing");

    // Two real deploys create revisions 1 and 2.
    control.deploy_stack(deploy(2, "a:1", false)).await.unwrap();
    control.deploy_stack(deploy(3, "a:2", false)).await.unwrap();
    let revision_request = |revision| wire::GetStackRevisionRequest {
        r#ref: "shop".to_owned(),
        stale: false,
        revision,
    };
    let first = control
        .get_stack_revision(revision_request(1))
        .await
        .unwrap()
        .into_inner();
    assert_eq!((image_of(&first), first.newest), ("a:1".to_owned(), 2));
    let missing = control.get_stack_revision(revision_request(9)).await.unwrap_err();
    assert_eq!(missing.code(), Code::NotFound);
    assert!(
        missing.message().contains("revisions 1 to 2 are kept"),
        "{missing}"
    );

    // A rollback adds revision 3, with the content of revision 1.
    let rollback = wire::RollbackStackRequest {
        request_id: request_id(4),
        r#ref: "shop".to_owned(),
        ..wire::RollbackStackRequest::default()
    };
    let response = control.rollback_stack(rollback).await.unwrap().into_inner();
    assert_eq!(
        (response.revision, response.changes[0].what.as_str()),
        (3, "rolled back")
    );
    // Revision 0 selects the newest.
    let newest = control
        .get_stack_revision(revision_request(0))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(image_of(&newest), "a:1");
    assert_eq!(newest.revision.unwrap().restores, Some(1));

    // A restart adds no revision.
    let restart = wire::RestartStackRequest {
        request_id: request_id(5),
        r#ref: "shop".to_owned(),
        services: vec!["web".to_owned()],
    };
    let response = control.restart_stack(restart).await.unwrap().into_inner();
    assert_eq!(
        (response.revision, response.changes[0].what.as_str()),
        (3, "restarted")
    );
    fixture.manager.stop().await;
}

/// Limits the history of each secret and config to two versions. Versions that a service revision refers to
/// are never deleted.
async fn keep_two_versions(control: &mut ControlClient<Channel>) {
    let status = control
        .get_cluster_status(wire::GetClusterStatusRequest::default())
        .await
        .unwrap()
        .into_inner();
    let mut spec = status.spec.unwrap();
    spec.content_history_limit = 2;
    let change = wire::UpdateClusterRequest {
        request_id: request_id(1),
        spec: Some(spec),
        version: status.version,
        ingress_subnet: String::new(),
        keep_open: String::new(),
    };
    control.update_cluster(change).await.unwrap();
}

#[tokio::test]
async fn lists_secret_versions_and_their_users() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    keep_two_versions(&mut control).await;
    let mut service = web_with_secret("shop_key");
    service.name = "shop_web".to_owned();
    // Deploy five times, each time with new content for the secret.
    for number in 1..=5_u8 {
        let digest = upload(&mut control, &[number]).await;
        // Versions 3 and 4 stay unused: the service is deployed without the secret.
        let mut service = service.clone();
        if number == 3 || number == 4 {
            let template = service.template.as_mut().unwrap();
            template.container.as_mut().unwrap().secrets.clear();
        }
        let deploy = wire::DeployStackRequest {
            request_id: request_id(10 + u128::from(number)),
            spec: Some(wire::StackSpec {
                name: "shop".to_owned(),
                services: vec![service],
                secrets: vec![content_spec("shop_key", &digest)],
                ..wire::StackSpec::default()
            }),
            if_revision: Some(u64::from(number) - 1),
            ..wire::DeployStackRequest::default()
        };
        control.deploy_stack(deploy).await.unwrap();
    }
    let listed = control
        .list_secrets(wire::ListRequest::default())
        .await
        .unwrap()
        .into_inner();
    let versions: Vec<u64> = listed.secrets[0]
        .versions
        .iter()
        .map(|version| version.number)
        .collect();
    assert_eq!(
        versions,
        [1, 2, 5],
        "referenced versions are kept, unused ones are deleted"
    );
    let user = |user: &wire::ContentUser| (user.version, user.service.clone());
    let users: Vec<_> = listed.users.iter().map(user).collect();
    assert_eq!(users, [5, 2, 1].map(|version| (version, "shop_web".to_owned())));
    assert!(
        listed.users[0].now,
        "the desired revision uses the version; older tasks may still exist"
    );

    // A deploy that expects an older revision is rejected.
    let stale = wire::DeployStackRequest {
        request_id: request_id(30),
        spec: Some(wire::StackSpec {
            name: "shop".to_owned(),
            ..wire::StackSpec::default()
        }),
        if_revision: Some(4),
        ..wire::DeployStackRequest::default()
    };
    let refused = control.deploy_stack(stale).await.unwrap_err();
    assert_eq!(refused.code(), Code::OutOfRange);
    assert!(
        refused.message().contains("the current revision is 5"),
        "{refused}"
    );
    fixture.manager.stop().await;
}

/// Opens the bulk connection on request and responds to image pulls. Pulls fail for image names that start
/// with `broken`.
async fn serve_pulls(mut agent: FakeAgent) {
    let bulk_id = agent
        .next_matching(|message| match message {
            Message::OpenBulk(open) => Some(open.bulk_id),
            _ => None,
        })
        .await;
    let (up, outbound) = mpsc::channel(16);
    let wrap = |message| wire::BulkUp {
        message: Some(message),
    };
    up.send(wrap(Up::Attach(bulk_id))).await.unwrap();
    let response = agent.client.bulk(ReceiverStream::new(outbound)).await;
    let mut down = response.unwrap().into_inner();
    while let Some(received) = down.message().await.unwrap() {
        let request = received.request;
        let Some(Down::Pull(pull)) = received.message else {
            continue;
        };
        let error = if pull.image.starts_with("broken") {
            "manifest unknown".to_owned()
        } else {
            String::new()
        };
        up.send(wrap(Up::End(wire::BulkEnd { request, error })))
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn pulls_stack_images_without_deploying() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let agent = FakeAgent::join(&fixture, "host1").await;
    tokio::spawn(serve_pulls(agent));
    let service = |name: &str, image: &str| {
        let mut service = web_spec();
        service.name = format!("shop_{name}");
        let container = service.template.as_mut().unwrap().container.as_mut().unwrap();
        image.clone_into(&mut container.image);
        service
    };
    let spec = wire::StackSpec {
        name: "shop".to_owned(),
        services: vec![service("web", "nginx:2"), service("api", "broken:1")],
        ..wire::StackSpec::default()
    };
    let pull = wire::PullStackRequest {
        spec: Some(spec),
        request_id: request_id(1),
        ..wire::PullStackRequest::default()
    };
    let mut pulled = control.pull_stack(pull).await.unwrap().into_inner();
    let mut results = Vec::new();
    while let Some(result) = pulled.message().await.unwrap() {
        assert_eq!((result.node_name.as_str(), result.total), ("host1", 2));
        results.push((result.image, result.error));
    }
    let to_owned = |(image, error): (&str, &str)| (image.to_owned(), error.to_owned());
    assert_eq!(
        results,
        [("broken:1", "manifest unknown"), ("nginx:2", "")].map(to_owned)
    );
    let stacks = control.list_stacks(wire::ListRequest::default()).await.unwrap();
    assert!(stacks.into_inner().stacks.is_empty(), "nothing is deployed");
    fixture.manager.stop().await;
}

#[tokio::test]
async fn watch_replays_events_with_previous_values() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    create_web(&mut control).await;
    let scale = wire::ScaleServicesRequest {
        request_id: request_id(2),
        scales: vec![wire::Scale {
            r#ref: "web".to_owned(),
            replicas: 7,
        }],
    };
    control.scale_services(scale).await.unwrap();
    let request = wire::WatchRequest {
        kinds: vec!["service".to_owned()],
        before: true,
        oldest: true,
        ..wire::WatchRequest::default()
    };
    let mut events = control.watch(request).await.unwrap().into_inner();
    let replicas = |object: &Option<wire::watch_event::What>| match object {
        Some(wire::watch_event::What::Service(service)) => {
            let mode = service.settings.as_ref()?.mode.as_ref()?.kind.as_ref()?;
            match mode {
                wire::mode::Kind::Replicated(replicas) => Some(replicas.replicas),
                _ => None,
            }
        }
        _ => None,
    };
    // The watch started after the scaling, so it finds that event only by replaying the history.
    let scaled = async {
        loop {
            let event = events.message().await.unwrap().unwrap();
            if replicas(&event.what) == Some(7) {
                return event.before.and_then(|before| replicas(&before.what));
            }
        }
    };
    let previous = tokio::time::timeout(TEST_TIMEOUT, scaled)
        .await
        .expect("the watch replays the change");
    assert!(previous.is_some_and(|previous| previous != 7), "{previous:?}");
    fixture.manager.stop().await;
}
