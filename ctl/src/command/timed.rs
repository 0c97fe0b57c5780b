//! The `--timeout` flag for commands that wait for a single operation and show no task progress.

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
    /// Maximum time to wait; exits with code 4 on timeout
    #[arg(long, value_name = "DURATION", value_parser = duration_ms)]
    timeout: Option<u64>,
}

impl<A: Args> Timed<A> {
    /// Runs `command` with the wrapped arguments, subject to the timeout.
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
