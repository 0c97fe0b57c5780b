//! `shoal stack restart`, `stop` and `start`. A restart replaces the tasks according to each service's update
//! policy. A stop scales the services to zero, and a start restores their replica counts.

use clap::Args;
use shoal_client::api::StackRunState;
use shoal_client::exit::Exit;
use shoal_client::session::Session;
use shoal_terminal::wait::{self, WaitArgs};

use super::deploy::print_result;
use super::history::goals;
use super::replicas;
use crate::command::warn;

/// Arguments of `stack restart`, `stack stop` and `stack start`.
#[derive(Debug, Args)]
pub struct StackRestartArgs {
    #[command(flatten)]
    pub(crate) wait: WaitArgs,
    /// Stack name
    pub(crate) stack: String,
    /// Only these services of the stack, such as web or shop_web
    pub(crate) services: Vec<String>,
}

/// Stops or starts the services, or restarts them if `state` is `None`.
pub(crate) async fn run(
    session: &Session,
    args: StackRestartArgs,
    state: Option<StackRunState>,
) -> anyhow::Result<Exit> {
    let StackRestartArgs {
        wait,
        stack,
        services,
    } = args;
    let change = async {
        let mut cluster = session.cluster().await?;
        let result = replicas::track_changes(&mut cluster, &stack, async |cluster| match state {
            Some(state) => cluster.set_stack_run_state(&stack, services, state).await,
            None => cluster.restart_stack(&stack, services).await,
        });
        let result = result.await?;
        warn(&result.warnings);
        print_result(&stack, &result, wait.format);
        wait::all(&mut cluster, goals(&result), wait).await
    };
    wait.run(change).await
}
