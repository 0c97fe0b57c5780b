//! Confirmation prompt for commands that cannot be undone. Without a terminal, `--force` is required.

use std::io::{BufRead, BufReader, IsTerminal as _, Write as _};

use clap::Args;
use shoal_client::exit::{Exit, ExitError, usage_error};
use shoal_client::ssh::open_terminal;

/// The option that skips the confirmation prompt.
#[derive(Debug, Clone, Copy, Args)]
pub struct ConfirmArgs {
    /// Do not prompt for confirmation
    #[arg(short, long, visible_alias = "yes", visible_short_alias = 'y')]
    pub force: bool,
}

impl ConfirmArgs {
    /// Prompts the user to confirm the action described by `description`, unless `--force` is set.
    ///
    /// Fails if the user declines or presses Ctrl-C, or standard input is not a terminal.
    pub async fn confirm(self, description: &str) -> anyhow::Result<()> {
        if self.force {
            return Ok(());
        }
        ask(description, "--force").await
    }
}

/// Prompts for confirmation. Without a terminal, the error names the `flag` that confirms instead.
pub async fn ask(description: &str, flag: &str) -> anyhow::Result<()> {
    if !std::io::stdin().is_terminal() {
        return Err(usage_error(format!(
            "{description}: no terminal to confirm on; pass {flag}"
        )));
    }
    prompt(description).await
}

/// Prompts for confirmation on standard input, which must be a terminal.
pub async fn prompt(description: &str) -> anyhow::Result<()> {
    let question = format!("{description}. Continue? [y/N] ");
    // Standard error may be redirected, so it serves only a process without a controlling terminal.
    match open_terminal() {
        Ok(mut terminal) => terminal.write_all(question.as_bytes())?,
        Err(_) => std::io::stderr().write_all(question.as_bytes())?,
    }
    read_confirmation(BufReader::new(std::io::stdin())).await
}

/// Reads one line and succeeds only if it is `y` or `yes`.
async fn read_confirmation(mut input: impl BufRead + Send + 'static) -> anyhow::Result<()> {
    // Read on a separate thread, because a blocking read would prevent handling Ctrl-C.
    let reading = tokio::task::spawn_blocking(move || {
        let mut line = String::new();
        input.read_line(&mut line).map(|_| line)
    });
    let line = tokio::select! {
        line = reading => line??,
        _ = tokio::signal::ctrl_c() => {
            anstream::eprintln!();
            return Err(ExitError::with(Exit::Interrupted, "interrupted; no changes made"));
        }
    };
    if ["y", "yes"].contains(&line.trim().to_lowercase().as_str()) {
        return Ok(());
    }
    anyhow::bail!("cancelled; no changes made")
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use std::io::BufReader;
    use std::time::Duration;

    use rustix::process::{Signal, getpid, kill_process};
    use shoal_client::exit::{self, Exit};
    use tokio::signal::unix::{SignalKind, signal};

    use super::read_confirmation;

    #[tokio::test]
    async fn accepts_only_yes_and_handles_ctrl_c() {
        read_confirmation("y\n".as_bytes()).await.unwrap();
        let declined = read_confirmation("\n".as_bytes()).await.unwrap_err();
        assert_eq!(exit::from_error(&declined), Exit::Failure);

        // Install a handler so that SIGINT does not kill the test process.
        let _handler = signal(SignalKind::interrupt()).unwrap();
        let (idle_writer, input) = std::os::unix::net::UnixStream::pair().unwrap();
        let mut prompt = std::pin::pin!(read_confirmation(BufReader::new(input)));
        // The prompt never gets a line. Send SIGINT repeatedly, because it may not be listening for it yet.
        let interrupted = loop {
            tokio::select! {
                interrupted = &mut prompt => break interrupted.unwrap_err(),
                () = tokio::time::sleep(Duration::from_millis(10)) => {
                    kill_process(getpid(), Signal::INT).unwrap();
                }
            }
        };
        assert_eq!(exit::from_error(&interrupted), Exit::Interrupted);
        drop(idle_writer);
    }
}
