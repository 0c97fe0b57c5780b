//! `--timeout` for commands that wait for one operation, and show no progress of tasks.

use std::time::Duration;

use clap::Args;

use crate::exit::{Ends, Exit};
use crate::values::{duration_ms, show_duration};

// A doc comment here would become the help text of every command that uses it.
#[expect(missing_docs, reason = "clap would print it")]
#[derive(Debug, Args)]
pub struct Timed<A: Args> {
    #[command(flatten)]
    args: A,
    /// Stop waiting after so long, with exit code 4
    #[arg(long, value_name = "DURATION", value_parser = duration_ms)]
    timeout: Option<u64>,
}

impl<A: Args> Timed<A> {
    /// Runs a command with its own arguments, until it ends or the time is up.
    pub(super) async fn run<F>(self, command: impl FnOnce(A) -> F) -> anyhow::Result<Exit>
    where
        F: Future<Output = anyhow::Result<Exit>>,
    {
        within(self.timeout, command(self.args)).await
    }
}

/// Fails with [`Exit::TimedOut`] if `operation` takes longer than `limit_ms`.
pub(super) async fn within<T>(
    limit_ms: Option<u64>,
    operation: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let Some(limit_ms) = limit_ms else {
        return operation.await;
    };
    let ended = tokio::time::timeout(Duration::from_millis(limit_ms), operation).await;
    ended.unwrap_or_else(|_elapsed| {
        let message = format!(
            "not done after {}; a change that the cluster has accepted goes on",
            show_duration(limit_ms)
        );
        Err(Ends::with(Exit::TimedOut, message))
    })
}
