//! `shoal stack restart`, `stop` and `start`. A restart replaces the tasks according to each service's update
//! policy. A stop scales the services to zero, and a start restores their replica counts.

use clap::Args;

use super::stack_deploy::tell;
use super::stack_history::goals;
use super::warn;
use crate::client::Presence;
use crate::exit::Exit;
use crate::session::Session;
use crate::wait::{self, WaitArgs};

/// Arguments of `stack restart`.
#[derive(Debug, Args)]
pub struct RestartArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// Stack name
    stack: String,
    /// Only these services of the stack, such as web or shop_web
    services: Vec<String>,
}

pub(super) async fn run(session: &Session, args: RestartArgs) -> anyhow::Result<Exit> {
    args.wait.carry_out(restart(session, args)).await
}

async fn restart(session: &Session, args: RestartArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let done = cluster.restart_stack(&args.stack, args.services).await?;
    warn(&done.warnings);
    tell(&args.stack, &done, args.wait.format);
    wait::all(&mut cluster, goals(&done), args.wait).await
}

/// Arguments of `stack stop` and `stack start`.
#[derive(Debug, Args)]
pub struct StopArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// Stack name
    stack: String,
    /// Only these services of the stack, such as web or shop_web
    services: Vec<String>,
}

pub(super) async fn stop(session: &Session, args: StopArgs, presence: Presence) -> anyhow::Result<Exit> {
    args.wait.carry_out(change(session, args, presence)).await
}

async fn change(session: &Session, args: StopArgs, presence: Presence) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let done = cluster.stop_stack(&args.stack, args.services, presence).await?;
    warn(&done.warnings);
    tell(&args.stack, &done, args.wait.format);
    wait::all(&mut cluster, goals(&done), args.wait).await
}
