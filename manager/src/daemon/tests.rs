//! Tests of the daemon's lifecycle through its control socket: init, join, leave, restart and restore.
//!
//! `TestDaemon` is the daemon under test. `TestManager` is a running manager of another cluster, which the
//! daemon can join. `already` in a response means that the host was a member before the command.

use std::assert_matches;
use std::path::PathBuf;
use std::time::Duration;

use shoal_daemon::args::HostArgs;
use shoal_daemon::data_dir::DataDirError;
use shoal_daemon::program::{Exit, FatalError as _};
use shoal_identity::{Role, dial_local};
use shoal_proto::wire;
use shoal_proto::wire::control_client::ControlClient;
use shoal_proto::wire::local_client::LocalClient;
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{DaemonError, address_ranges, run};
use crate::daemon::config::{ClusterSpecArgs, RunArgs, SocketArgs};
use crate::tests::fixture::{TestManager, free_address};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Values of the `--reset` flag of `join`.
const RESET: bool = true;
const NO_RESET: bool = false;
/// Values of the `--force` flag of `leave`.
const FORCE: bool = true;
const NO_FORCE: bool = false;

/// A complete daemon that runs inside the test process.
struct TestDaemon {
    args: RunArgs,
    stop: CancellationToken,
    ended: JoinHandle<Result<Exit, DaemonError>>,
}

/// Returns the arguments of a daemon with its own directories, loopback ports and machine id.
fn args(temp_dir: &TempDir) -> RunArgs {
    let machine_id_file = temp_dir.path().join("machine-id");
    std::fs::write(&machine_id_file, temp_dir.path().display().to_string()).unwrap();
    RunArgs {
        connections_per_address: 512.try_into().unwrap(),
        join_rate: 10,
        max_nodes: 2_000,
        listen: free_address(),
        advertise: None,
        host: HostArgs {
            data_dir: temp_dir.path().join("data"),
            machine_id_file,
            hostname: Some("host".to_owned()),
        },
        socket: SocketArgs {
            socket: temp_dir.path().join("run/manager.sock"),
        },
        health: free_address(),
        metrics_listen: None,
    }
}

impl TestDaemon {
    fn start(args: &RunArgs) -> Self {
        let stop = CancellationToken::new();
        let ended = tokio::spawn(run(args.clone(), stop.clone()));
        Self {
            args: args.clone(),
            stop,
            ended,
        }
    }

    async fn client(&self) -> LocalClient<Channel> {
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        loop {
            match dial_local(&self.args.socket.socket).await {
                Ok(channel) => return LocalClient::new(channel),
                Err(error) => assert!(
                    tokio::time::Instant::now() < deadline,
                    "cannot connect to the daemon: {error}"
                ),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn init(&self) -> Result<wire::InitResponse, Status> {
        self.init_with(wire::InitRequest::default()).await
    }

    /// Like the `init` command, replaces default address ranges that this machine uses.
    async fn init_with(&self, mut request: wire::InitRequest) -> Result<wire::InitResponse, Status> {
        let on_host = address_ranges::on_host().await.unwrap();
        let (spec, _) = ClusterSpecArgs::default().into_spec(&on_host);
        request.spec.get_or_insert((&spec).into());
        Ok(self.client().await.init(request).await?.into_inner())
    }

    async fn join(
        &self,
        fixture: &TestManager,
        role: Role,
        reset: bool,
    ) -> Result<wire::JoinResponse, Status> {
        let request = wire::JoinRequest {
            address: fixture.address.to_string(),
            token: fixture.token(role).reveal().to_string(),
            reset,
            ..Default::default()
        };
        Ok(self.client().await.join(request).await?.into_inner())
    }

    async fn leave(&self, force: bool) -> Result<(), Status> {
        self.client().await.leave(wire::LeaveRequest { force }).await?;
        Ok(())
    }

    /// Waits until the daemon reports the given state.
    async fn wait_for_state(&self, state: &str) -> wire::LocalStatusResponse {
        self.wait_for_state_with(state, |_| true).await
    }

    async fn wait_for_state_with(
        &self,
        state: &str,
        predicate: impl Fn(&wire::LocalStatusResponse) -> bool,
    ) -> wire::LocalStatusResponse {
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        loop {
            let status = self.client().await.status(wire::LocalStatusRequest {}).await;
            match status.map(tonic::Response::into_inner) {
                Ok(status) if status.state == state && predicate(&status) => return status,
                other => assert!(
                    tokio::time::Instant::now() < deadline,
                    "timed out waiting for state {state}: {other:?}"
                ),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn stop(self) -> Exit {
        self.stop.cancel();
        tokio::time::timeout(TIMEOUT, self.ended)
            .await
            .unwrap()
            .unwrap()
            .unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_is_idempotent_and_survives_a_restart() {
    let temp_dir = tempfile::tempdir().unwrap();
    let args = args(&temp_dir);
    let daemon = TestDaemon::start(&args);
    assert!(
        daemon
            .wait_for_state("waiting")
            .await
            .message
            .contains("shoal-manager init")
    );
    let first = daemon.init().await.unwrap();
    let repeated = daemon.init().await.unwrap();
    assert!(!first.already && repeated.already);
    assert_eq!(
        (&first.cluster_id, &first.node_id),
        (&repeated.cluster_id, &repeated.node_id)
    );
    assert_eq!(daemon.stop().await, Exit::Stopped);
    let daemon = TestDaemon::start(&args);
    let restarted = daemon.wait_for_state("running").await;
    assert_eq!(restarted.cluster_id, first.cluster_id);
    assert_eq!(daemon.stop().await, Exit::Stopped);
    assert!(!args.socket.socket.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_warns_about_the_node_limit() {
    for (max_nodes, expected) in [(1, true), (2, false)] {
        let temp_dir = tempfile::tempdir().unwrap();
        let args = RunArgs {
            max_nodes,
            ..args(&temp_dir)
        };
        let daemon = TestDaemon::start(&args);
        daemon.init().await.unwrap();
        daemon.wait_for_state("running").await;
        let mut control = ControlClient::new(dial_local(&args.socket.socket).await.unwrap());
        let status = control.get_cluster_status(wire::GetClusterStatusRequest::default());
        let warnings = status.await.unwrap().into_inner().warnings.join("\n");
        assert_eq!(
            warnings.contains("has reached its node limit, so no node can join (1 of 1)"),
            expected,
            "{warnings}"
        );
        daemon.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_on_a_former_member_requires_reset() {
    let temp_dir = tempfile::tempdir().unwrap();
    let daemon = TestDaemon::start(&args(&temp_dir));
    let first = daemon.init().await.unwrap();
    let error = daemon.leave(NO_FORCE).await.unwrap_err();
    assert!(
        error.message().contains("only manager") && error.message().contains("--force"),
        "{error}"
    );
    daemon.leave(FORCE).await.unwrap();
    daemon.wait_for_state("waiting").await;
    let error = daemon.init().await.unwrap_err();
    assert!(
        error.message().contains(&first.cluster_id) && error.message().contains("--reset"),
        "{error}"
    );
    let reset = wire::InitRequest {
        reset: true,
        ..Default::default()
    };
    assert_ne!(
        daemon.init_with(reset).await.unwrap().cluster_id,
        first.cluster_id
    );
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_fails_if_a_peer_responds() {
    let temp_dir = tempfile::tempdir().unwrap();
    let daemon = TestDaemon::start(&args(&temp_dir));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = listener.local_addr().unwrap().to_string();
    let request = wire::InitRequest {
        peers: vec![peer.clone()],
        ..Default::default()
    };
    let error = daemon.init_with(request).await.unwrap_err();
    assert!(
        error.message().contains(&peer) && error.message().contains("join"),
        "{error}"
    );
    daemon.wait_for_state("waiting").await;
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_validates_custom_address_pools() {
    let temp_dir = tempfile::tempdir().unwrap();
    let daemon = TestDaemon::start(&args(&temp_dir));
    let request_with_pool = |pool: &str| {
        let spec = ClusterSpecArgs {
            address_pool: vec![pool.parse().unwrap()],
            overlay_subnet: Some("172.24.0.0/16".parse().unwrap()),
            ..ClusterSpecArgs::default()
        };
        wire::InitRequest {
            spec: Some((&spec.into_spec(&[]).0).into()),
            ..Default::default()
        }
    };
    // The first pool lies within the overlay subnet. The second has one /16 outside it.
    let error = daemon
        .init_with(request_with_pool("172.24.128.0/17"))
        .await
        .unwrap_err();
    assert!(error.message().contains("another --address-pool"), "{error}");
    daemon.wait_for_state("waiting").await;
    daemon
        .init_with(request_with_pool("172.24.0.0/15"))
        .await
        .unwrap();
    let channel = dial_local(&daemon.args.socket.socket).await.unwrap();
    let mut control = ControlClient::new(channel);
    let networks = control
        .list_networks(wire::ListRequest::default())
        .await
        .unwrap()
        .into_inner();
    // The only network is the built-in ingress network, which takes a /16 from the pool.
    let subnets: Vec<_> = networks
        .networks
        .iter()
        .map(|network| network.subnet.as_str())
        .collect();
    assert_eq!(
        subnets,
        ["172.25.0.0/16"],
        "the allocator skips the overlay subnet"
    );
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joins_idempotently_and_leaves() {
    let fixture = TestManager::init().await;
    let temp_dir = tempfile::tempdir().unwrap();
    let daemon = TestDaemon::start(&args(&temp_dir));
    let joined = daemon.join(&fixture, Role::Manager, NO_RESET).await.unwrap();
    assert_eq!(joined.cluster_id, fixture.cluster().id.to_string());
    assert_eq!(fixture.manager.store.raft.members().voters.len(), 2);
    assert!(
        daemon
            .join(&fixture, Role::Manager, NO_RESET)
            .await
            .unwrap()
            .already
    );
    daemon
        .wait_for_state_with("running", |status| status.managers.len() == 2)
        .await;
    daemon.leave(NO_FORCE).await.unwrap();
    daemon.wait_for_state("waiting").await;
    assert_eq!(fixture.manager.store.raft.members().voters.len(), 1);
    assert!(!temp_dir.path().join("data/identity/manager.key").exists());
    daemon.stop().await;
    fixture.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_another_cluster_requires_reset() {
    let fixture = TestManager::init().await;
    let temp_dir = tempfile::tempdir().unwrap();
    let daemon = TestDaemon::start(&args(&temp_dir));
    let initialized = daemon.init().await.unwrap();
    let error = daemon.join(&fixture, Role::Manager, NO_RESET).await.unwrap_err();
    let other_cluster = fixture.cluster().id.to_string();
    assert!(
        error.message().contains(&initialized.cluster_id) && error.message().contains(&other_cluster),
        "{error}"
    );
    let joined = daemon.join(&fixture, Role::Manager, RESET).await.unwrap();
    assert_eq!(joined.cluster_id, other_cluster);
    assert_eq!(daemon.wait_for_state("running").await.cluster_id, other_cluster);
    daemon.stop().await;
    fixture.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_join_leaves_the_daemon_waiting() {
    let fixture = TestManager::init().await;
    let temp_dir = tempfile::tempdir().unwrap();
    let daemon = TestDaemon::start(&args(&temp_dir));
    let worker = daemon.join(&fixture, Role::Worker, NO_RESET).await.unwrap_err();
    assert!(worker.message().contains("worker token"), "{worker}");
    let dead_address = wire::JoinRequest {
        address: free_address().to_string(),
        token: fixture.token(Role::Manager).reveal().to_string(),
        ..Default::default()
    };
    let unreachable = daemon.client().await.join(dead_address).await.unwrap_err();
    assert!(
        unreachable.message().contains("cannot connect to"),
        "{unreachable}"
    );
    let truncated = wire::JoinRequest {
        address: "x".to_owned(),
        token: "SHOAL-1-x".to_owned(),
        ..Default::default()
    };
    let truncated = daemon.client().await.join(truncated).await.unwrap_err();
    assert_eq!(truncated.code(), Code::InvalidArgument);
    daemon.wait_for_state("waiting").await;
    daemon.stop().await;
    fixture.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_manager_exits() {
    let fixture = TestManager::init().await;
    let temp_dir = tempfile::tempdir().unwrap();
    let daemon = TestDaemon::start(&args(&temp_dir));
    let joined = daemon.join(&fixture, Role::Manager, NO_RESET).await.unwrap();
    let node = joined.node_id.parse().unwrap();
    let raft_id = fixture
        .manager
        .store
        .raft
        .members()
        .voters
        .iter()
        .find(|m| m.node == joined.node_id)
        .unwrap()
        .raft_id;
    fixture.manager.store.raft.remove_manager(raft_id).await.unwrap();
    fixture.remove(node).await;
    let ended = tokio::time::timeout(TIMEOUT, daemon.ended)
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    assert_eq!(ended, Exit::Removed);
    fixture.manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn identity_copied_to_another_machine_is_fatal() {
    let temp_dir = tempfile::tempdir().unwrap();
    let args = args(&temp_dir);
    let daemon = TestDaemon::start(&args);
    daemon.init().await.unwrap();
    daemon.stop().await;
    std::fs::write(&args.host.machine_id_file, "another machine").unwrap();
    let error = TestDaemon::start(&args).ended.await.unwrap().unwrap_err();
    assert!(
        error.needs_operator() && error.to_string().contains("another machine"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_key_file_is_named_with_and_without_autolock() {
    let temp_dir = tempfile::tempdir().unwrap();
    let args = args(&temp_dir);
    let daemon = TestDaemon::start(&args);
    daemon.init().await.unwrap();
    daemon.stop().await;
    let key_file = args.state_dir().join("key");
    // Under autolock, the identity has no private key of its own.
    for lost in [&key_file, &args.host.data_dir.join("identity/manager.key")] {
        std::fs::remove_file(lost).unwrap();
        let error = TestDaemon::start(&args).ended.await.unwrap().unwrap_err();
        let expected = format!("the key file {} is missing", key_file.display());
        assert!(
            error.needs_operator() && error.to_string().contains(&expected),
            "{error}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_daemon_on_the_same_data_dir_fails() {
    let temp_dir = tempfile::tempdir().unwrap();
    let args = args(&temp_dir);
    let daemon = TestDaemon::start(&args);
    daemon.wait_for_state("waiting").await;
    let second = RunArgs {
        socket: SocketArgs {
            socket: PathBuf::from(temp_dir.path()).join("other.sock"),
        },
        health: free_address(),
        ..args
    };
    let error = run(second, CancellationToken::new()).await.unwrap_err();
    assert_matches!(error, DaemonError::DataDir(DataDirError::InUse { .. }), "{error}");
    daemon.wait_for_state("waiting").await;
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn demoted_manager_can_rejoin_immediately() {
    let fixture = TestManager::init().await;
    let temp_dir = tempfile::tempdir().unwrap();
    let daemon = TestDaemon::start(&args(&temp_dir));
    let joined = daemon.join(&fixture, Role::Manager, NO_RESET).await.unwrap();
    let node = joined.node_id.parse().unwrap();
    fixture.demote(node).await;
    let repeated = daemon.join(&fixture, Role::Manager, NO_RESET).await.unwrap();
    assert!(!repeated.already);
    assert_eq!(fixture.manager.store.raft.members().voters.len(), 2);
    daemon.stop().await;
    fixture.manager.stop().await;
}

#[tokio::test]
async fn rejects_a_request_with_an_unknown_field() {
    /// A `ListRequest` from a newer release, with a field that this release does not know.
    #[derive(Clone, PartialEq, prost::Message)]
    struct NewerRequest {
        #[prost(bool, tag = "99")]
        option: bool,
    }
    let temp_dir = tempfile::tempdir().unwrap();
    let daemon = TestDaemon::start(&args(&temp_dir));
    daemon.init().await.unwrap();
    let mut client = tonic::client::Grpc::new(dial_local(&daemon.args.socket.socket).await.unwrap());
    client.ready().await.unwrap();
    let request = NewerRequest { option: true };
    let path = "/shoal.v1.Control/ListServices".parse().unwrap();
    let codec = tonic_prost::ProstCodec::<_, wire::ListServicesResponse>::default();
    let error = client
        .unary(tonic::Request::new(request), path, codec)
        .await
        .unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
    assert!(
        error.message().contains("ListRequest has the field 99"),
        "{error}"
    );
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_restores_paused_on_another_host_and_survives_a_restart() {
    let lost = TestManager::init().await;
    let temp_dir = tempfile::tempdir().unwrap();
    let state = lost.manager.store.state();
    let restore = |dry_run| wire::RestoreRequest {
        snapshot: state.to_snapshot().unwrap(),
        dry_run,
        ..Default::default()
    };
    let daemon = TestDaemon::start(&args(&temp_dir));
    // A dry run writes no files. The real restore starts the manager, and a second one is rejected.
    daemon.client().await.restore(restore(true)).await.unwrap();
    assert_eq!(std::fs::read_dir(daemon.args.state_dir()).unwrap().count(), 0);
    daemon.client().await.restore(restore(false)).await.unwrap();
    daemon.wait_for_state("running").await;
    let error = daemon.client().await.restore(restore(false)).await.unwrap_err();
    assert!(
        error.message().contains("this host is a manager of cluster"),
        "{error}"
    );

    // After a restart, this host is the only manager. The lost manager remains as the second node.
    let arguments = daemon.args.clone();
    daemon.stop().await;
    let daemon = TestDaemon::start(&arguments);
    daemon.wait_for_state("running").await;
    let mut control = ControlClient::new(dial_local(&arguments.socket.socket).await.unwrap());
    let status = control
        .get_cluster_status(wire::GetClusterStatusRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(status.cluster_id, state.cluster().unwrap().id.to_string());
    assert_eq!((status.managers.len(), status.nodes_total), (1, 2));
    assert_eq!(status.managers[0].addr, arguments.listen.to_string());
    assert!(status.paused.is_some());
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_an_invalid_advertise_address_instead_of_a_raft_failure() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut args = args(&temp_dir);
    let daemon = TestDaemon::start(&args);
    daemon.init().await.unwrap();
    daemon.stop().await;
    // A manager with an identity but no log needs an address to join the Raft group again.
    std::fs::remove_dir_all(args.state_dir()).unwrap();
    args.advertise = Some("no-such-interface".to_owned());
    let ended = tokio::time::timeout(TIMEOUT, run(args, CancellationToken::new())).await;
    let error = ended.unwrap().unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("invalid --advertise no-such-interface"),
        "{error}"
    );
}
