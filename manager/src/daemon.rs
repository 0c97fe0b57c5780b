//! The daemon's lifecycle: startup, the local control socket, and joining and leaving a cluster.
//!
//! Without a stored identity, the daemon waits for `init`, `join` or `restore`. With autolock enabled, it
//! waits for `unlock`. It then runs as a cluster member until one of these events occurs:
//!
//! | event | identity and Raft state | next step |
//! | --- | --- | --- |
//! | stop signal | kept | exit |
//! | removal from the cluster | deleted | exit |
//! | `leave` | deleted | wait for a command |
//! | rejoin, such as `join --reset` | deleted | join that cluster |
//! | `recover --force` | kept | resume as the only manager |
//! | failed `init` or `join` | deleted | wait for a command |

pub mod address_ranges;
pub mod addresses;
pub mod autolock;
pub mod config;
pub mod gauges;
pub mod identity;
mod lifecycle;
pub(crate) mod manager;
pub(crate) mod membership;
pub(crate) mod recovery;
pub(crate) mod reject_log;
mod restore;

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt as _;
use shoal_daemon::command::{
    DaemonCommand, DaemonPhase, DaemonState, ExistingMembership, InitCommand, JoinCommand, LeaveMode,
    MembershipChange, MembershipOutcome, Responder, RestoreCommand, RestoreOutcome, reject, respond,
};
use shoal_daemon::data_dir::{DataDirError, lock, make_dir, sync_dir, wipe_dir};
use shoal_daemon::health::{self, HealthError};
use shoal_daemon::identity_store::{IdentityStore, IdentityStoreError, Member};
use shoal_daemon::kind::DaemonKind;
use shoal_daemon::local::{CommandReceiver, LocalService};
use shoal_daemon::program::{Exit, FatalError, notify_ready};
use shoal_daemon::socket::LocalSocket;
use shoal_identity::{
    AcceptLimits, AuthorizationLayer, Credentials, Identity, Membership, MembershipLookup, MembershipState,
    SignedAt, with_default_port,
};
use shoal_proto::digest::Digest;
use shoal_proto::unlock_key::UnlockKey;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Server;

use self::addresses::{AddressError, advertise_address};
use self::config::RunArgs;
use self::identity::{IdentityError, NewCluster};
use self::lifecycle::MembershipEnd;
use self::manager::{Manager, ManagerConfig, StartError};
use crate::raft::{Keyring, SealError};

const LOCKED_MESSAGE: &str = "this manager is locked: run `shoal-manager unlock`";
/// Connect timeout for the `--peer` checks of `init`.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// An error that ends the daemon.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The data directory or the control socket cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The identity on disk cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityStoreError),
    /// The keyring cannot be unlocked.
    #[error(transparent)]
    Locked(#[from] SealError),
    /// The manager failed to start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The health and metrics server failed to start.
    #[error(transparent)]
    Health(#[from] HealthError),
    /// The manager has no address to advertise.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// Raft stopped with a fatal error.
    #[error("Raft failed: {0}")]
    Failed(String),
}

impl FatalError for DaemonError {
    fn needs_operator(&self) -> bool {
        matches!(
            self,
            Self::Identity(IdentityStoreError::Dir(_)) | Self::Start(StartError::Log(_))
        )
    }
}

/// The resources that live as long as the process, across cluster memberships.
pub(crate) struct Daemon {
    pub(crate) args: RunArgs,
    pub(crate) identity_store: IdentityStore,
    pub(crate) socket: LocalSocket,
    pub(crate) state: watch::Sender<DaemonState>,
    pub(crate) stop: CancellationToken,
    pub(crate) service: LocalService,
    // The data directory's lock, held until the daemon exits.
    _lock: fs::File,
}

/// How a membership starts. In every case the identity already exists.
pub(crate) enum StartMode {
    /// Initialize a new cluster, which is not in any log yet.
    Init {
        new_cluster: Box<NewCluster>,
        advertise: SocketAddr,
        responder: Responder<MembershipOutcome>,
    },
    /// Join the Raft group with a newly issued certificate.
    Join {
        member: Box<Member>,
        advertise: SocketAddr,
        pending: PendingJoin,
    },
    /// Resume an existing membership.
    Resume {
        member: Box<Member>,
        unlock: Option<UnlockKey>,
        /// Notified once the log is open, if a client is waiting for that.
        responder: Option<Responder<()>>,
    },
}

/// A join request that has not received its response yet.
pub(crate) struct PendingJoin {
    pub(crate) responder: Responder<MembershipOutcome>,
    pub(crate) warnings: Vec<String>,
}

/// Runs the daemon until `stop` is cancelled or the manager is removed from its cluster.
///
/// Returns the fatal error that ended the daemon.
pub async fn run(args: RunArgs, stop: CancellationToken) -> Result<Exit, DaemonError> {
    let state_dir = args.state_dir();
    make_dir(&args.host.data_dir)?;
    make_dir(&state_dir)?;
    let lock = lock(&args.host.data_dir, DaemonKind::Manager)?;
    let identity_store = IdentityStore::new(DaemonKind::Manager, &args.host);
    let path = &args.socket.socket;
    let socket = LocalSocket::bind(path).map_err(DataDirError::at(path))?;
    let (state, state_receiver) = watch::channel(waiting_state());
    let health = health::serve(
        DaemonKind::Manager,
        args.health,
        args.metrics_listen,
        state_receiver.clone(),
        stop.clone(),
    )
    .await?;
    let (service, mut commands) = LocalService::new(DaemonKind::Manager, state_receiver);
    let daemon = Daemon {
        args,
        identity_store,
        socket,
        state,
        stop,
        service,
        _lock: lock,
    };
    notify_ready();
    let result = daemon.run_lifecycle(&mut commands).await;
    daemon.socket.remove();
    daemon.stop.cancel();
    if health.await.is_err() {
        tracing::warn!("health server task failed");
    }
    result
}

impl Daemon {
    /// Runs one membership after another, as the table in the module's header describes.
    async fn run_lifecycle(&self, commands: &mut CommandReceiver) -> Result<Exit, DaemonError> {
        let mut next = if self.is_locked() {
            None
        } else {
            self.load_identity(None)?.map(|member| StartMode::Resume {
                member,
                unlock: None,
                responder: None,
            })
        };
        loop {
            let start_mode = match next.take() {
                Some(start_mode) => start_mode,
                None => match self.wait_for_identity(commands).await {
                    Some(start_mode) => start_mode,
                    None => return Ok(Exit::Stopped),
                },
            };
            match lifecycle::run(self, start_mode, commands).await? {
                MembershipEnd::Stopped => return Ok(Exit::Stopped),
                MembershipEnd::Removed => {
                    self.wipe()?;
                    return Ok(Exit::Removed);
                }
                MembershipEnd::Left(responder) => {
                    self.wipe()?;
                    respond(responder, Ok(Vec::new()));
                }
                MembershipEnd::Rejoin(command, responder) => {
                    self.wipe()?;
                    next = self.handle_join(command, responder).await;
                }
                MembershipEnd::Recover(raft, responder) => {
                    next = self.handle_resume(raft.autolock().await.key, responder)
                }
                MembershipEnd::InitFailed => wipe_dir(&self.args.state_dir())?,
                MembershipEnd::JoinFailed => self.wipe()?,
            }
        }
    }

    fn is_locked(&self) -> bool {
        Keyring::is_locked(&self.args.state_dir())
    }

    /// Loads the stored identity, if there is one. Under autolock, its private key comes from the keyring.
    fn load_identity(&self, unlock: Option<&UnlockKey>) -> Result<Option<Box<Member>>, DaemonError> {
        let keys = unlock.map(|unlock| autolock::private_keys(&self.args.state_dir(), unlock));
        let member = self
            .identity_store
            .load_with_keys(keys.transpose()?.unwrap_or_default());
        if member.is_err() {
            // A lost keyring under autolock looks like an identity without its private key.
            Keyring::check(&self.args.state_dir()).map_err(StartError::Log)?;
        }
        Ok(member?.map(Box::new))
    }

    /// Loads the identity after `unlock` or `recover`. Rejects the command and returns `None` if that fails.
    fn handle_resume(&self, unlock: Option<UnlockKey>, responder: Responder<()>) -> Option<StartMode> {
        match self.load_identity(unlock.as_ref()) {
            Ok(Some(member)) => {
                return Some(StartMode::Resume {
                    member,
                    unlock,
                    responder: Some(responder),
                });
            }
            Ok(None) => reject(
                responder,
                "this host has no identity: run `shoal-manager leave --force` to delete its Raft log",
            ),
            Err(error) => reject(responder, &error.to_string()),
        }
        None
    }

    /// Publishes and logs that the daemon is locked, or is waiting for `init` or `join`.
    fn publish_waiting(&self) {
        if self.is_locked() {
            tracing::warn!("{LOCKED_MESSAGE}");
            self.state.send_replace(DaemonState {
                phase: DaemonPhase::Locked,
                message: LOCKED_MESSAGE.to_owned(),
                ..waiting_state()
            });
            return;
        }
        self.state.send_replace(waiting_state());
        tracing::info!(
            "no identity found; waiting for `shoal-manager init` or `shoal-manager join ADDR --token T`"
        );
    }

    /// Executes a command while the daemon is not a running member. A locked daemon accepts only `unlock` and
    /// `leave --force`, so its state is never deleted implicitly. Returns `Some` if the command starts a
    /// membership.
    async fn execute(&self, command: DaemonCommand) -> Option<StartMode> {
        if self.is_locked() {
            match command {
                DaemonCommand::Unlock(key, responder) => return self.handle_resume(Some(key), responder),
                DaemonCommand::Leave(LeaveMode::Forced, responder) => {
                    let wiped = self.wipe().map_err(internal);
                    self.publish_waiting();
                    respond(responder, wiped.map(|()| Vec::new()));
                }
                command => command.reject(LOCKED_MESSAGE),
            }
            return None;
        }
        match command {
            DaemonCommand::Init(command, responder) => self.handle_init(command, responder).await,
            DaemonCommand::Join(command, responder) => self.handle_join(command, responder).await,
            DaemonCommand::Restore(command, responder) => self.handle_restore(command, responder).await,
            command => {
                command.reject("this manager belongs to no cluster");
                None
            }
        }
    }

    /// Serves the control socket until a command yields an identity. Returns `None` on shutdown.
    async fn wait_for_identity(&self, commands: &mut CommandReceiver) -> Option<StartMode> {
        self.publish_waiting();
        let closing = CancellationToken::new();
        let incoming = self
            .socket
            .incoming()
            .take_until(closing.clone().cancelled_owned());
        let members: std::sync::Arc<dyn MembershipLookup> = std::sync::Arc::new(NoMembers);
        // The server runs until its last request completes, which may be long after it stops accepting new
        // ones.
        tokio::spawn(
            Server::builder()
                .layer(AuthorizationLayer::new(members))
                .add_service(self.service.clone().into_server())
                .serve_with_incoming_shutdown(incoming, closing.clone().cancelled_owned()),
        );
        let start_mode = loop {
            let command = tokio::select! {
                command = commands.recv() => command.expect("the command service outlives the command loop"),
                () = self.stop.cancelled() => break None,
            };
            let start_mode = self.execute(command).await;
            if start_mode.is_some() {
                break start_mode;
            }
        };
        closing.cancel();
        start_mode
    }

    async fn handle_init(
        &self,
        command: InitCommand,
        responder: Responder<MembershipOutcome>,
    ) -> Option<StartMode> {
        match self.prepare_init(&command).await {
            Ok((new_cluster, advertise)) => Some(StartMode::Init {
                new_cluster: Box::new(new_cluster),
                advertise,
                responder,
            }),
            Err(status) => {
                respond(responder, Err(status));
                None
            }
        }
    }

    /// Checks that this host may initialize a cluster. Returns the new cluster and the address to advertise.
    async fn prepare_init(&self, command: &InitCommand) -> Result<(NewCluster, SocketAddr), Status> {
        self.check_no_prior_membership(command.existing)?;
        for peer in &command.peers {
            check_no_listener(&with_default_port(peer)).await?;
        }
        let advertise = self
            .advertise(command.advertise.as_deref())
            .await
            .map_err(failed_precondition)?;
        let on_host = address_ranges::on_host().await.map_err(internal)?;
        // State without an identity is left over from an interrupted `init`.
        wipe_dir(&self.args.state_dir()).map_err(internal)?;
        let new_cluster = NewCluster::new(&self.identity_store, command, &on_host);
        let new_cluster = new_cluster.map_err(|error| match error {
            IdentityError::Network(_) | IdentityError::OverlayOnHost { .. } => failed_precondition(error),
            error => internal(error),
        })?;
        Ok((new_cluster, advertise))
    }

    /// Returns the stored membership of this host, which may be that of its agent.
    fn host_membership(&self) -> Result<Option<Membership>, Status> {
        let store = &self.identity_store;
        store.dir.membership(store.machine).map_err(internal)
    }

    /// Rejects `init` if this host is a member of a cluster, or was one and `--reset` is not given.
    fn check_no_prior_membership(&self, existing: ExistingMembership) -> Result<(), Status> {
        if let Some(membership) = self.host_membership()? {
            return Err(Status::failed_precondition(format!(
                "this host is already {} of cluster {}: join that cluster with a manager token instead of \
                 initializing a new one",
                membership
                    .node
                    .map_or_else(|| "a member".to_owned(), |node| format!("node {node}")),
                membership.cluster
            )));
        }
        match self.identity_store.dir.previous_membership().map_err(internal)? {
            Some(previous) if existing == ExistingMembership::Keep => {
                Err(Status::failed_precondition(format!(
                    "this host previously belonged to cluster {}; if that cluster is permanently gone, \
                 initialize a new one with --reset",
                    previous.cluster
                )))
            }
            _ => Ok(()),
        }
    }

    async fn handle_restore(
        &self,
        command: RestoreCommand,
        responder: Responder<RestoreOutcome>,
    ) -> Option<StartMode> {
        let restoring = async {
            let address = self.advertise(command.advertise.as_deref()).await?.to_string();
            restore::restore(&self.identity_store, &self.args.state_dir(), address, command).await
        };
        match restoring.await {
            Ok((restored, member)) => {
                respond(responder, Ok(restored));
                member.map(|member| StartMode::Resume {
                    member: Box::new(member),
                    unlock: None,
                    responder: None,
                })
            }
            Err(error) => {
                reject(responder, &format!("{error:#}"));
                None
            }
        }
    }

    async fn handle_join(
        &self,
        command: JoinCommand,
        responder: Responder<MembershipOutcome>,
    ) -> Option<StartMode> {
        match self.join(&command).await {
            Ok((member, advertise, warnings)) => Some(StartMode::Join {
                member: Box::new(member),
                advertise,
                pending: PendingJoin { responder, warnings },
            }),
            Err(status) => {
                respond(responder, Err(status));
                None
            }
        }
    }

    /// Obtains a manager certificate. Returns the new identity, the address to advertise, and warnings.
    async fn join(&self, command: &JoinCommand) -> Result<(Member, SocketAddr, Vec<String>), Status> {
        let advertise = self
            .advertise(command.advertise.as_deref())
            .await
            .map_err(failed_precondition)?;
        self.check_same_cluster(command)?;
        wipe_dir(&self.args.state_dir()).map_err(internal)?;
        let joined = self.identity_store.join(command, advertise.to_string()).await;
        let (member, warnings) = joined.map_err(failed_precondition)?;
        Ok((member, advertise, warnings))
    }

    /// Rejects the join if this host's agent is a member of a different cluster than the token's.
    fn check_same_cluster(&self, command: &JoinCommand) -> Result<(), Status> {
        let Some(membership) = self.host_membership()? else {
            return Ok(());
        };
        let roots = self.identity_store.dir.roots().map_err(internal)?;
        if roots.is_some_and(|roots| roots.contains(command.token.root())) {
            return Ok(());
        }
        // `--reset` does not override this: the agent runs tasks of that cluster, and only the agent can stop
        // them.
        Err(Status::failed_precondition(format!(
            "this host's agent is a member of cluster {}, but the token is for the cluster with root CA \
             {}: leave the current cluster first with `shoal-agent leave`",
            membership.cluster,
            command.token.root()
        )))
    }

    /// Returns the address to advertise. `given` overrides the daemon's `--advertise` flag.
    async fn advertise(&self, given: Option<&str>) -> Result<SocketAddr, AddressError> {
        advertise_address(given.or(self.args.advertise.as_deref()), self.args.listen).await
    }

    /// Deletes the identity, then the Raft state. After a crash in between, the next `init` or `join` deletes
    /// the rest.
    fn wipe(&self) -> Result<(), DaemonError> {
        self.identity_store.remove()?;
        // The two may be on different file systems. A power loss must not leave an identity with half a log.
        sync_dir(self.identity_store.dir.path())?;
        Ok(wipe_dir(&self.args.state_dir())?)
    }

    /// Starts a manager with this daemon's configuration.
    pub(crate) async fn start(
        &self,
        credentials: Credentials,
        unlock: Option<UnlockKey>,
    ) -> Result<Manager, StartError> {
        let config = ManagerConfig {
            listen: self.args.listen,
            join_rate: self.args.join_rate,
            max_nodes: self.args.max_nodes.into(),
            limits: AcceptLimits {
                per_address: self.args.connections_per_address.get(),
                ..AcceptLimits::default()
            },
            state_dir: self.args.state_dir(),
            identity_store: self.identity_store.clone(),
            socket: self.socket.clone(),
            unlock,
        };
        Manager::start(config, credentials, self.service.clone()).await
    }

    /// Returns the membership of a running manager, with the manager addresses in its state.
    fn membership(&self, manager: &Manager) -> Membership {
        let credentials = manager.live_credentials.load();
        let managers = manager.store.machine.manager_addresses();
        self.identity_store.membership(&credentials, managers)
    }

    pub(crate) fn publish_state(&self, phase: DaemonPhase, membership: Membership, message: &str) {
        let message = message.to_owned();
        self.state.send_replace(DaemonState {
            phase,
            membership: Some(membership),
            message,
            problems: Vec::new(),
        });
    }
}

pub(crate) const fn outcome(
    membership: Membership,
    change: MembershipChange,
    warnings: Vec<String>,
) -> MembershipOutcome {
    MembershipOutcome {
        membership,
        change,
        warnings,
    }
}

fn waiting_state() -> DaemonState {
    DaemonState {
        phase: DaemonPhase::Waiting,
        membership: None,
        problems: Vec::new(),
        message: "run `shoal-manager init`, or `shoal-manager join ADDR --token T`".to_owned(),
    }
}

/// A membership lookup for the time before a state exists. Every identity is unknown.
struct NoMembers;

impl MembershipLookup for NoMembers {
    fn membership_status(&self, _: &Identity, _: &Digest, _: SignedAt) -> MembershipState {
        MembershipState::Unknown
    }
}

/// Fails if `peer` accepts a TCP connection, because it may already run a cluster.
async fn check_no_listener(peer: &str) -> Result<(), Status> {
    match tokio::time::timeout(PEER_TIMEOUT, tokio::net::TcpStream::connect(peer)).await {
        Ok(Ok(_)) => Err(Status::failed_precondition(format!(
            "{peer} accepts connections, so a cluster may already exist: join it with `shoal-manager join \
             {peer} --token T`"
        ))),
        _ => Ok(()),
    }
}

fn failed_precondition(error: impl ToString) -> Status {
    Status::failed_precondition(error.to_string())
}

fn internal(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}

#[cfg(test)]
mod tests;
