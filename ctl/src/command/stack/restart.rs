//! `shoal stack restart`, `stop` and `start`. A restart replaces the tasks according to each service's update
//! policy. A stop scales the services to zero, and a start restores their replica counts.

use clap::Args;

use super::deploy::print_result;
use super::history::goals;
use crate::client::StackRunState;
use crate::command::warn;
use crate::exit::Exit;
use crate::session::Session;
use crate::wait::{self, WaitArgs};

/// Arguments of `stack restart`.
#[derive(Debug, Args)]
pub struct StackRestartArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// Stack name
    stack: String,
    /// Only these services of the stack, such as web or shop_web
    services: Vec<String>,
}

pub(super) async fn run(session: &Session, args: StackRestartArgs) -> anyhow::Result<Exit> {
    args.wait.run(restart(session, args)).await
}

async fn restart(session: &Session, args: StackRestartArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let result = cluster.restart_stack(&args.stack, args.services).await?;
    warn(&result.warnings);
    print_result(&args.stack, &result, args.wait.format);
    wait::all(&mut cluster, goals(&result), args.wait).await
}

/// Arguments of `stack stop` and `stack start`.
#[derive(Debug, Args)]
pub struct StackStopArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// Stack name
    stack: String,
    /// Only these services of the stack, such as web or shop_web
    services: Vec<String>,
}

pub(super) async fn stop_or_start(
    session: &Session,
    args: StackStopArgs,
    state: StackRunState,
) -> anyhow::Result<Exit> {
    args.wait.run(set_run_state(session, args, state)).await
}

async fn set_run_state(session: &Session, args: StackStopArgs, state: StackRunState) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let result = cluster
        .set_stack_run_state(&args.stack, args.services, state)
        .await?;
    warn(&result.warnings);
    print_result(&args.stack, &result, args.wait.format);
    wait::all(&mut cluster, goals(&result), args.wait).await
}
