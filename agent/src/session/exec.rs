//! Serves `shoal exec`: runs an operator's command in a task's container and streams its input and output
//! over the bulk connection, followed by its exit code. An attached command is terminated if the connection
//! closes first.
//!
//! The bulk connection is the agent's separate connection to a manager for operators' requests. `Up` is a
//! message to the manager.
//!
//! The Engine has no API to terminate a command, so the agent signals the process group itself, after checking that the
//! process belongs to the container's cgroup. It sends SIGHUP, then SIGKILL after 5 seconds.
//!
//! The command's input closes only after it has been terminated. systemd's descriptor store holds the connection to the
//! Engine, so the input outlasts a killed agent, and the next agent terminates the command. The CLI marks the true end
//! of the input with an empty chunk, because the manager's gRPC server reports a cancelled stream as a normal end.

use std::pin::Pin;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use futures::StreamExt as _;
use shoal_proto::id::TaskId;
use shoal_proto::limits::CHUNK_BYTES_MAX;
use shoal_proto::spec::command::{AttachMode, CommandSpec};
use shoal_proto::wire::{self, bulk_up::Message as Up};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;

use super::SessionContext;
use super::bulk::{BulkInput, Responder};
use crate::engine::exec::{ExecGuard, ExecOutput};
use crate::engine::{ContainerState, Engine, EngineStream};

/// Finds the task's running container and runs the requested command in it.
pub(super) async fn run(
    context: &SessionContext,
    out: &Responder,
    params: wire::RunInTask,
    input: mpsc::Receiver<BulkInput>,
) -> Result<()> {
    let task: TaskId = params.task_id.parse()?;
    let command = CommandSpec::try_from(params.command.unwrap_or_default())?;
    let name = context.agent.task_name(task);
    let container = running_container(context, task).await?;
    tracing::info!(
        operator = params.operator,
        task = name,
        program = program(&command),
        user = command.user,
        privileged = command.privileged,
        "running a command in a task's container"
    );
    run_command(&context.engine, &container, &command, out, input).await
}

/// Returns the id of a task's container. Fails unless that is running.
pub(super) async fn running_container(context: &SessionContext, task: TaskId) -> Result<String> {
    let name = context.agent.task_name(task);
    let containers = context.engine.list(context.node_info.cluster).await?;
    match containers.into_iter().find(|container| container.task == task) {
        Some(container) if container.state == ContainerState::Running => Ok(container.id),
        Some(_) => bail!("the container of task {name} is not running"),
        None => bail!("task {name} has not started yet, or has ended: see `shoal why {task}`"),
    }
}

/// Returns the command's program for the log, without the arguments, which may contain a password. A client may
/// have passed a whole command line as one word.
fn program(command: &CommandSpec) -> &str {
    let first = command.argv.first().map_or("", String::as_str);
    first.split([' ', '\t', '\n', '=']).next().unwrap_or_default()
}

/// Runs the command and relays its I/O until it exits or the client disconnects. A detached command is only
/// started.
async fn run_command(
    engine: &Arc<dyn Engine>,
    container: &str,
    command: &CommandSpec,
    out: &Responder,
    input: mpsc::Receiver<BulkInput>,
) -> Result<()> {
    let execution = engine.exec(container, command).await?;
    if command.attach == AttachMode::Detached {
        return out.open().await;
    }
    let id = execution.id.clone();
    let mut guard = ExecGuard::new(engine, execution);
    out.open().await?;
    tokio::select! {
        result = forward_output(out, &mut guard.output) => result?,
        never = forward_input(engine.as_ref(), &id, &mut guard.input, input) => match never {},
    }
    let code = guard.wait().await?;
    let exit_code = u32::try_from(code)
        .with_context(|| format!("the Docker Engine reported an invalid exit code: {code}"))?;
    let request = out.request;
    out.send(Up::CommandEnd(wire::CommandEnd { request, exit_code }))
        .await
}

/// Forwards the command's output in chunks until the stream ends.
async fn forward_output(out: &Responder, output: &mut EngineStream<ExecOutput>) -> Result<()> {
    while let Some(frame) = output.next().await {
        let frame = frame?;
        for bytes in frame.bytes.chunks(CHUNK_BYTES_MAX) {
            out.chunk(bytes.to_vec(), frame.stderr).await?;
        }
    }
    Ok(())
}

/// Forwards the client's input and terminal resizes to the command. Never returns; the caller drops the
/// future when the output ends.
async fn forward_input(
    engine: &dyn Engine,
    id: &str,
    stdin: &mut Option<Pin<Box<dyn AsyncWrite + Send>>>,
    mut input: mpsc::Receiver<BulkInput>,
) -> ! {
    while let Some(item) = input.recv().await {
        match (item, &mut *stdin) {
            (BulkInput::Chunk(bytes), Some(writer)) => {
                if writer.write_all(&bytes).await.is_err() {
                    // The command closed its stdin but may keep running.
                    *stdin = None;
                }
            }
            (BulkInput::End, Some(writer)) => {
                writer.shutdown().await.ok();
            }
            (BulkInput::Resize(size), _) => {
                let resized = async { anyhow::Ok(engine.resize(id, size.try_into()?).await?) };
                if let Err(error) = resized.await {
                    tracing::debug!(%error, "failed to resize the terminal");
                }
            }
            (BulkInput::Chunk(_) | BulkInput::End, None) | (BulkInput::PartUrl(_), _) => {}
        }
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests;
