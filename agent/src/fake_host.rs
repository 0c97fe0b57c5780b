//! An agent with the real main loop and session, over a fake Engine and a fake kernel. Many fit into one process.

use std::path::Path;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result};
use shoal_daemon::command::JoinCommand;
use shoal_daemon::identity_store::IdentityStore;
use shoal_daemon::kind::DaemonKind;
use shoal_identity::{IdentityDir, LiveCredentials};
use shoal_proto::digest::Digest;
use tokio::sync::watch;

use crate::agent::{Agent, AgentDeps};
use crate::engine::fake::FakeEngine;
use crate::network::ipv6::Ipv6State;
use crate::network::kernel::fake::FakeKernel;
use crate::secrets::SecretFiles;
use crate::session::{ContentFetcher, SessionContext, SessionStatus};
use crate::task::generic_resources::ResourceSources;
use crate::task::plan::NodeInfo;
use crate::task::store::{PersistedState, StateStore};

/// Joins the cluster and returns the agent's main loop and the context for its session.
pub async fn join(
    root: &Path,
    hostname: String,
    join_request: &JoinCommand,
    advertise: String,
    engine: FakeEngine,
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
    let engine = Arc::new(engine);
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
