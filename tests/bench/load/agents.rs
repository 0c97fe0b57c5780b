//! Runs many agents in one process. Each uses the real main loop, session and heartbeat, with a fake Engine
//! and a fake kernel.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use futures::{StreamExt as _, TryStreamExt as _};
use shoal_agent::agent::{Agent, AgentDeps};
use shoal_agent::engine::fake::{FakeCore, FakeEngine};
use shoal_agent::network::ipv6::Ipv6State;
use shoal_agent::network::kernel::fake::FakeKernel;
use shoal_agent::secrets::SecretFiles;
use shoal_agent::session::{self, ContentFetcher, SessionContext, SessionStatus};
use shoal_agent::task::generic_resources::ResourceSources;
use shoal_agent::task::plan::NodeInfo;
use shoal_agent::task::store::{PersistedState, StateStore};
use shoal_daemon::command::{ExistingMembership, JoinCommand};
use shoal_daemon::identity_store::IdentityStore;
use shoal_daemon::kind::DaemonKind;
use shoal_identity::{IdentityDir, LiveCredentials};
use shoal_proto::digest::Digest;
use tokio::sync::watch;

use crate::managers::IMAGE;

/// Spreads the agents' periodic work over time, as on separate hosts.
pub(crate) const START_INTERVAL: Duration = Duration::from_millis(30);
/// Maximum number of concurrent joins, and of sessions that are opening.
const JOINS_MAX: usize = 16;
/// The advertised address of agent 0.
const FIRST_HOST: Ipv4Addr = Ipv4Addr::new(127, 1, 0, 1);

#[derive(Debug, Args)]
pub(crate) struct AgentsArguments {
    directory: PathBuf,
    manager: String,
    token: String,
    first: u32,
    end: u32,
    #[arg(long)]
    no_overlay: bool,
}

/// Joins the agents numbered `first..end` to the cluster, and runs them until the process is killed.
pub(crate) async fn run(arguments: &AgentsArguments) -> Result<()> {
    let join_request = JoinCommand {
        address: arguments.manager.clone(),
        token: arguments.token.parse()?,
        labels: Default::default(),
        advertise: None,
        existing: ExistingMembership::Keep,
    };
    let (_stop, stopped) = watch::channel(false);
    let joins = futures::stream::iter(arguments.first..arguments.end).map(async |number| {
        // A node that advertises an IPv6 address is not an overlay peer.
        let advertise = if arguments.no_overlay {
            "::1".to_owned()
        } else {
            Ipv4Addr::from(FIRST_HOST.to_bits() + number).to_string()
        };
        join(
            &arguments.directory,
            format!("node-{number}"),
            &join_request,
            advertise,
        )
        .await
    });
    // Every agent processes each later arrival, which would overload the shared machine. So all agents join
    // before the first session opens, and all sessions open before the first main loop starts.
    let (agents, contexts): (Vec<_>, Vec<_>) = joins.buffer_unordered(JOINS_MAX).try_collect().await?;
    let sessions = futures::stream::iter(contexts).for_each_concurrent(JOINS_MAX, async |context| {
        let mut status = context.session_status.subscribe();
        tokio::spawn(session::run(context, stopped.clone()));
        status.changed().await.ok();
    });
    sessions.await;
    for agent in agents {
        tokio::spawn(agent.run(stopped.clone()));
        tokio::time::sleep(START_INTERVAL).await;
    }
    std::future::pending().await
}

/// Joins the cluster and returns the agent's main loop and the context for its session.
async fn join(
    root: &Path,
    hostname: String,
    join_request: &JoinCommand,
    advertise: String,
) -> Result<(Agent, SessionContext)> {
    let directory = root.join(&hostname);
    std::fs::create_dir_all(&directory)?;
    let identity_store = IdentityStore {
        kind: DaemonKind::Agent,
        dir: IdentityDir::new(directory.join("identity")),
        machine: Some(Digest::of(hostname.as_bytes())),
        hostname: hostname.clone(),
        sibling_socket: None,
    };
    let (member, _) = identity_store.join(join_request, advertise.clone()).await?;
    let node_info = NodeInfo {
        cluster: member.membership.cluster,
        node: member.membership.node.context("the certificate has no node id")?,
        epoch: 0,
        boot: hostname.clone(),
        hostname,
        os: "linux".to_owned(),
        arch: std::env::consts::ARCH.to_owned(),
        ipv6: Ipv6State::Enabled,
        resource_sources: ResourceSources::with_file(directory.join("resources")),
    };
    let engine = Arc::new(FakeEngine::new(FakeCore::new(&[IMAGE])));
    let contents = ContentFetcher::default();
    let deps = AgentDeps {
        docker_sockets: None,
        engine: engine.clone(),
        kernel: Arc::new(FakeKernel::default()),
        content: Arc::new(contents.clone()),
        files: SecretFiles::new(directory.join("secrets"), directory.join("configs")),
        store: StateStore::in_memory(&directory),
        node_info: node_info.clone(),
    };
    let (agent, handle) = Agent::new(deps, PersistedState::default());
    let context = SessionContext {
        credentials: LiveCredentials::new(member.credentials),
        identity_dir: identity_store.dir,
        machine: identity_store.machine,
        node_info,
        engine,
        agent: handle,
        advertise,
        managers: Arc::new(Mutex::new(member.membership.managers)),
        contents,
        manager_socket: directory.join("manager.sock"),
        renew: Arc::default(),
        session_status: watch::Sender::new(SessionStatus::default()),
    };
    Ok((agent, context))
}
