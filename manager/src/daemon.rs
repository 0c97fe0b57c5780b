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

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt as _;
use shoal_daemon::data_dir::{DataDirError, lock, make_dir, sync_dir, wipe_dir};
use shoal_daemon::health::{self, HealthError};
use shoal_daemon::home::{Home, HomeError, Member};
use shoal_daemon::kind::Kind;
use shoal_daemon::local::{LocalService, Orders};
use shoal_daemon::order::{
    Answer, Before, DaemonState, FormerMembership, InitOrder, JoinOrder, LeaveOrder, Order, Outcome, Phase,
    RestoreOrder, Restored, answer_with, refuse,
};
use shoal_daemon::program::{Exit, Fatal, notify_ready};
use shoal_daemon::socket::Socket;
use shoal_proto::identity::{
    AcceptLimits, CallTableLayer, Credentials, Identity, Members, Membership, SignedAt, Standing, with_port,
};
use shoal_proto::unlock_key::UnlockKey;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Server;

use crate::addresses::{AddressError, advertised};
use crate::autolock;
use crate::config::RunArgs;
use crate::identity::{Founded, IdentityError};
use crate::manager::{Manager, ManagerConfig, StartError};
use crate::member::{self, Ended};
use crate::raft::{Keyring, SealError};
use crate::restore;

const LOCKED: &str = "this manager is locked: run `shoal-manager unlock`";

/// An error that ends the daemon.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The data directory or the control socket cannot be used.
    #[error(transparent)]
    Folder(#[from] DataDirError),
    /// The identity on disk cannot be used.
    #[error(transparent)]
    Identity(#[from] HomeError),
    /// The keyring cannot be unlocked.
    #[error(transparent)]
    Locked(#[from] SealError),
    /// The manager failed to start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The health and metrics server failed to start.
    #[error(transparent)]
    Health(#[from] HealthError),
    /// Raft stopped with a fatal error.
    #[error("the log cannot go on: {0}")]
    Failed(String),
}

impl Fatal for DaemonError {
    fn needs_a_person(&self) -> bool {
        matches!(
            self,
            Self::Identity(HomeError::Folder(_)) | Self::Start(StartError::Log(_))
        )
    }
}

/// The resources that live as long as the process, across cluster memberships.
pub(crate) struct Daemon {
    pub(crate) args: RunArgs,
    pub(crate) home: Home,
    pub(crate) socket: Socket,
    pub(crate) state: watch::Sender<DaemonState>,
    pub(crate) stop: CancellationToken,
    pub(crate) service: LocalService,
    // The data directory's lock, held until the daemon exits.
    _lock: fs::File,
}

/// How a membership starts. In every case the identity already exists.
pub(crate) enum Begin {
    /// Initialize a new cluster, which is not in any log yet.
    Found {
        founded: Box<Founded>,
        advertise: SocketAddr,
        answer: Answer<Outcome>,
    },
    /// Join the Raft group with a newly issued certificate.
    Join {
        member: Box<Member>,
        advertise: SocketAddr,
        pending: Pending,
    },
    /// Resume an existing membership.
    Resume {
        member: Box<Member>,
        unlock: Option<UnlockKey>,
        /// Notified once the log is open, if a client is waiting for that.
        answer: Option<Answer<()>>,
    },
}

/// A join request that has not received its response yet.
pub(crate) struct Pending {
    pub(crate) answer: Answer<Outcome>,
    pub(crate) warnings: Vec<String>,
}

/// Runs the daemon until `stop` is cancelled or the manager is removed from its cluster.
///
/// # Errors
/// Returns the fatal error that ended the daemon.
pub async fn run(args: RunArgs, stop: CancellationToken) -> Result<Exit, DaemonError> {
    let state_dir = args.state_dir();
    make_dir(&args.host.data_dir)?;
    make_dir(&state_dir)?;
    let lock = lock(&args.host.data_dir, Kind::Manager)?;
    let home = Home::new(Kind::Manager, &args.host);
    let path = &args.socket.socket;
    let socket = Socket::bind(path).map_err(DataDirError::at(path))?;
    let (state, watched) = watch::channel(waiting());
    let health = health::serve(
        Kind::Manager,
        args.health,
        args.metrics_listen,
        watched.clone(),
        stop.clone(),
    )
    .await?;
    let (service, mut orders) = LocalService::new(Kind::Manager, watched);
    let daemon = Daemon {
        args,
        home,
        socket,
        state,
        stop,
        service,
        _lock: lock,
    };
    notify_ready();
    let ended = daemon.live(&mut orders).await;
    daemon.socket.remove();
    daemon.stop.cancel();
    if health.await.is_err() {
        tracing::warn!("the health page ended badly");
    }
    ended
}

impl Daemon {
    async fn live(&self, orders: &mut Orders) -> Result<Exit, DaemonError> {
        let mut next = if self.is_locked() {
            None
        } else {
            self.load(None)?.map(|member| Begin::Resume {
                member,
                unlock: None,
                answer: None,
            })
        };
        loop {
            let begin = match next.take() {
                Some(begin) => begin,
                None => match self.wait(orders).await {
                    Some(begin) => begin,
                    None => return Ok(Exit::Stopped),
                },
            };
            match member::run(self, begin, orders).await? {
                Ended::Stopped => return Ok(Exit::Stopped),
                Ended::Removed => {
                    self.wipe()?;
                    return Ok(Exit::Removed);
                }
                Ended::Left(answer) => {
                    self.wipe()?;
                    answer_with(answer, Ok(Vec::new()));
                }
                Ended::Rejoin(order, answer) => {
                    self.wipe()?;
                    next = self.joined(order, answer).await;
                }
                Ended::Recover(raft, answer) => next = self.resumed(raft.autolock().await.key, answer),
                Ended::NotFounded => wipe_dir(&self.args.state_dir())?,
                Ended::NotJoined => self.wipe()?,
            }
        }
    }

    fn is_locked(&self) -> bool {
        Keyring::is_locked(&self.args.state_dir())
    }

    fn load(&self, unlock: Option<&UnlockKey>) -> Result<Option<Box<Member>>, DaemonError> {
        let keys = unlock.map(|unlock| autolock::private_keys(&self.args.state_dir(), unlock));
        Ok(self
            .home
            .load_with(keys.transpose()?.unwrap_or_default())?
            .map(Box::new))
    }

    fn resumed(&self, unlock: Option<UnlockKey>, answer: Answer<()>) -> Option<Begin> {
        match self.load(unlock.as_ref()) {
            Ok(Some(member)) => {
                return Some(Begin::Resume {
                    member,
                    unlock,
                    answer: Some(answer),
                });
            }
            Ok(None) => refuse(
                answer,
                "this host has no identity: `shoal-manager leave --force` clears away its log",
            ),
            Err(error) => refuse(answer, &error.to_string()),
        }
        None
    }

    fn show_waiting(&self) {
        if self.is_locked() {
            tracing::warn!("{LOCKED}");
            self.state.send_replace(DaemonState {
                phase: Phase::Locked,
                message: LOCKED.to_owned(),
                ..waiting()
            });
            return;
        }
        self.state.send_replace(waiting());
        tracing::info!(
            "no identity here: waiting for `shoal-manager init` or `shoal-manager join ADDR --token T`"
        );
    }

    /// Executes a command while the daemon is not a running member. A locked daemon accepts only `unlock` and
    /// `leave --force`, so its state is never deleted implicitly.
    async fn carry_out(&self, order: Order) -> Option<Begin> {
        match (order, self.is_locked()) {
            (Order::Init(order, answer), false) => return self.founded(order, answer).await,
            (Order::Join(order, answer), false) => return self.joined(order, answer).await,
            (Order::Restore(order, answer), false) => return self.restored(order, answer).await,
            (order, false) => order.refuse("this manager belongs to no cluster"),
            (Order::Unlock(key, answer), true) => return self.resumed(Some(key), answer),
            (Order::Leave(LeaveOrder::Forced, answer), true) => {
                let wiped = self.wipe().map_err(|error| internal(&error));
                self.show_waiting();
                answer_with(answer, wiped.map(|()| Vec::new()));
            }
            (order, true) => order.refuse(LOCKED),
        }
        None
    }

    /// Serves the control socket until a command yields an identity. Returns `None` on shutdown.
    async fn wait(&self, orders: &mut Orders) -> Option<Begin> {
        self.show_waiting();
        let closing = CancellationToken::new();
        let incoming = self
            .socket
            .incoming()
            .take_until(closing.clone().cancelled_owned());
        let members: std::sync::Arc<dyn Members> = std::sync::Arc::new(Nobody);
        // The server runs until its last request completes, which may be long after it stops accepting new
        // ones.
        tokio::spawn(
            Server::builder()
                .layer(CallTableLayer::new(members))
                .add_service(self.service.clone().into_server())
                .serve_with_incoming_shutdown(incoming, closing.clone().cancelled_owned()),
        );
        let begin = loop {
            let order = tokio::select! {
                order = orders.recv() => order.expect("the service that takes orders lives as long as the daemon"),
                () = self.stop.cancelled() => break None,
            };
            let begin = self.carry_out(order).await;
            if begin.is_some() {
                break begin;
            }
        };
        closing.cancel();
        begin
    }

    async fn founded(&self, order: InitOrder, answer: Answer<Outcome>) -> Option<Begin> {
        match self.found(&order).await {
            Ok((founded, advertise)) => Some(Begin::Found {
                founded: Box::new(founded),
                advertise,
                answer,
            }),
            Err(status) => {
                answer_with(answer, Err(status));
                None
            }
        }
    }

    async fn found(&self, order: &InitOrder) -> Result<(Founded, SocketAddr), Status> {
        self.check_never_belonged(order.former)?;
        for peer in &order.peers {
            check_silent(&with_port(peer)).await?;
        }
        let advertise = self
            .advertise(order.advertise.as_deref())
            .map_err(|error| invalid(&error))?;
        // State without an identity is left over from an interrupted `init`.
        wipe_dir(&self.args.state_dir()).map_err(|error| internal(&error))?;
        let founded = Founded::new(&self.home, order).map_err(|error| match error {
            IdentityError::Network(error) => invalid(&error),
            error => internal(&error),
        })?;
        Ok((founded, advertise))
    }

    fn check_never_belonged(&self, former: FormerMembership) -> Result<(), Status> {
        if let Some(here) = self
            .home
            .folder
            .membership(self.home.machine)
            .map_err(|error| internal(&error))?
        {
            return Err(Status::failed_precondition(format!(
                "this host is {} of cluster {} already: join that cluster with a manager token instead of founding one",
                here.node
                    .map_or_else(|| "a member".to_owned(), |node| format!("node {node}")),
                here.cluster
            )));
        }
        let former_here = self.home.folder.former().map_err(|error| internal(&error))?;
        match former_here {
            Some(was) if former == FormerMembership::Keep => Err(Status::failed_precondition(format!(
                "this host belonged to cluster {} once; if that one is gone for good, found a new one with --reset",
                was.cluster
            ))),
            _ => Ok(()),
        }
    }

    async fn restored(&self, order: RestoreOrder, answer: Answer<Restored>) -> Option<Begin> {
        let restoring = async {
            let address = self.advertise(order.advertise.as_deref())?.to_string();
            restore::restore(&self.home, &self.args.state_dir(), address, order).await
        };
        match restoring.await {
            Ok((restored, member)) => {
                answer_with(answer, Ok(restored));
                member.map(|member| Begin::Resume {
                    member: Box::new(member),
                    unlock: None,
                    answer: None,
                })
            }
            Err(error) => {
                refuse(answer, &format!("{error:#}"));
                None
            }
        }
    }

    async fn joined(&self, order: JoinOrder, answer: Answer<Outcome>) -> Option<Begin> {
        match self.join(&order).await {
            Ok((member, advertise, warnings)) => Some(Begin::Join {
                member: Box::new(member),
                advertise,
                pending: Pending { answer, warnings },
            }),
            Err(status) => {
                answer_with(answer, Err(status));
                None
            }
        }
    }

    async fn join(&self, order: &JoinOrder) -> Result<(Member, SocketAddr, Vec<String>), Status> {
        let advertise = self
            .advertise(order.advertise.as_deref())
            .map_err(|error| invalid(&error))?;
        self.check_same_cluster(order)?;
        wipe_dir(&self.args.state_dir()).map_err(|error| internal(&error))?;
        let joined = self.home.join(order, advertise.to_string()).await;
        let (member, warnings) = joined.map_err(|error| invalid(&error))?;
        Ok((member, advertise, warnings))
    }

    /// Rejects the join if this host's agent is a member of a different cluster than the token's.
    fn check_same_cluster(&self, order: &JoinOrder) -> Result<(), Status> {
        let folder = &self.home.folder;
        let Some(here) = folder
            .membership(self.home.machine)
            .map_err(|error| internal(&error))?
        else {
            return Ok(());
        };
        let roots = folder.roots().map_err(|error| internal(&error))?;
        if roots.is_some_and(|roots| roots.contains(order.token.root())) {
            return Ok(());
        }
        // `--reset` does not override this: the agent runs tasks of that cluster, and only the agent can stop
        // them.
        Err(Status::failed_precondition(format!(
            "this host's agent is a member of cluster {}; the token is of the cluster with the authority {}: leave \
             the one first with `shoal-agent leave`",
            here.cluster,
            order.token.root()
        )))
    }

    fn advertise(&self, given: Option<&str>) -> Result<SocketAddr, AddressError> {
        advertised(given.or(self.args.advertise.as_deref()), self.args.listen)
    }

    /// Deletes the identity, then the Raft state. After a crash in between, the next `init` or `join` deletes the rest.
    fn wipe(&self) -> Result<(), DaemonError> {
        self.home.forget()?;
        // The two may be on different file systems. A power loss must not leave an identity with half a log.
        sync_dir(self.home.folder.path())?;
        Ok(wipe_dir(&self.args.state_dir())?)
    }

    pub(crate) async fn start(
        &self,
        credentials: Credentials,
        unlock: Option<UnlockKey>,
    ) -> Result<Manager, StartError> {
        let config = ManagerConfig {
            listen: self.args.listen,
            join_rate: self.args.join_rate,
            limits: AcceptLimits {
                per_address: self.args.connections_per_address.get(),
                ..AcceptLimits::default()
            },
            state_dir: self.args.state_dir(),
            home: self.home.clone(),
            socket: self.socket.clone(),
            unlock,
        };
        Manager::start(config, credentials, self.service.clone()).await
    }

    pub(crate) fn show(&self, phase: Phase, membership: Membership, message: &str) {
        let message = message.to_owned();
        self.state.send_replace(DaemonState {
            phase,
            membership: Some(membership),
            message,
            problems: Vec::new(),
        });
    }
}

pub(crate) const fn outcome(membership: Membership, before: Before, warnings: Vec<String>) -> Outcome {
    Outcome {
        membership,
        before,
        warnings,
    }
}

fn waiting() -> DaemonState {
    DaemonState {
        phase: Phase::Waiting,
        membership: None,
        problems: Vec::new(),
        message: "run `shoal-manager init`, or `shoal-manager join ADDR --token T`".to_owned(),
    }
}

/// A membership lookup for the time before a state exists. Every identity is unknown.
struct Nobody;

impl Members for Nobody {
    fn standing(
        &self,
        _identity: &Identity,
        _key: &shoal_proto::digest::Digest,
        _signed_at: SignedAt,
    ) -> Standing {
        Standing::Unknown
    }
}

/// Connect timeout for the `--peer` checks of `init`.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

async fn check_silent(peer: &str) -> Result<(), Status> {
    match tokio::time::timeout(PEER_TIMEOUT, tokio::net::TcpStream::connect(peer)).await {
        Ok(Ok(_)) => Err(Status::failed_precondition(format!(
            "{peer} answers: there may be a cluster already, join it with `shoal-manager join {peer} --token T`"
        ))),
        _ => Ok(()),
    }
}

fn invalid(error: &dyn std::error::Error) -> Status {
    Status::failed_precondition(error.to_string())
}

fn internal(error: &dyn std::error::Error) -> Status {
    Status::internal(error.to_string())
}

#[cfg(test)]
#[path = "daemon_test.rs"]
mod tests;
