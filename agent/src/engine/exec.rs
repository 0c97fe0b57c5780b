//! Commands that run in an existing container (`docker exec`): their input, output and exit code.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use shoal_proto::command::CommandSpec;
use tokio::io::AsyncWrite;

use super::{Engine, EngineResult};

/// Initial interval for polling the exit code, which the Engine has only a moment after the output ends. It
/// doubles up to `LOOK_LAST`.
const LOOK_FIRST: Duration = Duration::from_millis(10);
const LOOK_LAST: Duration = Duration::from_secs(1);
/// Number of trailing output bytes that `run` keeps.
const TOLD_MAX: usize = 1_000;

/// A started command. Fetch its exit code after the output has ended.
pub struct Execution {
    /// The Engine's exec id.
    pub id: String,
    /// The command's output. Empty for a detached command.
    pub output: BoxStream<'static, EngineResult<Output>>,
    /// The command's standard input, or `None` if it has none. Shutting it down sends EOF.
    pub input: Option<Pin<Box<dyn AsyncWrite + Send>>>,
}

/// A chunk of a command's output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Output {
    /// Whether the chunk is from stderr. With a terminal, all output is on stdout.
    pub stderr: bool,
    /// The raw bytes.
    pub bytes: Bytes,
}

impl fmt::Debug for Execution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Execution")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

/// The result of a command that ran to completion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ended {
    /// The exit code.
    pub code: i64,
    /// The tail of the output, with stdout and stderr combined.
    pub said: String,
}

/// Runs a command in a container and waits for it to exit. Dropping the future terminates the command.
///
/// # Errors
/// Fails if the Engine cannot start the command, loses track of it, or is unreachable.
pub async fn run(engine: &Arc<dyn Engine>, container: &str, command: &CommandSpec) -> EngineResult<Ended> {
    let mut execution = engine.exec(container, command).await?;
    let tied = Tied::new(engine, &execution);
    let mut said = Vec::new();
    while let Some(piece) = execution.output.next().await {
        said.extend_from_slice(&piece?.bytes);
        let more = said.len().saturating_sub(TOLD_MAX);
        said.drain(..more);
    }
    let code = tied.end().await?;
    let said = String::from_utf8_lossy(&said).trim().to_owned();
    Ok(Ended { code, said })
}

/// A guard that terminates a command when dropped, unless the command has exited.
pub struct Tied {
    engine: Arc<dyn Engine>,
    id: String,
    has_ended: bool,
}

impl Tied {
    /// Creates a guard for a started command.
    #[must_use]
    pub fn new(engine: &Arc<dyn Engine>, execution: &Execution) -> Self {
        Self {
            engine: Arc::clone(engine),
            id: execution.id.clone(),
            has_ended: false,
        }
    }

    /// Waits for the command to exit and returns its exit code. A command may keep running after it closes
    /// its output.
    ///
    /// # Errors
    /// Fails if the Engine no longer knows the command, or is unreachable.
    pub async fn end(mut self) -> EngineResult<i64> {
        let mut pause = LOOK_FIRST;
        loop {
            if let Some(code) = self.engine.exit_code(&self.id).await? {
                self.has_ended = true;
                return Ok(code);
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LOOK_LAST);
        }
    }
}

impl Drop for Tied {
    fn drop(&mut self) {
        // Without a runtime the agent is exiting. The command then runs until its task stops.
        let (false, Ok(runtime)) = (self.has_ended, tokio::runtime::Handle::try_current()) else {
            return;
        };
        let (engine, id) = (Arc::clone(&self.engine), self.id.clone());
        runtime.spawn(async move {
            if let Err(error) = engine.hang_up(&id).await {
                tracing::warn!(%error, "a command whose operator is gone may run on");
            }
        });
    }
}
