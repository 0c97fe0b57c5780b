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

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::sync::{Arc, Mutex};

use futures::FutureExt as _;
use shoal_daemon::args::label_map;
use shoal_daemon::data_dir::{DataDirError, lock, make_dir};
use shoal_daemon::health::{self, HealthError};
use shoal_daemon::home::{Home, HomeError, Member};
use shoal_daemon::kind::Kind;
use shoal_daemon::local::{LocalService, Orders};
use shoal_daemon::order::{
    Answer, Before, DaemonState, JoinOrder, LeaveOrder, Order, Outcome, Phase, answer_with, refuse,
};
use shoal_daemon::program::{Exit, Fatal, notify_ready};
use shoal_daemon::socket::Socket;
use shoal_proto::identity::{Joined, LiveCredentials, Membership};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Server;

use crate::agent::{Agent, AgentHandle, Parts, Word};
use crate::config::RunArgs;
use crate::engine::docker::DockerEngine;
use crate::engine::{Engine, EngineError, NodeFacts, support};
use crate::identity::{self, IdentityError, Joining};
use crate::leave::{self, Cleared, FORCED, ORDERLY, Patience};
use crate::network::ipv6::Ipv6;
use crate::network::kernel::KernelError;
use crate::network::kernel::linux::Linux;
use crate::secrets::{SecretFiles, SecretsError};
use crate::session::{self, Contents, Ended, Link, Shown};
use crate::shutdown;
use crate::store::{Store, StoreError};

/// Holds a random id that changes with every boot.
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

/// An error that terminates the daemon.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// A file or directory cannot be created, read or locked.
    #[error(transparent)]
    Folder(#[from] DataDirError),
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

impl From<HomeError> for DaemonError {
    fn from(error: HomeError) -> Self {
        Self::Identity(error.into())
    }
}

impl Fatal for DaemonError {
    fn needs_a_person(&self) -> bool {
        matches!(
            self,
            Self::Identity(IdentityError::Home(HomeError::Folder(_)))
                | Self::Store(StoreError::Newer { .. })
                | Self::UnsupportedEngine(_)
        )
    }
}

struct Daemon {
    args: RunArgs,
    home: Home,
    files: SecretFiles,
    state: watch::Sender<DaemonState>,
    stop: CancellationToken,
    orders: Orders,
    // The lock on the data directory, held until the daemon exits.
    _lock: File,
}

/// The reason why the daemon stopped running as a member.
enum End {
    Stopped,
    Removed(String),
    Left(LeaveOrder, Answer<Vec<String>>),
    /// The node has left. The strings describe the resources that could not be removed.
    Gone(Option<Answer<Vec<String>>>, Vec<String>),
    Rejoin(JoinOrder, Answer<Outcome>),
    /// The node continues with this certificate and these managers.
    Reconnect(Box<Joined>, Answer<Outcome>),
    /// The node stays a member, because a graceful leave could not remove the listed resources.
    Stays(Option<Answer<Vec<String>>>, Vec<String>),
}

impl End {
    fn into_answer(self) -> Option<Answer<Vec<String>>> {
        match self {
            Self::Left(_, answer) => Some(answer),
            _ => None,
        }
    }
}

/// Runs the daemon until `stop` is cancelled or the node is removed from its cluster.
///
/// # Errors
/// Fails if startup fails, the stored identity or state is unusable, or the Engine is unsupported.
pub async fn run(args: RunArgs, stop: CancellationToken) -> Result<Exit, DaemonError> {
    let engine = DockerEngine::new(&args.engine);
    support::check(&engine).await?;
    make_dir(&args.host.data_dir)?;
    let data_dir = args.host.data_dir.join("agent");
    make_dir(&data_dir)?;
    let lock = lock(&args.host.data_dir, Kind::Agent)?;
    let files = SecretFiles::new(&args.secrets_dir, data_dir.join("configs"));
    files.prepare()?;
    let (state, watched) = watch::channel(waiting());
    let path = &args.socket.socket;
    let socket = Socket::bind(path).map_err(DataDirError::at(path))?;
    let orders = take_orders(&socket, watched.clone());
    health::serve(
        Kind::Agent,
        args.health,
        args.metrics_listen,
        watched,
        stop.clone(),
    )
    .await?;
    let mut home = Home::new(Kind::Agent, &args.host);
    home.sibling_socket = Some(args.manager_socket.clone());
    notify_ready();
    let mut daemon = Daemon {
        args,
        home,
        files,
        state,
        stop,
        orders,
        _lock: lock,
    };
    tokio::select! {
        ended = daemon.live() => ended,
        error = support::until_unsupported(&engine) => Err(error.into()),
    }
}

/// Serves the control socket in the background until the process exits. Returns the queue of incoming
/// requests.
fn take_orders(socket: &Socket, state: watch::Receiver<DaemonState>) -> Orders {
    let (service, orders) = LocalService::new(Kind::Agent, state);
    let serving = Server::builder()
        .add_service(service.into_server())
        .serve_with_incoming(socket.incoming());
    tokio::spawn(async move {
        if let Err(error) = serving.await {
            tracing::error!(%error, "local socket is not served any more");
        }
    });
    orders
}

fn waiting() -> DaemonState {
    let message =
        "this host belongs to no cluster: `shoal-agent join ADDR --token T` makes it a node; on a manager, \
                   `shoal cluster join-token worker` prints the token"
            .to_owned();
    DaemonState {
        message,
        ..DaemonState::default()
    }
}

impl Daemon {
    async fn live(&mut self) -> Result<Exit, DaemonError> {
        let mut member = self.home.load()?;
        loop {
            let current = match member.take() {
                Some(current) => current,
                None => match self.wait().await {
                    Some(current) => current,
                    None => return Ok(Exit::Stopped),
                },
            };
            match self.belong(current).await? {
                End::Stopped => return Ok(Exit::Stopped),
                End::Removed(words) => {
                    tracing::error!(
                        words,
                        "this node was removed from its cluster; what it ran is gone"
                    );
                    return Ok(Exit::Removed);
                }
                End::Gone(answer, left) => {
                    if let Some(answer) = answer {
                        answer_with(answer, Ok(left));
                    }
                }
                End::Left(_, answer) => answer_with(answer, Ok(Vec::new())),
                End::Rejoin(order, answer) => member = self.join(order, answer).await,
                End::Reconnect(joined, answer) => member = self.reconnect(*joined, answer)?,
                End::Stays(answer, left) => {
                    let words = format!(
                        "this host stays a member, because not all of the cluster could be removed from it: {}; leave \
                         all the same with --force",
                        left.join("; ")
                    );
                    if let Some(answer) = answer {
                        refuse(answer, &words);
                    }
                    member = self.home.load()?;
                }
            }
        }
    }

    /// Handles local requests until a join succeeds. Returns `None` if the daemon is stopped first.
    async fn wait(&mut self) -> Option<Member> {
        self.state.send_replace(waiting());
        tracing::info!("{}", waiting().message);
        loop {
            let order = tokio::select! {
                order = self.orders.recv() => order?,
                () = self.stop.cancelled() => return None,
            };
            match order {
                Order::Init(..) | Order::Unlock(..) | Order::Recover(..) | Order::Restore(..) => {
                    order.refuse(FOR_MANAGERS)
                }
                Order::Leave(_, answer) => refuse(answer, "this host belongs to no cluster"),
                Order::Reconnect(_, answer) => refuse(
                    answer,
                    "this host belongs to no cluster: run `shoal-agent join` instead",
                ),
                Order::Join(order, answer) => {
                    if let Some(member) = self.join(order, answer).await {
                        return Some(member);
                    }
                }
            }
        }
    }

    async fn join(&self, order: JoinOrder, answer: Answer<Outcome>) -> Option<Member> {
        let mut order = order;
        if order.labels.is_empty() {
            order.labels = label_map(&self.args.labels);
        }
        if order.advertise.is_none() {
            order.advertise = self.advertise();
        }
        let joined = match identity::join(&self.home, &order).await {
            Ok(Joining::GiveUpFirst) => match self.home.forget() {
                // The agent's own identity is deleted now. If the join still conflicts, the local manager
                // belongs to another cluster, and the agent must not delete the manager's identity.
                Ok(()) => identity::join(&self.home, &order).await,
                Err(error) => Err(error.into()),
            },
            other => other,
        };
        match joined {
            Ok(Joining::New(member, warnings)) => {
                let outcome = Outcome {
                    membership: member.membership.clone(),
                    before: Before::New,
                    warnings,
                };
                answer_with(answer, Ok(outcome));
                Some(*member)
            }
            Ok(Joining::Already | Joining::GiveUpFirst) => {
                let words =
                    "the manager on this host belongs to another cluster: `shoal-manager leave` first";
                refuse(answer, words);
                None
            }
            Err(error) => {
                refuse(answer, &error.to_string());
                None
            }
        }
    }

    /// Stores the new identity. The old session has stopped, so it cannot overwrite the list of managers.
    fn reconnect(&self, joined: Joined, answer: Answer<Outcome>) -> Result<Option<Member>, DaemonError> {
        self.state.send_modify(|state| state.phase = Phase::Joining);
        let stored = self
            .home
            .keep(&joined.credentials, &joined.managers)
            .map(|()| Outcome {
                membership: self.home.membership(&joined.credentials, joined.managers),
                before: Before::Already,
                warnings: joined.warnings,
            });
        answer_with(
            answer,
            stored.map_err(|error| Status::internal(error.to_string())),
        );
        Ok(self.home.load()?)
    }

    fn advertise(&self) -> Option<String> {
        self.args.advertise.map(|address| address.to_string())
    }

    /// Runs as a member until the membership ends or the daemon stops. Cleans up the host if the membership
    /// has ended for good.
    async fn belong(&mut self, member: Member) -> Result<End, DaemonError> {
        let running = self.start(member)?;
        let end = self.follow(&running).await;
        match &end {
            End::Stopped => {
                running.stop_tasks_at_host_shutdown().await;
                running.stop().await;
            }
            End::Left(how, _) => {
                let patience = if *how == LeaveOrder::Forced {
                    FORCED
                } else {
                    ORDERLY
                };
                let cleared = running.clean_up(patience).await;
                let left = running.left(cleared);
                if *how == LeaveOrder::Orderly && cleared == Cleared::No {
                    running.stop().await;
                    return Ok(End::Stays(end.into_answer(), left));
                }
                self.forget(running).await?;
                return Ok(End::Gone(end.into_answer(), left));
            }
            End::Removed(words) => {
                let words = words.clone();
                self.state
                    .send_modify(|state| (state.phase, state.message) = (Phase::Removed, words));
                running.clean_up(ORDERLY).await;
                self.forget(running).await?;
            }
            End::Rejoin(..) => {
                running.clean_up(ORDERLY).await;
                self.forget(running).await?;
            }
            End::Reconnect(..) => running.stop().await,
            End::Gone(..) | End::Stays(..) => {}
        }
        Ok(end)
    }

    async fn forget(&self, running: Running) -> Result<(), DaemonError> {
        let store = running.store.clone();
        running.stop().await;
        // Delete the secret and config files even if a container remains, because it is no longer a task.
        if let Err(error) = self.files.sweep(&BTreeSet::new()) {
            tracing::error!(%error, "files of tasks could not be removed");
        }
        store.forget()?;
        self.home.forget()?;
        Ok(())
    }

    fn start(&self, member: Member) -> Result<Running, DaemonError> {
        let membership = member.membership;
        let node = membership.node.ok_or(IdentityError::NoNode)?;
        let store = Store::new(&self.args.host.data_dir.join("agent"));
        let saved = store.load()?;
        let boot = fs::read_to_string(BOOT_ID_FILE).map(|text| text.trim().to_owned());
        let facts = NodeFacts {
            cluster: membership.cluster,
            node,
            epoch: saved.epoch,
            boot: boot.map_err(DataDirError::at(BOOT_ID_FILE.as_ref()))?,
            hostname: self.home.hostname.clone(),
            os: std::env::consts::OS.to_owned(),
            arch: std::env::consts::ARCH.to_owned(),
            ipv6: Ipv6::of_host(),
            things: crate::things::Sources::of_host(self.args.resources.clone()),
        };
        let engine: Arc<dyn Engine> = Arc::new(
            DockerEngine::new(&self.args.engine)
                .with_pull_ledger(self.args.host.data_dir.join("agent/pulled-images.json")),
        );
        let contents = Contents::default();
        let parts = Parts {
            engine: Arc::clone(&engine),
            kernel: Arc::new(Linux::open()?),
            content: Arc::new(contents.clone()),
            files: self.files.clone(),
            store: store.clone(),
            facts: facts.clone(),
        };
        let (agent, handle) = Agent::new(parts, saved);
        let (stop, stopped) = watch::channel(false);
        let agent = tokio::spawn(agent.run(stopped.clone()));
        let (shown, shown_seen) = watch::channel(Shown::default());
        let managers = Arc::new(Mutex::new(membership.managers.clone()));
        let link = Link {
            live: LiveCredentials::new(member.credentials),
            folder: self.home.folder.clone(),
            machine: self.home.machine,
            facts,
            engine,
            agent: handle.clone(),
            advertise: self.advertise().unwrap_or_default(),
            managers,
            contents,
            manager_socket: self.args.manager_socket.clone(),
            renew: Arc::default(),
            shown,
        };
        let ended = CancellationToken::new();
        let on_end = ended.clone().drop_guard();
        tokio::spawn(session::export_usage(&link, ended.clone()));
        let session = tokio::spawn(session::run(link, stopped).inspect(move |_| drop(on_end)));
        Ok(Running {
            membership,
            store,
            handle,
            stop,
            agent,
            session,
            ended,
            shown: shown_seen,
        })
    }

    /// Publishes the daemon's status and handles local requests until an event ends or interrupts the
    /// membership.
    async fn follow(&mut self, running: &Running) -> End {
        let (mut shown, mut progress) = (running.shown.clone(), running.handle.progress.clone());
        loop {
            self.show(running);
            tokio::select! {
                () = self.stop.cancelled() => return End::Stopped,
                Ok(()) = progress.changed() => {}
                Ok(()) = shown.changed() => {}
                // The session task exits by itself only when the node is removed.
                () = running.ended.cancelled() => return End::Removed(running.last_words()),
                Some(order) = self.orders.recv() => match order {
                    Order::Init(..) | Order::Unlock(..) | Order::Recover(..) | Order::Restore(..) => order.refuse(FOR_MANAGERS),
                    Order::Leave(how, answer) => return End::Left(how, answer),
                    Order::Reconnect(order, answer) => match identity::reconnect(&self.home, &order).await {
                        Ok(joined) => return End::Reconnect(Box::new(joined), answer),
                        Err(error) => refuse(answer, &error.to_string()),
                    },
                    Order::Join(order, answer) => match identity::join(&self.home, &order).await {
                        Ok(Joining::GiveUpFirst) => return End::Rejoin(order, answer),
                        Ok(Joining::Already | Joining::New(..)) => {
                            answer_with(answer, Ok(running.outcome()));
                        }
                        Err(error) => refuse(answer, &error.to_string()),
                    },
                },
            }
        }
    }

    fn show(&self, running: &Running) {
        let shown = running.shown.borrow().clone();
        self.state.send_replace(DaemonState {
            phase: if shown.manager.is_empty() {
                Phase::Joining
            } else {
                Phase::Running
            },
            membership: Some(running.membership.clone()),
            message: Some(shown.message)
                .filter(|said| !said.is_empty())
                .unwrap_or_else(|| running.handle.progress.borrow().network.note().to_owned()),
            problems: running.problems(),
        });
    }
}

/// The background tasks and handles of an active membership.
struct Running {
    membership: Membership,
    store: Store,
    handle: AgentHandle,
    stop: watch::Sender<bool>,
    agent: JoinHandle<()>,
    session: JoinHandle<Ended>,
    /// Cancelled when the session task ends.
    ended: CancellationToken,
    shown: watch::Receiver<Shown>,
}

impl Running {
    /// Returns the response to a join request for the cluster that the node is already in.
    fn outcome(&self) -> Outcome {
        Outcome {
            membership: self.membership.clone(),
            before: Before::Already,
            warnings: Vec::new(),
        }
    }

    fn problems(&self) -> Vec<String> {
        let progress = self.handle.progress.borrow();
        let silent = (!progress.engine_answers).then(|| "the Docker Engine does not answer".to_owned());
        silent
            .into_iter()
            .chain(progress.network.problems.iter().cloned())
            .collect()
    }

    fn last_words(&self) -> String {
        let words = self.shown.borrow().message.clone();
        if words.is_empty() {
            "node was removed from the cluster".to_owned()
        } else {
            words
        }
    }

    /// Ends the session, then removes the cluster's containers, networks and files and waits until they are
    /// gone or a timeout expires.
    async fn clean_up(&self, patience: Patience) -> Cleared {
        self.session.abort();
        self.handle.say(Word::RemoveAll);
        let cleared = patience.wait(self.handle.progress.clone()).await;
        for left in self.left(cleared) {
            tracing::error!("{left}");
        }
        cleared
    }

    fn left(&self, cleared: Cleared) -> Vec<String> {
        match cleared {
            Cleared::Yes => Vec::new(),
            Cleared::No => vec![leave::left(
                &self.handle.progress.borrow(),
                self.membership.cluster,
            )],
        }
    }

    async fn stop_tasks_at_host_shutdown(&self) {
        if shutdown::host_is_stopping().await {
            tracing::info!("the host is shutting down; stopping all tasks");
            let has_session = !self.shown.borrow().manager.is_empty();
            shutdown::stop_tasks(&self.handle, has_session).await;
        } else {
            tracing::info!("stopping; containers keep running");
        }
    }

    async fn stop(self) {
        self.stop.send_replace(true);
        // The session may have been aborted, so a join error is expected.
        self.session.await.ok();
        self.agent.await.ok();
    }
}

const FOR_MANAGERS: &str =
    "this is the agent's socket: only `shoal-manager` founds, unlocks, recovers or restores a cluster";
