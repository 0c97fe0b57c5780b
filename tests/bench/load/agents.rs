//! Runs many agents in one process. Each uses the real main loop, session and heartbeat, with a fake Engine
//! and a fake kernel.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use futures::{StreamExt as _, TryStreamExt as _};
use shoal_agent::engine::fake::{FakeCore, FakeEngine};
use shoal_agent::fake_host::join;
use shoal_agent::session::{self};
use shoal_daemon::command::{ExistingMembership, JoinCommand};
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
            FakeEngine::new(FakeCore::new(&[IMAGE])),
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
