//! Serves `shoal exec`: runs an operator's command in a task's container and streams its input and output
//! over the bulk connection, followed by its exit code. An attached command is terminated if the connection
//! closes first.

use std::pin::Pin;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use shoal_proto::id::TaskId;
use shoal_proto::limits::CHUNK_BYTES_MAX;
use shoal_proto::spec::command::{AttachMode, CommandSpec, TerminalSize};
use shoal_proto::wire::{self, bulk_up::Message as Up};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;

use super::SessionContext;
use super::bulk::{BulkInput, BulkSender, find_container, send};
use crate::engine::exec::{ExecGuard, ExecOutput};
use crate::engine::{ContainerState, Engine, EngineResult};

pub(super) async fn run(
    context: &SessionContext,
    out: &BulkSender,
    request: u64,
    params: wire::RunInTask,
    input: mpsc::Receiver<BulkInput>,
) -> Result<(), String> {
    let task: TaskId = params.task_id.parse().map_err(|error| format!("{error}"))?;
    let command = CommandSpec::try_from(params.command.unwrap_or_default());
    let command = command.map_err(|error| error.to_string())?;
    let container = find_container(context, task).await?;
    if container.state != ContainerState::Running {
        return Err(format!("the container of task {task} is not running"));
    }
    tracing::info!(
        operator = params.operator, %task, command = ?command.argv, user = command.user,
        privileged = command.privileged, "running a command in a task's container"
    );
    let responder = Responder { out, request };
    run_command(&context.engine, &container.id, &command, responder, input).await
}

/// The destination of the responses to one request.
#[derive(Clone, Copy)]
struct Responder<'a> {
    out: &'a BulkSender,
    request: u64,
}

/// Runs the command and relays its I/O until it exits or the client disconnects. A detached command is only
/// started.
async fn run_command(
    engine: &Arc<dyn Engine>,
    container: &str,
    command: &CommandSpec,
    responder: Responder<'_>,
    input: mpsc::Receiver<BulkInput>,
) -> Result<(), String> {
    let request = responder.request;
    let execution = engine.exec(container, command).await;
    let execution = execution.map_err(|error| error.to_string())?;
    if command.attach == AttachMode::Detached {
        return send(responder.out, Up::Open(wire::PipeOpen { request })).await;
    }
    let attached = ExecGuard::new(engine, &execution);
    send(responder.out, Up::Open(wire::PipeOpen { request })).await?;
    tokio::select! {
        result = forward_output(responder, execution.output) => result?,
        never = forward_input(engine.as_ref(), &execution.id, execution.input, input) => match never {},
    }
    let code = attached.wait().await.map_err(|error| error.to_string())?;
    let exit_code = u32::try_from(code)
        .map_err(|_| format!("the Docker Engine reported an invalid exit code: {code}"))?;
    let end = wire::CommandEnd { request, exit_code };
    send(responder.out, Up::CommandEnd(end)).await
}

/// Forwards the command's output in chunks until the stream ends.
async fn forward_output(
    Responder { out, request }: Responder<'_>,
    mut output: BoxStream<'static, EngineResult<ExecOutput>>,
) -> Result<(), String> {
    while let Some(frame) = output.next().await {
        let frame = frame.map_err(|error| error.to_string())?;
        for bytes in frame.bytes.chunks(CHUNK_BYTES_MAX) {
            let chunk = wire::Piece {
                request,
                stderr: frame.stderr,
                bytes: bytes.to_vec(),
            };
            send(out, Up::Piece(chunk)).await?;
        }
    }
    Ok(())
}

/// Forwards the client's input and terminal resizes to the command. Never returns; the caller drops the
/// future when the output ends.
async fn forward_input(
    engine: &dyn Engine,
    id: &str,
    mut stdin: Option<Pin<Box<dyn AsyncWrite + Send>>>,
    mut input: mpsc::Receiver<BulkInput>,
) -> std::convert::Infallible {
    while let Some(item) = input.recv().await {
        match (item, &mut stdin) {
            (BulkInput::Chunk(bytes), Some(writer)) => {
                if writer.write_all(&bytes).await.is_err() {
                    // The command closed its stdin but may keep running.
                    stdin = None;
                }
            }
            (BulkInput::End, Some(writer)) => {
                writer.shutdown().await.ok();
            }
            (BulkInput::Resize(size), _) => {
                let resized = match TerminalSize::try_from(size) {
                    Ok(size) => engine.resize(id, size).await.map_err(|error| error.to_string()),
                    Err(error) => Err(error.to_string()),
                };
                if let Err(error) = resized {
                    tracing::debug!(error, "failed to resize the terminal");
                }
            }
            (BulkInput::Chunk(_) | BulkInput::End, None) => {}
        }
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests;
