//! Serves `shoal exec`: runs an operator's command in a task's container and streams its input and output
//! over the bulk connection, followed by its exit code. An attached command is terminated if the connection
//! closes first.

use std::pin::Pin;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use shoal_proto::command::{CommandSpec, TerminalSize, Tie};
use shoal_proto::id::TaskId;
use shoal_proto::limits::PIECE_BYTES_MAX;
use shoal_proto::wire::{self, bulk_up::Message as Up};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;

use super::Link;
use super::bulk::{Input, Out, container_of, send};
use crate::engine::exec::{Output, Tied};
use crate::engine::{ContainerState, Engine, EngineResult};

pub(super) async fn run(
    link: &Link,
    out: &Out,
    request: u64,
    asked: wire::RunInTask,
    input: mpsc::Receiver<Input>,
) -> Result<(), String> {
    let task: TaskId = asked.task_id.parse().map_err(|error| format!("{error}"))?;
    let command = CommandSpec::try_from(asked.command.unwrap_or_default());
    let command = command.map_err(|error| error.to_string())?;
    let container = container_of(link, task).await?;
    if container.state != ContainerState::Running {
        return Err(format!("the container of task {task} does not run now"));
    }
    tracing::info!(
        operator = asked.operator, %task, command = ?command.words, user = command.user,
        privileged = command.privileged, "runs a command beside a task"
    );
    let asker = Asker { out, request };
    carry_out(&link.engine, &container.id, &command, asker, input).await
}

/// The destination of the responses to one request.
#[derive(Clone, Copy)]
struct Asker<'a> {
    out: &'a Out,
    request: u64,
}

/// Runs the command and relays its I/O until it exits or the client disconnects. A detached command is only
/// started.
async fn carry_out(
    engine: &Arc<dyn Engine>,
    container: &str,
    command: &CommandSpec,
    asker: Asker<'_>,
    input: mpsc::Receiver<Input>,
) -> Result<(), String> {
    let request = asker.request;
    let execution = engine.exec(container, command).await;
    let execution = execution.map_err(|error| error.to_string())?;
    if command.tie == Tie::Nothing {
        return send(asker.out, Up::Open(wire::PipeOpen { request })).await;
    }
    let tied = Tied::new(engine, &execution);
    send(asker.out, Up::Open(wire::PipeOpen { request })).await?;
    tokio::select! {
        said = tell(asker, execution.output) => said?,
        never = feed(engine.as_ref(), &execution.id, execution.input, input) => match never {},
    }
    let code = tied.end().await.map_err(|error| error.to_string())?;
    let exit_code = u32::try_from(code).map_err(|_| format!("the engine says that it ended with {code}"))?;
    let end = wire::CommandEnd { request, exit_code };
    send(asker.out, Up::CommandEnd(end)).await
}

/// Forwards the command's output in chunks until the stream ends.
async fn tell(
    Asker { out, request }: Asker<'_>,
    mut output: BoxStream<'static, EngineResult<Output>>,
) -> Result<(), String> {
    while let Some(said) = output.next().await {
        let said = said.map_err(|error| error.to_string())?;
        for bytes in said.bytes.chunks(PIECE_BYTES_MAX) {
            let piece = wire::Piece {
                request,
                stderr: said.stderr,
                bytes: bytes.to_vec(),
            };
            send(out, Up::Piece(piece)).await?;
        }
    }
    Ok(())
}

/// Forwards the client's input and terminal resizes to the command. Never returns; the caller drops the
/// future when the output ends.
async fn feed(
    engine: &dyn Engine,
    id: &str,
    mut stdin: Option<Pin<Box<dyn AsyncWrite + Send>>>,
    mut input: mpsc::Receiver<Input>,
) -> std::convert::Infallible {
    while let Some(said) = input.recv().await {
        match (said, &mut stdin) {
            (Input::Piece(bytes), Some(to)) => {
                if to.write_all(&bytes).await.is_err() {
                    // The command closed its stdin but may keep running.
                    stdin = None;
                }
            }
            (Input::End, Some(to)) => {
                to.shutdown().await.ok();
            }
            (Input::Resize(size), _) => {
                let resized = match TerminalSize::try_from(size) {
                    Ok(size) => engine.resize(id, size).await.map_err(|error| error.to_string()),
                    Err(error) => Err(error.to_string()),
                };
                if let Err(words) = resized {
                    tracing::debug!(words, "a terminal keeps its size");
                }
            }
            (Input::Piece(_) | Input::End, None) => {}
        }
    }
    std::future::pending().await
}

#[cfg(test)]
#[path = "exec_test.rs"]
mod tests;
