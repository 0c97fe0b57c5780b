//! The options of commands that wait, and the last line that such a command prints.

use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use crate::exit::{self, Exit};
use crate::render::output::{Format, say};
use crate::values::duration_ms;

const DEFAULT_TIMEOUT_MS: u64 = 10 * 60 * 1_000;

/// Options of every command that waits.
#[derive(Debug, Clone, Copy, Args)]
pub struct WaitArgs {
    /// Return at once, without waiting until it is done
    #[arg(short, long)]
    pub detach: bool,
    /// Show no progress
    #[arg(short, long)]
    pub quiet: bool,
    /// text, or json: one object per line on standard output, the last with the outcome
    #[arg(
        long,
        value_name = "FORMAT",
        default_value = "text",
        hide_possible_values = true
    )]
    pub format: Format,
    /// Stop waiting after so long without progress; it goes on in the cluster [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = duration_ms)]
    timeout: Option<u64>,
    /// Fail once tasks have kept crashing for so long while nothing else is left to wait for
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = duration_ms)]
    crash_timeout: u64,
}

impl WaitArgs {
    /// How long to wait without progress, in milliseconds.
    #[must_use]
    pub fn timeout_ms(&self) -> u64 {
        self.timeout.unwrap_or(DEFAULT_TIMEOUT_MS)
    }

    /// As [`Self::timeout_ms`], without the default.
    #[must_use]
    pub const fn given_timeout_ms(&self) -> Option<u64> {
        self.timeout
    }

    pub(super) const fn crash_timeout(&self) -> Duration {
        Duration::from_millis(self.crash_timeout)
    }

    /// Prints the word that ends a successful wait.
    pub fn print_done(&self, word: Option<&str>) {
        if let Some(word) = word.filter(|_| !self.detach && !self.quiet && self.format == Format::Table) {
            anstream::eprintln!("{word}");
        }
    }

    /// Prints what was accepted, such as an id, line by line.
    pub fn say(&self, text: &str) {
        match self.format {
            Format::Table => drop(say(text)),
            Format::Json => {
                for line in text.lines() {
                    say(&format!("{}\n", json!({"Type": "accepted", "Message": line})));
                }
            }
        }
    }

    /// Ignores `--detach` in a dry run, which has nothing to wait for.
    #[must_use]
    pub const fn only_planned_if(mut self, dry_run: bool) -> Self {
        self.detach = self.detach && !dry_run;
        self
    }

    /// Runs a command that may wait. With `--format json`, the last line is its outcome, however it ends.
    ///
    /// # Errors
    /// If the command fails or is interrupted.
    pub async fn carry_out(
        self,
        command: impl Future<Output = anyhow::Result<Exit>>,
    ) -> anyhow::Result<Exit> {
        let ended = tokio::select! {
            // The command's own message about an interruption takes precedence.
            biased;
            ended = command => ended,
            _ = tokio::signal::ctrl_c() => Err(exit::interrupted()),
        };
        if self.format == Format::Json {
            say(&format!("{}\n", outcome(&ended, self.detach)));
        }
        ended
    }
}

/// The last line for programs.
pub(super) fn outcome(ended: &anyhow::Result<Exit>, is_detached: bool) -> Value {
    let (exit, message) = match ended {
        Ok(exit) if is_detached => (*exit, "accepted, and not waited for".to_owned()),
        Ok(exit) => (*exit, String::new()),
        Err(error) => (exit::of(error), format!("{error:#}")),
    };
    json!({"Type": "outcome", "ExitCode": exit.code(), "Message": message})
}
