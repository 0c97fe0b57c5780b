//! Starts and stops the event loop and the session, which run while the host is a member of a cluster.

use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};

use futures::FutureExt as _;
use shoal_daemon::command::{DaemonPhase, DaemonState, MembershipChange, MembershipOutcome};
use shoal_daemon::data_dir::DataDirError;
use shoal_daemon::identity_store::Member;
use shoal_identity::{LiveCredentials, Membership};
use shoal_proto::id::{ClusterId, NodeId};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::identity::IdentityError;
use super::leave::{self, CleanupResult, FORCED, LeaveTimeouts};
use super::{Daemon, DaemonError, shutdown};
use crate::agent::{Agent, AgentDeps};
use crate::docker_socket::{DockerSockets, Managers};
use crate::engine::Engine;
use crate::engine::docker::DockerEngine;
use crate::handle::{AgentHandle, ManagerCommand};
use crate::network::ipv6::Ipv6State;
use crate::network::kernel::linux::LinuxKernel;
use crate::session::{self, ContentFetcher, SessionContext, SessionStatus};
use crate::task::generic_resources::ResourceSources;
use crate::task::plan::NodeInfo;
use crate::task::store::StateStore;

/// Holds a random id that changes with every boot.
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

/// The background tasks and handles of an active membership.
pub(super) struct ActiveMembership {
    membership: Membership,
    pub(super) store: StateStore,
    pub(super) handle: AgentHandle,
    stop: watch::Sender<bool>,
    agent: JoinHandle<()>,
    session: JoinHandle<()>,
    /// Cancelled when the session task ends.
    pub(super) session_ended: CancellationToken,
    pub(super) session_status: watch::Receiver<SessionStatus>,
}

impl Daemon {
    /// Spawns the agent's event loop and the session with a manager.
    pub(super) fn start(&self, member: Member) -> Result<ActiveMembership, DaemonError> {
        // Load the stored state and describe the host.
        let membership = member.membership;
        let node = membership.node.ok_or(IdentityError::NoNode)?;
        let store = StateStore::new(&self.args.host.data_dir.join("agent"));
        let saved = store.load()?;
        let node_info = self.node_info(membership.cluster, node, saved.epoch)?;
        let (session_status, session_status_rx) = watch::channel(SessionStatus::default());
        let managers = Managers {
            credentials: LiveCredentials::new(member.credentials),
            addresses: Arc::new(Mutex::new(membership.managers.clone())),
            session: session_status_rx.clone(),
            identity_dir: self.identity_store.dir.clone(),
        };

        // Spawn the event loop.
        let engine: Arc<dyn Engine> = Arc::new(
            DockerEngine::new(&self.args.engine)
                .with_pull_ledger(self.args.host.data_dir.join("agent/pulled-images.json")),
        );
        let contents = ContentFetcher::default();
        let deps = AgentDeps {
            engine: Arc::clone(&engine),
            kernel: Arc::new(LinuxKernel::open()?),
            content: Arc::new(contents.clone()),
            files: self.files.clone(),
            docker_sockets: Some(self.start_docker_sockets(managers.clone())?),
            store: store.clone(),
            node_info: node_info.clone(),
        };
        let (agent, handle) = Agent::new(deps, saved);
        let (stop, stop_rx) = watch::channel(false);
        let agent = tokio::spawn(agent.run(stop_rx.clone()));

        // Spawn the session.
        let context = SessionContext {
            credentials: managers.credentials,
            identity_dir: self.identity_store.dir.clone(),
            machine: self.identity_store.machine,
            node_info,
            engine,
            agent: handle.clone(),
            advertise: self.advertise().unwrap_or_default(),
            managers: managers.addresses,
            contents,
            manager_socket: self.args.manager_socket.clone(),
            renew: Arc::default(),
            session_status,
        };
        let session_ended = CancellationToken::new();
        let cancel_on_exit = session_ended.clone().drop_guard();
        tokio::spawn(session::export_usage(&context, session_ended.clone()));
        let session = tokio::spawn(session::run(context, stop_rx).inspect(move |_| drop(cancel_on_exit)));
        Ok(ActiveMembership {
            membership,
            store,
            handle,
            stop,
            agent,
            session,
            session_ended,
            session_status: session_status_rx,
        })
    }

    fn node_info(&self, cluster: ClusterId, node: NodeId, epoch: u64) -> Result<NodeInfo, DaemonError> {
        let boot = fs::read_to_string(BOOT_ID_FILE).map(|text| text.trim().to_owned());
        Ok(NodeInfo {
            cluster,
            node,
            epoch,
            boot: boot.map_err(DataDirError::at(BOOT_ID_FILE.as_ref()))?,
            hostname: self.identity_store.hostname.clone(),
            os: std::env::consts::OS.to_owned(),
            arch: std::env::consts::ARCH.to_owned(),
            ipv6: Ipv6State::detect(),
            resource_sources: ResourceSources::with_file(self.args.resources.clone()),
        })
    }

    /// Serves the Docker API in the directory of the control socket.
    fn start_docker_sockets(&self, managers: Managers) -> Result<DockerSockets, DaemonError> {
        let run_dir = self.args.socket.socket.parent().unwrap_or(Path::new("."));
        let engine_socket = self.args.engine.trim_start_matches("unix://").into();
        Ok(DockerSockets::start(run_dir, engine_socket, managers).map_err(DataDirError::at(run_dir))?)
    }
}

impl ActiveMembership {
    /// Returns the response to a join request for the cluster that the node is already in.
    pub(super) fn already_member_outcome(&self) -> MembershipOutcome {
        MembershipOutcome {
            membership: self.membership.clone(),
            change: MembershipChange::Unchanged,
            warnings: Vec::new(),
        }
    }

    /// Returns the status that the control socket and the health endpoint report.
    pub(super) fn state(&self) -> DaemonState {
        let session_status = self.session_status.borrow().clone();
        DaemonState {
            phase: if session_status.manager.is_empty() {
                DaemonPhase::Joining
            } else {
                DaemonPhase::Running
            },
            membership: Some(self.membership.clone()),
            message: Some(session_status.message)
                .filter(|text| !text.is_empty())
                .unwrap_or_else(|| self.handle.progress.borrow().network.note().to_owned()),
            problems: self.problems(),
        }
    }

    fn problems(&self) -> Vec<String> {
        let progress = self.handle.progress.borrow();
        let unreachable = (!progress.engine_reachable).then(|| "the Docker Engine is unreachable".to_owned());
        unreachable
            .into_iter()
            .chain(progress.network.problems.iter().cloned())
            .collect()
    }

    pub(super) fn removal_message(&self) -> String {
        let reason = self.session_status.borrow().message.clone();
        if reason.is_empty() {
            "node was removed from the cluster".to_owned()
        } else {
            reason
        }
    }

    /// Ends the session, then removes the cluster's containers, networks and files and waits until they are
    /// gone. If a timeout expires first, returns a message that describes the leftovers.
    pub(super) async fn clean_up(&self, timeouts: LeaveTimeouts) -> Option<String> {
        self.session.abort();
        self.handle.send(ManagerCommand::RemoveAll {
            forced: timeouts == FORCED,
        });
        if timeouts.wait(self.handle.progress.clone()).await == CleanupResult::Complete {
            return None;
        }
        let leftovers = leave::leftovers_message(&self.handle.progress.borrow(), self.membership.cluster);
        tracing::error!("{leftovers}");
        Some(leftovers)
    }

    pub(super) async fn stop_tasks_at_host_shutdown(&self) {
        let has_session = || !self.session_status.borrow().manager.is_empty();
        if shutdown::host_is_stopping().await {
            tracing::info!("the host is shutting down; stopping all tasks");
            shutdown::stop_tasks(&self.handle, has_session()).await;
        } else {
            tracing::info!("stopping; containers keep running");
            if has_session() {
                shutdown::announce_restart(&self.handle).await;
            }
        }
    }

    pub(super) async fn stop(self) {
        self.stop.send_replace(true);
        // The session may have been aborted, so a join error is expected.
        self.session.await.ok();
        self.agent.await.ok();
    }
}
