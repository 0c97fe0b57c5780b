//! A running manager, for the duration of one cluster membership.
//!
//! Wires the components together. Given an identity, it opens the Raft log and then starts the API on the TLS
//! port and the local socket, the leader loop, controllers, autolock and certificate renewal. Shutdown stops
//! these before it stops Raft.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use shoal_daemon::health;
use shoal_daemon::identity_store::{IdentityStore, IdentityStoreError};
use shoal_daemon::local::LocalService;
use shoal_daemon::socket::LocalSocket;
use shoal_identity::{
    AcceptLimits, AuthorizationLayer, Credentials, Identity, LiveCredentials, MembershipState, accept,
};
use shoal_proto::object::Actor;
use shoal_proto::unlock_key::UnlockKey;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;
use tower::layer::util::{Identity as NoLayer, Stack};

use crate::api::ca::{CaConfig, CaService};
use crate::api::docker::DockerApiLayer;
use crate::api::{Api, ApiConfig, Forwarder, notices};
use crate::ca::{StateMembership, local_membership_state};
use crate::commit::Store;
use crate::commit::audit::Auditor;
use crate::controllers::{self, ControllerContext};
use crate::daemon::autolock;
use crate::daemon::gauges;
use crate::daemon::identity::{NewCluster, NextKey, run_renewal};
use crate::daemon::recovery;
use crate::daemon::reject_log::reject_logger;
use crate::dispatcher::Dispatcher;
use crate::leader;
use crate::leader::watchdog::StepRunner;
use crate::names::with_names;
use crate::peers::Peers;
use crate::raft::{self, OpenError, RaftConfig, RaftRuntime, RequestError};
use crate::state_machine::{StateMachine, new_cause};
use crate::supervisor::essential;

/// How long shutdown waits for each server or background task before it aborts it.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent HTTP/2 streams per connection.
const STREAMS_MAX: u32 = 1_024;
/// Maximum size of a request's headers. It fits the longest URL, and the registry credentials, of a Docker API request.
const HEADERS_MAX_BYTES: u32 = 96 * 1_024;
/// HTTP/2 keep-alive interval, and also the timeout for the ping's response.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// The host-specific configuration of a manager.
#[derive(Debug, Clone)]
pub(crate) struct ManagerConfig {
    /// The listen address of the TLS server.
    pub(crate) listen: SocketAddr,
    /// Limits on incoming connections.
    pub(crate) limits: AcceptLimits,
    /// Maximum number of certificate requests per second.
    pub(crate) join_rate: u32,
    /// Maximum number of nodes in the cluster.
    pub(crate) max_nodes: usize,
    /// The directory of the Raft log and snapshots.
    pub(crate) state_dir: PathBuf,
    /// The store of this manager's key and certificate.
    pub(crate) identity_store: IdentityStore,
    /// The daemon's control socket.
    pub(crate) socket: LocalSocket,
    /// The unlock key, required if autolock is enabled.
    pub(crate) unlock: Option<UnlockKey>,
}

/// An error in starting a manager or initializing a cluster.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The Raft log cannot be opened.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// The listen address cannot be bound.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        address: SocketAddr,
        /// The error from `bind`.
        source: std::io::Error,
    },
    /// Raft could not be initialized.
    #[error("failed to initialize the cluster: {0}")]
    Init(#[from] RequestError),
    /// The first entry was not committed, or the state machine rejected it.
    #[error("failed to initialize the cluster: {0}")]
    FirstEntry(String),
    /// Recovery from quorum loss failed.
    #[error("recovery failed and will be retried at the next start: {0}")]
    Recovery(#[source] std::io::Error),
    /// The identity cannot be created.
    #[error(transparent)]
    Identity(#[from] crate::daemon::identity::IdentityError),
    /// The identity cannot be written to disk.
    #[error(transparent)]
    IdentityStore(#[from] IdentityStoreError),
}

/// A running manager: its Raft instance, gRPC servers and background tasks.
pub(crate) struct Manager {
    /// The cluster and node that its certificate names.
    pub(crate) identity: Identity,
    /// The current credentials, which are replaced on renewal.
    pub(crate) live_credentials: LiveCredentials,
    pub(crate) store: Store,
    pub(crate) api: Api,
    /// The CA service, which signs only while this manager is the leader.
    pub(crate) ca: CaService,
    auditor: Auditor,
    dispatcher: Arc<Dispatcher>,
    config: ManagerConfig,
    tasks: BackgroundTasks,
    _raft_runtime: RaftRuntime,
}

#[derive(Default)]
struct BackgroundTasks {
    stop: CancellationToken,
    running: Vec<JoinHandle<()>>,
}

impl Manager {
    /// Opens the Raft log, completes a pending recovery, and starts the servers and background tasks.
    ///
    /// Fails if the port is in use, the log cannot be opened, or the recovery fails.
    pub(crate) async fn start(
        config: ManagerConfig,
        credentials: Credentials,
        local: LocalService,
    ) -> Result<Self, StartError> {
        let address = config.listen;
        let listener = TcpListener::bind(address)
            .await
            .map_err(|source| StartError::Listen { address, source })?;
        let identity = credentials.identity();
        let live_credentials = LiveCredentials::new(credentials);
        let machine = Arc::new(StateMachine::new());
        let peers = Peers::new(live_credentials.clone(), machine.clone());
        let mut raft_config = RaftConfig::new(&config.state_dir);
        raft_config.unlock.clone_from(&config.unlock);
        raft_config.sole_member =
            recovery::pending_request(&config.state_dir).map_err(StartError::Recovery)?;
        let is_recovering = raft_config.sole_member.is_some();
        let (raft_runtime, raft) =
            RaftRuntime::start(raft_config, machine.clone(), Arc::new(peers.clone())).await?;
        let node = identity.node().expect("a manager's certificate names its node");
        let store = Store::start(identity.cluster, node, raft, machine);
        let tasks = BackgroundTasks::default();
        let auditor = Auditor::new(store.clone(), Arc::new(peers.clone()));
        let dispatcher = Dispatcher::start(store.clone(), tasks.stop.clone());
        let api = Api::new(ApiConfig {
            store: store.clone(),
            dispatcher: dispatcher.clone(),
            auditor: auditor.clone(),
            forwarder: Forwarder::new(store.raft.clone(), store.machine.clone(), Arc::new(peers.clone())),
            max_nodes: config.max_nodes,
            stop: tasks.stop.clone(),
        });
        let ca = CaService::new(CaConfig {
            identity,
            store: store.clone(),
            peers,
            auditor: auditor.clone(),
            join_rate: config.join_rate,
            max_nodes: config.max_nodes,
        });
        let mut manager = Self {
            identity,
            live_credentials,
            store,
            api,
            ca,
            auditor,
            dispatcher,
            config,
            tasks,
            _raft_runtime: raft_runtime,
        };
        if is_recovering {
            manager.recover().await.map_err(StartError::Recovery)?;
        }
        manager.start_background_tasks();
        manager.start_servers(listener, local);
        Ok(manager)
    }

    /// Completes a recovery from quorum loss. Waits until the whole log is applied, then records in the state
    /// that this is the only manager.
    async fn recover(&self) -> std::io::Result<()> {
        let mut leadership = self.store.raft.leadership();
        let result = leadership
            .wait_for(raft::Leadership::is_ready_leader)
            .await
            .map(drop);
        result.map_err(std::io::Error::other)?;
        let key = self.live_credentials.load().certificate().key();
        let transaction = recovery::recovery_changes(
            &self.store.state(),
            self.store.node,
            key,
            crate::clock::system_now(),
        );
        let cause = new_cause(Actor::Leader, "recover");
        self.ca
            .propose(&cause, transaction)
            .await
            .map_err(std::io::Error::other)?;
        tracing::warn!("recovered: this is the only manager now");
        recovery::clear_request(&self.config.state_dir)
    }

    /// Starts the gRPC servers on the TLS port and the local socket.
    fn start_servers(&mut self, listener: TcpListener, local: LocalService) {
        let stop = self.tasks.stop.clone();
        let machine = self.store.machine.clone();
        let authorization = AuthorizationLayer::new(Arc::new(StateMembership(move || machine.state())))
            .with_observer(Arc::new(self.auditor.clone()));
        let api = self.api.clone();
        let forward = api.forward_layer();
        let metrics_api = api.clone();
        self.spawn(health::collect_until(
            move || metrics_api.clone().metrics().boxed(),
            stop.clone().cancelled_owned(),
        ));
        let routes = Routes::new(self.ca.clone().into_server()).add_service(api.control());

        // The TLS port.
        let limits = self.config.limits;
        let closed = stop.clone().cancelled_owned();
        let incoming = accept(listener, &self.live_credentials, limits, reject_logger(), closed);
        // Only the TLS port serves agent sessions and Raft.
        let remote_routes = routes
            .clone()
            .add_service(self.dispatcher.clone().into_server())
            .add_service(self.auditor.server())
            .add_service(self.store.raft.service().into_server());
        let remote = server_builder(&authorization, limits, forward.clone()).add_routes(remote_routes);
        self.spawn(async move { log_server_exit("tls", remote.serve_with_incoming(incoming).await) });

        // The local socket.
        let incoming = self
            .config
            .socket
            .incoming()
            .take_until(stop.clone().cancelled_owned());
        let local_server = server_builder(&authorization, limits, forward)
            .add_routes(routes.add_service(local.into_server()));
        self.spawn(async move { log_server_exit("local", local_server.serve_with_incoming(incoming).await) });
    }

    fn start_background_tasks(&mut self) {
        let (store, stop) = (self.store.clone(), self.tasks.stop.clone());
        self.spawn(leader::run(
            store.leader.clone(),
            store.raft.clone(),
            StepRunner::for_core(),
            stop.clone(),
        ));
        let dispatcher = self.dispatcher.clone();
        let controllers = controllers::run(ControllerContext { store, dispatcher });
        self.spawn(stop.clone().run_until_cancelled_owned(controllers).map(drop));
        let (store, supervisor) = (self.store.clone(), self.store.leader.supervisor().clone());
        let input = (self.auditor.clone(), stop.clone());
        self.spawn(supervisor.keep_running("the audit writer", input, |(auditor, stop)| auditor.run(stop)));
        self.spawn(supervisor.keep_running("the event recorder", self.api.clone(), notices::observe));

        let (live, max_nodes) = (self.live_credentials.clone(), self.config.max_nodes);
        let input = (store.clone(), live.clone(), stop.clone());
        self.spawn(
            supervisor.keep_running("the metrics sampler", input, move |(store, live, stop)| {
                gauges::run(store.raft, store.machine, live, max_nodes, stop)
            }),
        );
        let (files, keys) = (self.config.identity_store.clone(), (live, NextKey::default()));
        let input = (files.clone(), keys.clone(), store, stop.clone());
        self.spawn(
            supervisor.keep_running("autolock", input, |(files, keys, store, stop)| {
                autolock::run(files, keys, store.raft, store.machine, stop)
            }),
        );
        let input = (files, keys, self.ca.clone(), stop);
        self.spawn(supervisor.keep_running(
            "certificate renewal",
            input,
            |(files, (live, next_key), ca, stop)| run_renewal(files, live, next_key, ca, stop),
        ));
    }

    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.running.push(tokio::spawn(essential(task)));
    }

    /// Initializes a new cluster with this manager as its only Raft member. The cluster exists once the first
    /// entry is committed.
    ///
    /// Fails if the first entry cannot be committed.
    pub(crate) async fn init_cluster(
        &self,
        new_cluster: &NewCluster,
        advertise: &str,
    ) -> Result<(), StartError> {
        let node = self.identity.subject.id();
        self.store.raft.initialize(&node, advertise).await?;

        let cause = new_cause(Actor::Leader, "init");
        let transaction = new_cluster.first_transaction(self.store.raft.id(), advertise);
        let committed = self.ca.propose(&cause, transaction).await;
        committed.map_err(|status| StartError::FirstEntry(status.message().to_owned()))
    }

    /// Returns this manager's membership state according to its local state.
    pub(crate) fn membership_state(&self) -> MembershipState {
        // Load the state before the credentials. A key goes out of use before the state drops it, so this
        // order cannot pair an old key with a newer state.
        let state = self.store.state();
        let credentials = self.live_credentials.load();
        let certificate = credentials.certificate();
        local_membership_state(
            &state,
            &self.identity,
            &certificate.key(),
            certificate.signed_at(),
        )
    }

    /// Returns the reasons why this manager cannot take part in consensus. `/healthz` fails if there are any.
    pub(crate) fn problems(&self) -> Vec<String> {
        let no_quorum = self
            .store
            .raft
            .is_quorum_lost()
            .then(|| self.store.raft.no_quorum_error().to_string());
        let disk_full = self
            .store
            .raft
            .disk()
            .borrow()
            .as_ref()
            .map(|full| format!("the disk of {} is full", full.path.display()));
        no_quorum.into_iter().chain(disk_full).collect()
    }

    /// Returns this manager's advertised `host:port`, as recorded in the state.
    pub(crate) fn recorded_address(&self) -> Option<String> {
        let state = self.store.state();
        let node = state.node(self.identity.node()?)?;
        node.plan.manager.as_ref().map(|manager| manager.addr.clone())
    }

    /// Shuts down gracefully: transfers leadership, stops the servers and background tasks, and then stops
    /// Raft.
    pub(crate) async fn stop(self) {
        if self.store.raft.leadership().borrow().is_leader()
            && let Some(next) = self.store.raft.step_down().await
        {
            let next = with_names(&self.store.state(), &next.to_string());
            tracing::info!(next, "transferred leadership");
        }
        self.tasks.stop.cancel();
        for task in self.tasks.running {
            let abort = task.abort_handle();
            if tokio::time::timeout(DRAIN_TIMEOUT, task).await.is_err() {
                abort.abort();
            }
        }
        self.store.raft.shutdown().await;
    }
}

type LayeredServer = Server<Stack<Forwarder, Stack<AuthorizationLayer, Stack<DockerApiLayer, NoLayer>>>>;

/// Returns a server builder with the middleware stack: the Docker API, authorization, and forwarding to the leader.
fn server_builder(
    authorization: &AuthorizationLayer,
    limits: AcceptLimits,
    forward: Forwarder,
) -> LayeredServer {
    Server::builder()
        .max_connection_age(limits.max_age)
        .max_concurrent_streams(STREAMS_MAX)
        .http2_max_header_list_size(HEADERS_MAX_BYTES)
        .http2_keepalive_interval(Some(KEEP_ALIVE))
        .http2_keepalive_timeout(Some(KEEP_ALIVE))
        .layer(DockerApiLayer)
        .layer(authorization.clone())
        .layer(forward)
}

fn log_server_exit(server: &str, result: Result<(), tonic::transport::Error>) {
    if let Err(error) = result {
        tracing::error!(server, %error, "server stopped with an error");
    }
}

#[cfg(test)]
mod tests;
