//! The `--timeout` flag for commands that wait for a single operation and show no task progress.

use std::time::Duration;

use clap::Args;
use shoal_client::exit::{Exit, ExitError};
use shoal_text::values::{format_duration, parse_duration_ms};

// A doc comment here would become the help text of every command that uses it.
#[derive(Debug, Args)]
pub struct WithTimeout<A: Args> {
    #[command(flatten)]
    pub(crate) args: A,
    /// Maximum time to wait; exits with code 4 on timeout
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    timeout: Option<u64>,
}

impl<A: Args> WithTimeout<A> {
    /// Runs `command` with the wrapped arguments, subject to the timeout.
    pub(super) async fn run<F>(self, command: impl FnOnce(A) -> F) -> anyhow::Result<Exit>
    where
        F: Future<Output = anyhow::Result<Exit>>,
    {
        with_timeout(self.timeout, command(self.args)).await
    }
}

/// Fails with [`Exit::TimedOut`] if `operation` takes longer than `limit_ms`.
pub(super) async fn with_timeout<T>(
    limit_ms: Option<u64>,
    operation: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let Some(limit_ms) = limit_ms else {
        return operation.await;
    };
    let result = tokio::time::timeout(Duration::from_millis(limit_ms), operation).await;
    result.unwrap_or_else(|_elapsed| {
        let message = format!(
            "timed out after {}; any change that the cluster has accepted continues in the background",
            format_duration(limit_ms)
        );
        Err(ExitError::with(Exit::TimedOut, message))
    })
}
