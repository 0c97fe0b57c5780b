//! Runs a program of the host, such as `nft` or `iptables`, with a timeout.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

/// Timeout for one command.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Failure to run a program. Each variant starts with the program's name.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// The program could not be run.
    #[error("cannot run {0}: {1}")]
    Spawn(String, io::Error),
    /// The program exited with this error output. Only the first line is displayed, because nft repeats its
    /// error for every line of a transaction.
    #[error("{0} failed: {line}", line = .1.lines().next().unwrap_or_default())]
    Failed(String, String),
    /// The program timed out.
    #[error("{0} timed out after {TIMEOUT:?}")]
    Timeout(String),
}

/// Runs a program with `input` on its stdin, and returns its stdout. `on_spawn` receives the process id.
///
/// Fails if the program cannot be run, exits with an error or times out.
pub async fn run(
    program: &str,
    arguments: &[&str],
    input: &str,
    on_spawn: impl FnOnce(u32),
) -> Result<String, CommandError> {
    let spawn_error = |error| CommandError::Spawn(program.to_owned(), error);
    let mut child = Command::new(program)
        .args(arguments)
        // systemctl would send its own exit status in the agent's name.
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(spawn_error)?;
    if let Some(pid) = child.id() {
        on_spawn(pid);
    }
    let mut stdin = child.stdin.take().expect("stdin is piped");
    let exchange = async {
        let written = stdin.write_all(input.as_bytes()).await;
        drop(stdin);
        (written, child.wait_with_output().await)
    };
    let finished = tokio::time::timeout(TIMEOUT, exchange).await;
    let (written, output) = finished.map_err(|_| CommandError::Timeout(program.to_owned()))?;
    let output = output.map_err(spawn_error)?;
    // If the program exits early, its error output is more useful than the failed write.
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(CommandError::Failed(program.to_owned(), stderr.trim().to_owned()));
    }
    written.map_err(spawn_error)?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
