//! Tests of the gRPC API over real TLS. This file holds the fake agent and the request builders that they
//! share.

mod access_log;
mod audit;
mod bulk_agent;
mod clock;
mod content;
mod exec;
mod failover;
mod host;
mod host_path;
mod image;
mod job;
mod logs;
mod measure;
mod messages;
mod node_isolation;
mod nodes;
mod operators;
mod pages;
mod ports;
mod privilege;
mod registry;
mod roles;
mod services;
mod sessions;
mod simulate;
mod standby;
mod volume;
mod volume_discovery;
mod why;

use std::time::Duration;

use shoal_identity::{ExpectedPeer, LiveCredentials, Role, dial};
use shoal_proto::digest::Digest;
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
use tonic::{Status, Streaming};

use crate::tests::fixture::{TestManager, clone_credentials};

pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns a request id. Requests with the same `number` count as retries of each other.
pub(super) fn request_id(number: u128) -> String {
    shoal_proto::id::RequestId::new(shoal_proto::time::Timestamp::from_ms(1), number).to_string()
}

/// Joins as an admin, and returns its client.
pub(super) async fn operator(fixture: &TestManager) -> ControlClient<Channel> {
    let credentials = fixture.join_admin().await.unwrap();
    ControlClient::new(channel(fixture, &credentials).await)
}

/// Opens a TLS connection to the manager with the given client credentials.
pub(super) async fn channel(fixture: &TestManager, credentials: &shoal_identity::Credentials) -> Channel {
    let live = LiveCredentials::new(clone_credentials(credentials));
    let expected_peer = ExpectedPeer::manager(fixture.cluster().id);
    dial(&fixture.address.to_string(), expected_peer, &live)
        .await
        .unwrap()
}

/// Whether a manager that has not joined a cluster runs on the agent's host, ready for promotion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StandbyManager {
    Absent,
    Waiting,
}

/// A fake agent with an open session. It runs no containers and sends no heartbeats on its own: the test
/// reads its assignments and sends its reports. Its node has 4 CPUs and 8 GiB of memory.
pub(super) struct FakeAgent {
    /// The client for heartbeats and other calls outside the session.
    pub(super) client: DispatcherClient<Channel>,
    /// The session's messages to the manager.
    pub(super) up: mpsc::Sender<wire::SessionUp>,
    /// The session's messages from the manager.
    pub(super) down: Streaming<wire::SessionDown>,
    /// The manager's first message, with the session's id and its epoch, which counts the node's sessions.
    pub(super) welcome: wire::Welcome,
    /// The node's id.
    pub(super) node: String,
}

impl FakeAgent {
    /// Joins a new worker node and opens its session.
    pub(super) async fn join(fixture: &TestManager, hostname: &str) -> Self {
        let credentials = fixture
            .join(&fixture.token(Role::Worker), Role::Worker)
            .await
            .unwrap();
        Self::session(fixture, &credentials, hostname, "boot")
            .await
            .unwrap()
    }

    /// Opens a session for a node that has already joined.
    pub(super) async fn session(
        fixture: &TestManager,
        credentials: &shoal_identity::Credentials,
        hostname: &str,
        boot_id: &str,
    ) -> Result<Self, Status> {
        Self::with_hello(
            fixture,
            credentials,
            hello(hostname, boot_id, StandbyManager::Absent),
        )
        .await
    }

    /// Like [`Self::session`], with any first message.
    pub(super) async fn with_hello(
        fixture: &TestManager,
        credentials: &shoal_identity::Credentials,
        hello: wire::Hello,
    ) -> Result<Self, Status> {
        let mut client = DispatcherClient::new(channel(fixture, credentials).await);
        let (up, outbound) = mpsc::channel(16);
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

    /// Sends a status report for a task on the session.
    pub(super) async fn report(&self, task: &str, state: wire::TaskState) {
        let reports = wire::TaskReports {
            reports: vec![task_report(task, state)],
        };
        self.up
            .send(wire::SessionUp {
                message: Some(Up::Reports(reports)),
            })
            .await
            .unwrap();
    }
}

/// Returns the first message of a fake agent's session, without task reports.
pub(super) fn hello(hostname: &str, boot_id: &str, manager: StandbyManager) -> wire::Hello {
    let description = NodeDescription {
        hostname: hostname.to_owned(),
        os: "linux".to_owned(),
        arch: "x86_64".to_owned(),
        machine: Digest::of(hostname.as_bytes()),
        level: shoal_proto::level::CURRENT,
        has_standby_manager: manager == StandbyManager::Waiting,
        resources: Resources {
            nano_cpus: 4_000_000_000,
            memory_bytes: 8 << 30,
            pids: 0,
        },
        ..NodeDescription::default()
    };
    wire::Hello {
        description: Some((&description).into()),
        boot_id: boot_id.to_owned(),
        ..wire::Hello::default()
    }
}

pub(super) fn task_report(task: &str, state: wire::TaskState) -> wire::TaskReport {
    let status = wire::TaskStatus {
        state: state.into(),
        container: Some("c1".to_owned()),
        ..wire::TaskStatus::default()
    };
    wire::TaskReport {
        task_id: task.to_owned(),
        status: Some(status),
    }
}

/// Returns the spec of the service `web`: one nginx replica with default settings.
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

/// Returns a request that creates a service, with `number` as its request id.
pub(super) fn create_request(number: u128, spec: wire::ServiceSpec) -> wire::CreateServiceRequest {
    wire::CreateServiceRequest {
        request_id: request_id(number),
        spec: Some(spec),
        credential: None,
        dry_run: false,
        stack: String::new(),
        docker_write: None,
        volume_pin: None,
    }
}

pub(super) async fn create_web(control: &mut ControlClient<Channel>) {
    let request = create_request(1, web_spec());
    control.create_service(request).await.unwrap();
}
