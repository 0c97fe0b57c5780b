//! Confirmation prompt for commands that delete data permanently. Without a terminal, `--force` is required.

use std::io::{BufRead, BufReader, IsTerminal as _, Write as _};

use clap::Args;

use crate::exit::{Ends, Exit};

/// The option that skips the confirmation prompt.
#[derive(Debug, Clone, Copy, Args)]
pub struct ConfirmArgs {
    /// Do not prompt for confirmation before deleting data
    #[arg(short, long, visible_alias = "yes", visible_short_alias = 'y')]
    force: bool,
}

impl ConfirmArgs {
    /// Prompts the user to confirm the action described by `will`, unless `--force` is set.
    ///
    /// # Errors
    /// If the user declines or presses Ctrl-C, or standard input is not a terminal.
    pub async fn confirm(self, will: &str) -> anyhow::Result<()> {
        if self.force {
            return Ok(());
        }
        if !std::io::stdin().is_terminal() {
            let message = format!("{will}: say --force where nobody can be asked");
            return Err(Ends::with(Exit::Usage, message));
        }
        anstream::eprint!("{will}. Go on? [y/N] ");
        std::io::stderr().flush()?;
        answer(BufReader::new(std::io::stdin())).await
    }
}

/// Reads one line and succeeds only if it is `y` or `yes`.
async fn answer(mut from: impl BufRead + Send + 'static) -> anyhow::Result<()> {
    // Read on a separate thread, because a blocking read would prevent handling Ctrl-C.
    let reading = tokio::task::spawn_blocking(move || {
        let mut line = String::new();
        from.read_line(&mut line).map(|_| line)
    });
    let line = tokio::select! {
        line = reading => line??,
        _ = tokio::signal::ctrl_c() => {
            anstream::eprintln!();
            return Err(Ends::with(Exit::Interrupted, "interrupted, nothing was removed"));
        }
    };
    if ["y", "yes"].contains(&line.trim().to_lowercase().as_str()) {
        return Ok(());
    }
    Err(Ends::with(Exit::Refused, "nothing was removed"))
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use std::io::BufReader;
    use std::time::Duration;

    use rustix::process::{Signal, getpid, kill_process};
    use tokio::signal::unix::{SignalKind, signal};

    use super::answer;
    use crate::exit::{self, Exit};

    #[tokio::test]
    async fn only_yes_is_yes_and_an_interruption_is_heard_before_any_answer() {
        answer("y\n".as_bytes()).await.unwrap();
        let no = answer("\n".as_bytes()).await.unwrap_err();
        assert_eq!(exit::of(&no), Exit::Refused);

        // Install a handler so that SIGINT does not kill the test process.
        let _heard = signal(SignalKind::interrupt()).unwrap();
        let (nobody_types, keys) = std::os::unix::net::UnixStream::pair().unwrap();
        let mut asked = std::pin::pin!(answer(BufReader::new(keys)));
        let stopped = loop {
            tokio::select! {
                stopped = &mut asked => break stopped.unwrap_err(),
                () = tokio::time::sleep(Duration::from_millis(10)) => {
                    kill_process(getpid(), Signal::INT).unwrap();
                }
            }
        };
        assert_eq!(exit::of(&stopped), Exit::Interrupted);
        drop(nobody_types);
    }
}
