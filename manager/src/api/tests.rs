//! Tests of a single manager's gRPC API over real TLS, and the fake agent and request builders that the other
//! API tests share.

mod audit;
mod content;
mod exec;
mod failover;
mod host;
mod job;
mod logs;
mod measure;
mod node_isolation;
mod nodes;
mod operators;
mod pages;
mod ports;
mod privilege;
mod roles;
mod simulate;
mod volume;
mod volume_discovery;
mod why;

use std::time::Duration;

use shoal_identity::{ExpectedPeer, LiveCredentials, Role, dial};
use shoal_proto::digest::Digest;
use shoal_proto::net::ipv6_prefix::Ipv6Prefix;
use shoal_proto::object::node::NodeDescription;
use shoal_proto::object::service::{ServiceSettings, ServiceSpec, TaskTemplate};
use shoal_proto::spec::resources::Resources;
use shoal_proto::wire;
use shoal_proto::wire::control_client::ControlClient;
use shoal_proto::wire::dispatcher_client::DispatcherClient;
use shoal_proto::wire::session_down::Message;
use shoal_proto::wire::session_up::Message as Up;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::tests::fixture::{TestManager, clone_credentials};

pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) fn request_id(number: u128) -> String {
    shoal_proto::id::RequestId::new(shoal_proto::time::Timestamp::from_ms(1), number).to_string()
}

pub(super) async fn operator(fixture: &TestManager) -> ControlClient<Channel> {
    let credentials = fixture
        .join(&fixture.token(Role::Operator), Role::Operator)
        .await
        .unwrap();
    ControlClient::new(channel(fixture, &credentials).await)
}

pub(super) async fn channel(fixture: &TestManager, credentials: &shoal_identity::Credentials) -> Channel {
    let live = LiveCredentials::new(clone_credentials(credentials));
    let expect = ExpectedPeer::manager(fixture.cluster().id);
    dial(&fixture.address.to_string(), expect, &live).await.unwrap()
}

/// Whether a manager that has not joined a cluster runs on the agent's host, ready for promotion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StandbyManager {
    Absent,
    Waiting,
}

/// A fake agent with an open session. The test drives it.
pub(super) struct FakeAgent {
    pub(super) client: DispatcherClient<Channel>,
    pub(super) up: mpsc::Sender<wire::SessionUp>,
    pub(super) down: Streaming<wire::SessionDown>,
    pub(super) welcome: wire::Welcome,
    pub(super) node: String,
}

impl FakeAgent {
    pub(super) async fn join(fixture: &TestManager, hostname: &str) -> Self {
        let credentials = fixture
            .join(&fixture.token(Role::Worker), Role::Worker)
            .await
            .unwrap();
        Self::session(fixture, &credentials, hostname, "boot")
            .await
            .unwrap()
    }

    pub(super) async fn session(
        fixture: &TestManager,
        credentials: &shoal_identity::Credentials,
        hostname: &str,
        boot_id: &str,
    ) -> Result<Self, Status> {
        Self::with_manager(fixture, credentials, (hostname, boot_id), StandbyManager::Absent).await
    }

    pub(super) async fn with_manager(
        fixture: &TestManager,
        credentials: &shoal_identity::Credentials,
        (hostname, boot_id): (&str, &str),
        manager: StandbyManager,
    ) -> Result<Self, Status> {
        let mut client = DispatcherClient::new(channel(fixture, credentials).await);
        let (up, outbound) = mpsc::channel(16);
        let description = NodeDescription {
            hostname: hostname.to_owned(),
            os: "linux".to_owned(),
            arch: "x86_64".to_owned(),
            machine: Digest::of(hostname.as_bytes()),
            has_standby_manager: manager == StandbyManager::Waiting,
            resources: Resources {
                nano_cpus: 4_000_000_000,
                memory_bytes: 8 << 30,
                pids: 0,
            },
            ..NodeDescription::default()
        };
        let hello = wire::Hello {
            description: Some((&description).into()),
            boot_id: boot_id.to_owned(),
            clock_ms: crate::clock::system_now().as_ms(),
            ..wire::Hello::default()
        };
        up.send(wire::SessionUp {
            message: Some(Up::Hello(hello)),
        })
        .await
        .unwrap();
        let mut down = client.session(ReceiverStream::new(outbound)).await?.into_inner();
        let Some(Message::Welcome(welcome)) = down.message().await?.and_then(|down| down.message) else {
            return Err(Status::unavailable("no welcome"));
        };
        let node = welcome.node_id.clone();
        Ok(Self {
            client,
            up,
            down,
            welcome,
            node,
        })
    }

    /// Skips messages from the manager until the closure returns a value for one.
    pub(super) async fn next_matching<T>(&mut self, mut select: impl FnMut(Message) -> Option<T>) -> T {
        let next = async {
            loop {
                let down = self
                    .down
                    .message()
                    .await
                    .unwrap()
                    .expect("the session is still open");
                if let Some(value) = down.message.and_then(&mut select) {
                    return value;
                }
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, next).await.unwrap()
    }

    /// Waits for the next complete or incremental assignment set that contains tasks.
    pub(super) async fn next_assignments(&mut self) -> wire::Assignments {
        self.next_matching(|message| match message {
            Message::Assignments(set) if !set.tasks.is_empty() => Some(set),
            _ => None,
        })
        .await
    }

    pub(super) async fn report(&self, task: &str, state: wire::TaskState) {
        let status = wire::TaskStatus {
            state: state.into(),
            container: Some("c1".to_owned()),
            ..wire::TaskStatus::default()
        };
        let report = wire::TaskReport {
            task_id: task.to_owned(),
            status: Some(status),
        };
        let reports = wire::TaskReports {
            reports: vec![report],
        };
        self.up
            .send(wire::SessionUp {
                message: Some(Up::Reports(reports)),
            })
            .await
            .unwrap();
    }
}

pub(super) fn web_spec() -> wire::ServiceSpec {
    let mut template = TaskTemplate::default();
    template.container.image = "nginx:1.27".to_owned();
    let spec = ServiceSpec {
        name: "web".to_owned(),
        settings: ServiceSettings::default(),
        template,
    };
    (&spec).into()
}

pub(super) fn create_request(number: u128, spec: wire::ServiceSpec) -> wire::CreateServiceRequest {
    wire::CreateServiceRequest {
        request_id: request_id(number),
        spec: Some(spec),
        credential: None,
        dry_run: false,
    }
}

#[tokio::test]
async fn created_service_runs_on_a_connected_agent() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut agent = FakeAgent::join(&fixture, "one").await;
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
    assert_eq!(tokio::time::timeout(TEST_TIMEOUT, running).await.unwrap(), "one");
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
    let again = control
        .create_service(create_request(1, web_spec()))
        .await
        .unwrap()
        .into_inner();
    assert_eq!((first.id, first.version), (again.id, again.version));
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
    let dry = |number: u128, spec: wire::ServiceSpec| wire::CreateServiceRequest {
        dry_run: true,
        ..create_request(number, spec)
    };
    let mut bad = web_spec();
    bad.template.as_mut().unwrap().placement = Some(wire::Placement {
        constraints: vec!["node.colour==red".to_owned()],
        ..Default::default()
    });
    let error = control.create_service(dry(90, bad.clone())).await.unwrap_err();
    assert!(error.message().contains("node.labels.NAME"), "{error}");
    let good = control
        .create_service(dry(91, web_spec()))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(good, wire::ServiceWritten::default());
    let listed = control.list_services(wire::ListRequest::default()).await.unwrap();
    assert_eq!(listed.into_inner().services, []);
    // A dry run does not use up its request id.
    let made = control
        .create_service(create_request(91, web_spec()))
        .await
        .unwrap()
        .into_inner();
    let again = wire::UpdateServiceRequest {
        request_id: create_request(92, web_spec()).request_id,
        r#ref: made.id.clone(),
        version: made.version,
        spec: Some(bad),
        dry_run: true,
        ..Default::default()
    };
    let error = control.update_service(again).await.unwrap_err();
    assert!(error.message().contains("node.labels.NAME"), "{error}");
    let gone = wire::RemoveRequest {
        request_id: create_request(93, web_spec()).request_id,
        r#ref: made.id,
    };
    control.remove_service(gone).await.unwrap();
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

async fn check_ingress_network_is_protected(control: &mut ControlClient<Channel>) {
    let named = |name: &str| wire::CreateNetworkRequest {
        request_id: create_request(94, web_spec()).request_id,
        spec: Some(wire::NetworkSpec {
            name: name.to_owned(),
            ..Default::default()
        }),
    };
    let error = control.create_network(named("Ingress")).await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
    assert!(error.message().contains("is reserved"), "{error}");
    let remove = wire::RemoveRequest {
        request_id: create_request(95, web_spec()).request_id,
        r#ref: "ingress".to_owned(),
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
    for (n, name, ipv6) in [(70, "six", true), (71, "four", false)] {
        let made = wire::CreateNetworkRequest {
            request_id: create_request(n, web_spec()).request_id,
            spec: Some(wire::NetworkSpec {
                name: name.to_owned(),
                ipv6,
                ..Default::default()
            }),
        };
        control.create_network(made).await.unwrap();
    }
    let get = |name: &str| wire::GetRequest {
        r#ref: name.to_owned(),
        stale: false,
    };
    let six = control.get_network(get("six")).await.unwrap().into_inner();
    let prefix: Ipv6Prefix = six.prefix.parse().unwrap();
    let four = control.get_network(get("four")).await.unwrap().into_inner();
    assert_eq!(four.prefix, "");

    let mut on_both = web_spec();
    let on = |id: &str| wire::NetworkUse {
        network: Some(wire::network_use::Network::Named(id.to_owned())),
        aliases: vec![],
        driver_options: Default::default(),
    };
    on_both.template.as_mut().unwrap().networks = vec![on("six"), on("four")];
    control.create_service(create_request(72, on_both)).await.unwrap();
    let row = control.get_service(get("web")).await.unwrap().into_inner().row;
    let row = row.unwrap();
    let addresses = row.service.unwrap().addresses;
    assert_eq!(addresses.len(), 2);
    let address = addresses.iter().find(|one| one.network == six.id).unwrap();
    let address = prefix.address(address.address.parse().unwrap());
    let reported: Vec<_> = row.ipv6_addresses.into_iter().collect();
    assert_eq!(reported, [(six.id, address.to_string())]);
    fixture.manager.stop().await;
}

#[tokio::test]
async fn rejects_a_second_session_from_another_boot() {
    let fixture = TestManager::init().await;
    let credentials = fixture
        .join(&fixture.token(Role::Worker), Role::Worker)
        .await
        .unwrap();
    let _first = FakeAgent::session(&fixture, &credentials, "one", "boot-a")
        .await
        .unwrap();
    let error = FakeAgent::session(&fixture, &credentials, "one", "boot-b")
        .await
        .err()
        .unwrap();
    assert_eq!(error.code(), Code::AlreadyExists, "{error}");
    assert!(
        error.message().contains("has a live session from 127.0.0.1:"),
        "{error}"
    );
    // A session from the same boot of the same machine is a reconnect, and is accepted.
    let back = FakeAgent::session(&fixture, &credentials, "one", "boot-a")
        .await
        .unwrap();
    assert_eq!(back.welcome.epoch, 2);
    fixture.manager.stop().await;
}

#[tokio::test]
async fn accepts_heartbeats_only_for_the_open_session() {
    let fixture = TestManager::init().await;
    let mut agent = FakeAgent::join(&fixture, "one").await;
    let beat = |session_id: &str| wire::HeartbeatRequest {
        session_id: session_id.to_owned(),
        epoch: 1,
        applied_index: 0,
    };
    let session = agent.welcome.session_id.clone();
    assert!(
        agent
            .client
            .heartbeat(beat(&session))
            .await
            .unwrap()
            .into_inner()
            .known
    );
    let other = request_id(99);
    assert!(
        !agent
            .client
            .heartbeat(beat(&other))
            .await
            .unwrap()
            .into_inner()
            .known
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn warns_about_duplicate_hostname_and_machine_id() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let _one = FakeAgent::join(&fixture, "twin").await;
    let two = FakeAgent::join(&fixture, "twin").await;
    let warnings = two.welcome.warnings.join("\n");
    assert!(warnings.contains("both have the hostname twin"), "{warnings}");
    assert!(warnings.contains("same machine-id"), "{warnings}");
    let status = control
        .get_cluster_status(wire::GetClusterStatusRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert!(
        status
            .warnings
            .iter()
            .any(|warning| warning.contains("same machine-id")),
        "{:?}",
        status.warnings
    );
    fixture.manager.stop().await;
}
