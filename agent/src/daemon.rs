//! The daemon's lifecycle: startup, the local control socket, and joining and leaving a cluster.
//!
//! Without a stored identity, the daemon waits for a `join` request. As a member it runs two tokio tasks, the
//! event loop and the session with a manager, until one of these events occurs:
//!
//! | event | containers | next step |
//! | --- | --- | --- |
//! | stop signal | keep running, unless the host is shutting down | exit |
//! | `leave` | removed | wait for `join` |
//! | `join --reset` to another cluster | removed | join that cluster |
//! | `reconnect` | keep running | resume with the new certificate |
//! | removal by a manager | removed | exit |
//!
//! A `leave` without `--force` fails if the cleanup is incomplete, and the host then stays a member.

pub mod config;
pub mod identity;
pub mod leave;
mod membership;
pub mod shutdown;

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

use shoal_daemon::args::label_map;
use shoal_daemon::command::{
    DaemonCommand, DaemonPhase, DaemonState, JoinCommand, LeaveMode, MembershipChange, MembershipOutcome,
    Responder, reject, respond,
};
use shoal_daemon::data_dir::{DataDirError, lock, make_dir};
use shoal_daemon::health::{self, HealthError};
use shoal_daemon::identity_store::{IdentityStore, IdentityStoreError, Member};
use shoal_daemon::kind::DaemonKind;
use shoal_daemon::local::{CommandReceiver, LocalService};
use shoal_daemon::program::{Exit, FatalError, notify_ready};
use shoal_daemon::socket::LocalSocket;
use shoal_identity::JoinOutcome;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Server;

use self::config::RunArgs;
use self::identity::{IdentityError, JoinResult};
use self::leave::{FORCED, GRACEFUL};
use self::membership::ActiveMembership;
use crate::atomic_file;
use crate::engine::docker::DockerEngine;
use crate::engine::{EngineError, support};
use crate::log_archive;
use crate::network::dns;
use crate::network::kernel::KernelError;
use crate::secrets::{SELINUX_STATUS, SecretFiles, SecretsError};
use crate::task::store::StoreError;

const MANAGER_ONLY_MESSAGE: &str =
    "this is the agent's socket; use `shoal-manager` to initialize, unlock, recover or restore a cluster";

/// An error that terminates the daemon.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// A file or directory cannot be created, read or locked.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The stored identity is unusable.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The stored state is unusable.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The kernel's network configuration is not accessible.
    #[error(transparent)]
    Kernel(#[from] KernelError),
    /// The memory-backed directory for secrets cannot be set up.
    #[error(transparent)]
    Secrets(#[from] SecretsError),
    /// The Engine is rootless or too old.
    #[error(transparent)]
    UnsupportedEngine(#[from] EngineError),
    /// The health and metrics server cannot start.
    #[error(transparent)]
    Health(#[from] HealthError),
}

impl From<IdentityStoreError> for DaemonError {
    fn from(error: IdentityStoreError) -> Self {
        Self::Identity(error.into())
    }
}

impl FatalError for DaemonError {
    fn needs_operator(&self) -> bool {
        matches!(
            self,
            Self::Identity(IdentityError::Store(IdentityStoreError::Dir(_)))
                | Self::Store(StoreError::UnsupportedFormat { .. })
                | Self::UnsupportedEngine(_)
        )
    }
}

/// The state that the daemon keeps across memberships.
struct Daemon {
    args: RunArgs,
    identity_store: IdentityStore,
    /// The secret and config files that are mounted into containers.
    files: SecretFiles,
    /// The status that the control socket and the health endpoint report.
    state: watch::Sender<DaemonState>,
    stop: CancellationToken,
    /// Requests from the control socket.
    requests: CommandReceiver,
    // The lock on the data directory, held until the daemon exits.
    _lock: File,
}

/// The reason why the daemon stopped running as a member.
enum MembershipEnd {
    /// The daemon received a stop signal.
    Stopped,
    /// A manager removed the node, for this reason.
    Removed(String),
    /// The operator ran `leave`. The response lists the leftovers of the cleanup.
    Leave(LeaveMode, Responder<Vec<String>>),
    /// The operator ran `join --reset` for another cluster.
    Rejoin(JoinCommand, Responder<MembershipOutcome>),
    /// The node continues with this certificate and these managers.
    Reconnect(Box<JoinOutcome>, Responder<MembershipOutcome>),
}

/// Runs the daemon until `stop` is cancelled or the node is removed from its cluster.
///
/// Fails if startup fails, the stored identity or state is unusable, or the Engine is unsupported.
pub async fn run(args: RunArgs, stop: CancellationToken) -> Result<Exit, DaemonError> {
    let engine = DockerEngine::new(&args.engine);
    // After a restart, DNS queries are waiting and a busy Engine must not delay them. It is checked again below.
    if !dns::has_inherited_sockets() {
        support::check(&engine).await?;
    }
    make_dir(&args.host.data_dir)?;
    let data_dir = args.host.data_dir.join("agent");
    make_dir(&data_dir)?;
    let lock = lock(&args.host.data_dir, DaemonKind::Agent)?;
    let files = SecretFiles::new(&args.secrets_dir, data_dir.join("configs"))
        .with_selinux(Path::new(SELINUX_STATUS).exists());
    files.prepare()?;
    let (state, state_rx) = watch::channel(unjoined_state());
    let path = &args.socket.socket;
    let socket = LocalSocket::bind(path).map_err(DataDirError::at(path))?;
    let requests = serve_control_socket(&socket, state_rx.clone());
    health::serve(
        DaemonKind::Agent,
        args.health,
        args.metrics_listen,
        state_rx,
        stop.clone(),
    )
    .await?;
    let mut identity_store = IdentityStore::new(DaemonKind::Agent, &args.host);
    identity_store.sibling_socket = Some(args.manager_socket.clone());
    notify_ready();
    let mut daemon = Daemon {
        args,
        identity_store,
        files,
        state,
        stop,
        requests,
        _lock: lock,
    };
    tokio::select! {
        result = daemon.run() => result,
        error = support::until_unsupported(&engine) => Err(error.into()),
    }
}

/// Serves the control socket in the background until the process exits. Returns the queue of incoming
/// requests.
fn serve_control_socket(socket: &LocalSocket, state: watch::Receiver<DaemonState>) -> CommandReceiver {
    let (service, requests) = LocalService::new(DaemonKind::Agent, state);
    let serving = Server::builder()
        .add_service(service.into_server())
        .serve_with_incoming(socket.incoming());
    tokio::spawn(async move {
        if let Err(error) = serving.await {
            tracing::error!(%error, "control socket server failed");
        }
    });
    requests
}

fn unjoined_state() -> DaemonState {
    let message =
        "this host is not in a cluster; join one with `shoal-agent join ADDR --token T` (to get the token, \
         run `shoal cluster join-token worker` on a manager)"
            .to_owned();
    DaemonState {
        message,
        ..DaemonState::default()
    }
}

impl Daemon {
    /// Alternates between waiting for a join and running as a member, until the daemon must exit.
    async fn run(&mut self) -> Result<Exit, DaemonError> {
        let mut member = self.identity_store.load()?;
        loop {
            if member.is_none() {
                member = self.wait_for_join().await;
            }
            let Some(current) = member else {
                return Ok(Exit::Stopped);
            };
            let active = self.start(current)?;
            member = match self.supervise(&active).await {
                MembershipEnd::Stopped => {
                    active.stop_tasks_at_host_shutdown().await;
                    active.stop().await;
                    return Ok(Exit::Stopped);
                }
                MembershipEnd::Removed(reason) => {
                    self.state.send_modify(|state| {
                        state.phase = DaemonPhase::Removed;
                        state.message = reason.clone();
                    });
                    active.clean_up(GRACEFUL).await;
                    self.delete_membership(active).await?;
                    tracing::error!(
                        reason,
                        "this node was removed from its cluster; its tasks were deleted"
                    );
                    return Ok(Exit::Removed);
                }
                MembershipEnd::Leave(mode, responder) => self.leave(active, mode, responder).await?,
                MembershipEnd::Rejoin(request, responder) => {
                    active.clean_up(GRACEFUL).await;
                    self.delete_membership(active).await?;
                    self.join(request, responder).await
                }
                MembershipEnd::Reconnect(joined, responder) => {
                    active.stop().await;
                    self.reconnect(*joined, responder)?
                }
            };
        }
    }

    /// Handles local requests until a join succeeds. Returns `None` if the daemon is stopped first.
    async fn wait_for_join(&mut self) -> Option<Member> {
        self.state.send_replace(unjoined_state());
        tracing::info!("{}", unjoined_state().message);
        loop {
            let request = tokio::select! {
                request = self.requests.recv() => request?,
                () = self.stop.cancelled() => return None,
            };
            match request {
                DaemonCommand::Init(..)
                | DaemonCommand::Unlock(..)
                | DaemonCommand::Recover(..)
                | DaemonCommand::Restore(..) => request.reject(MANAGER_ONLY_MESSAGE),
                DaemonCommand::Leave(_, responder) => reject(responder, "this host is not in a cluster"),
                DaemonCommand::Reconnect(_, responder) => reject(
                    responder,
                    "this host is not in a cluster; run `shoal-agent join` instead",
                ),
                DaemonCommand::Join(request, responder) => {
                    if let Some(member) = self.join(request, responder).await {
                        return Some(member);
                    }
                }
            }
        }
    }

    /// Joins a cluster and responds to the request. Returns `None` if the join fails.
    async fn join(
        &self,
        mut request: JoinCommand,
        responder: Responder<MembershipOutcome>,
    ) -> Option<Member> {
        if request.labels.is_empty() {
            request.labels = label_map(&self.args.labels);
        }
        let chosen = request.advertise.as_deref().unwrap_or_default();
        if let Err(error) = atomic_file::replace(&self.advertise_file(), chosen.as_bytes()) {
            reject(
                responder,
                &DataDirError::at(&self.advertise_file())(error).to_string(),
            );
            return None;
        }
        request.advertise = request.advertise.or_else(|| self.advertise());
        let joined = match identity::join(&self.identity_store, &request).await {
            Ok(JoinResult::ResetRequired) => match self.identity_store.remove() {
                // The agent's own identity is deleted now. If the join still conflicts, the local manager
                // belongs to another cluster, and the agent must not delete the manager's identity.
                Ok(()) => identity::join(&self.identity_store, &request).await,
                Err(error) => Err(error.into()),
            },
            other => other,
        };
        match joined {
            Ok(JoinResult::Joined(member, warnings)) => {
                let outcome = MembershipOutcome {
                    membership: member.membership.clone(),
                    change: MembershipChange::Created,
                    warnings,
                };
                respond(responder, Ok(outcome));
                Some(*member)
            }
            Ok(JoinResult::AlreadyMember | JoinResult::ResetRequired) => {
                let reason =
                    "the manager on this host belongs to another cluster; run `shoal-manager leave` first";
                reject(responder, reason);
                None
            }
            Err(error) => {
                reject(responder, &error.to_string());
                None
            }
        }
    }

    /// Stores the new identity, responds to the request and returns the stored membership. The old session
    /// has stopped, so it cannot overwrite the list of managers.
    fn reconnect(
        &self,
        joined: JoinOutcome,
        responder: Responder<MembershipOutcome>,
    ) -> Result<Option<Member>, DaemonError> {
        self.state.send_modify(|state| state.phase = DaemonPhase::Joining);
        let store = &self.identity_store;
        let outcome = match store.save(&joined.credentials, &joined.managers) {
            Ok(()) => Ok(MembershipOutcome {
                membership: store.membership(&joined.credentials, joined.managers),
                change: MembershipChange::Unchanged,
                warnings: joined.warnings,
            }),
            Err(error) => Err(Status::internal(error.to_string())),
        };
        respond(responder, outcome);
        Ok(self.identity_store.load()?)
    }

    /// Returns the address to advertise: the daemon's own option, or else that of the last `join`.
    fn advertise(&self) -> Option<String> {
        let joined_with = || {
            std::fs::read_to_string(self.advertise_file())
                .ok()
                .filter(|text| !text.is_empty())
        };
        self.args
            .advertise
            .map(|address| address.to_string())
            .or_else(joined_with)
    }

    fn advertise_file(&self) -> PathBuf {
        self.args.host.data_dir.join("agent/advertise")
    }

    /// Cleans up the host and deletes the membership. If a graceful leave cannot finish the cleanup, the host
    /// stays a member and its membership is returned.
    async fn leave(
        &self,
        active: ActiveMembership,
        mode: LeaveMode,
        responder: Responder<Vec<String>>,
    ) -> Result<Option<Member>, DaemonError> {
        let is_forced = mode == LeaveMode::Forced;
        let leftovers = active.clean_up(if is_forced { FORCED } else { GRACEFUL }).await;
        if !is_forced && let Some(leftovers) = &leftovers {
            active.stop().await;
            let reason = format!(
                "cannot leave the cluster because cleanup of this host is incomplete: {leftovers}; use \
                 --force to leave anyway"
            );
            reject(responder, &reason);
            return Ok(self.identity_store.load()?);
        }
        self.delete_membership(active).await?;
        respond(responder, Ok(leftovers.into_iter().collect()));
        Ok(None)
    }

    /// Stops the background tasks, and deletes the node's files, stored state and identity.
    async fn delete_membership(&self, active: ActiveMembership) -> Result<(), DaemonError> {
        let store = active.store.clone();
        active.stop().await;
        // Delete the secret and config files even if a container remains, because it is no longer a task.
        if let Err(error) = self.files.sweep(&BTreeSet::new()) {
            tracing::error!(%error, "failed to delete secret and config files");
        }
        if let Err(error) = log_archive::delete(&store.sibling_path(log_archive::DIRECTORY)) {
            tracing::error!(%error, "failed to delete the logs of removed tasks");
        }
        store.delete()?;
        self.identity_store.remove()?;
        Ok(())
    }

    /// Publishes the daemon's status and handles local requests until an event ends or interrupts the
    /// membership.
    async fn supervise(&mut self, active: &ActiveMembership) -> MembershipEnd {
        let mut session_status = active.session_status.clone();
        let mut progress = active.handle.progress.clone();
        loop {
            self.state.send_replace(active.state());
            tokio::select! {
                () = self.stop.cancelled() => return MembershipEnd::Stopped,
                Ok(()) = progress.changed() => {}
                Ok(()) = session_status.changed() => {}
                // The session task exits by itself only when the node is removed.
                () = active.session_ended.cancelled() => return MembershipEnd::Removed(active.removal_message()),
                Some(request) = self.requests.recv() => match request {
                    DaemonCommand::Init(..)
                    | DaemonCommand::Unlock(..)
                    | DaemonCommand::Recover(..)
                    | DaemonCommand::Restore(..) => request.reject(MANAGER_ONLY_MESSAGE),
                    DaemonCommand::Leave(mode, responder) => return MembershipEnd::Leave(mode, responder),
                    DaemonCommand::Reconnect(request, responder) => match identity::reconnect(&self.identity_store, &request).await {
                        Ok(joined) => return MembershipEnd::Reconnect(Box::new(joined), responder),
                        Err(error) => reject(responder, &error.to_string()),
                    },
                    DaemonCommand::Join(request, responder) => match identity::join(&self.identity_store, &request).await {
                        Ok(JoinResult::ResetRequired) => return MembershipEnd::Rejoin(request, responder),
                        Ok(JoinResult::AlreadyMember | JoinResult::Joined(..)) => {
                            respond(responder, Ok(active.already_member_outcome()));
                        }
                        Err(error) => reject(responder, &error.to_string()),
                    },
                },
            }
        }
    }
}
