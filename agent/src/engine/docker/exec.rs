//! Runs commands in containers through the Engine's exec API.
//!
//! This module reads the attached stream itself, because bollard mistakes terminal output that starts with a
//! byte below 3 for a frame header and then waits for the rest of the frame.

use std::error::Error;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bollard::Docker;
use bollard::exec::{ResizeExecOptions, StartExecOptions};
use bollard::models::{ExecConfig, ExecInspectResponse};
use bytes::{Bytes, BytesMut};
use futures::{FutureExt as _, StreamExt as _};
use http::header::{CONNECTION, UPGRADE};
use http::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use rustix::process::{Pid, Signal, kill_process_group};
use shoal_docker_api::engine as http_engine;
use shoal_proto::limits::CHUNK_BYTES_MAX;
use shoal_proto::spec::command::{AttachMode, CommandSpec, TerminalSize};
use tokio::io::{AsyncReadExt as _, AsyncWrite};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::time::Instant;

use super::convert::runs_in_container;
use super::create::non_empty_text;
use super::raw_response::{FRAME_HEADER_BYTES, STDERR_STREAM_ID, decode_frame_header, rejection_message};
use super::{DockerEngine, error_message, read_ahead};
use crate::engine::exec::{ExecOutput, Execution};
use crate::engine::held_input::HeldInput;
use crate::engine::{Engine as _, EngineError, EngineResult, EngineStream};

/// First API version (Engine 23) that accepts an initial terminal size.
const API_CONSOLE_SIZE: (u32, u32) = (1, 42);
/// Attempts to set the initial terminal size. The terminal exists only a moment after the command starts.
const RESIZE_ATTEMPTS: u32 = 10;
const RESIZE_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Time between SIGHUP and SIGKILL.
const HANG_UP_GRACE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Creates and starts an exec instance, and attaches to its input and output unless it is detached.
pub(super) async fn run(
    engine: &DockerEngine,
    container: &str,
    command: &CommandSpec,
) -> EngineResult<Execution> {
    let attached = command.attach != AttachMode::Detached;
    let size = command.terminal;
    let config = ExecConfig {
        attach_stdin: Some(command.attach == AttachMode::InputAndOutput),
        attach_stdout: Some(attached),
        attach_stderr: Some(attached),
        tty: Some(size.is_some()),
        console_size: size.map(|size| vec![size.rows.into(), size.columns.into()]),
        env: Some(command.env.clone()),
        cmd: Some(command.argv.clone()),
        privileged: Some(command.privileged),
        user: non_empty_text(&command.user),
        working_dir: non_empty_text(&command.directory),
        ..ExecConfig::default()
    };
    let client = engine.client()?;
    let api = engine.api().await?;
    let id = engine.check(client.create_exec(container, config).await)?.id;
    if !attached {
        let options = StartExecOptions {
            detach: true,
            tty: size.is_some(),
            output_capacity: None,
        };
        engine.check(client.start_exec(&id, Some(options)).await)?;
        return Ok(Execution {
            id,
            output: futures::stream::empty().boxed(),
            input: None,
            ended_late: Arc::default(),
        });
    }
    let body = serde_json::json!({ "Detach": false, "Tty": size.is_some() }).to_string();
    let started_at = Instant::now();
    let started = start(&engine.socket, &id, body).await;
    let (read, write) = started
        .map_err(|error| EngineError::Unreachable(format!("{error} at {}", engine.socket.display())))??;
    if api < API_CONSOLE_SIZE
        && let Some(size) = size
    {
        tokio::spawn(set_initial_size(client, id.clone(), size));
    }
    // The caller must keep the write half even without input, because the Engine treats its closing as a client
    // disconnect.
    let input: Pin<Box<dyn AsyncWrite + Send>> = match command.attach {
        AttachMode::InputAndOutput => Box::pin(HeldInput::new(&id, write)),
        AttachMode::Output | AttachMode::Detached => Box::pin(write),
    };
    let frames = FrameReader {
        read,
        framed: size.is_none(),
        stderr: false,
        remaining: 0,
    };
    let source = futures::stream::try_unfold(frames, FrameReader::next).boxed();
    let (output, ended_late) = whole_output(&engine.socket, id.clone(), started_at, source);
    Ok(Execution {
        id,
        output,
        ended_late,
        input: Some(input),
    })
}

/// Applies [`read_ahead`] to the output of the exec instance `id`, whose start was requested at `started_at`.
pub(crate) fn whole_output(
    socket: &Path,
    id: String,
    started_at: Instant,
    source: EngineStream<ExecOutput>,
) -> (EngineStream<ExecOutput>, Arc<AtomicBool>) {
    let engine = Arc::new(DockerEngine::new(&socket.to_string_lossy()));
    read_ahead::start(source, started_at, move || {
        let (engine, id) = (Arc::clone(&engine), id.clone());
        async move { engine.exit_code(&id).await == Ok(None) }.boxed()
    })
}

type ExecReader = tokio::io::Chain<std::io::Cursor<Bytes>, OwnedReadHalf>;

/// Starts an exec instance and upgrades the connection, which then carries the command's output and input.
/// The outer error is a failed connection, and the inner one a rejection by the Engine.
async fn start(
    socket: &Path,
    id: &str,
    body: String,
) -> Result<EngineResult<(ExecReader, OwnedWriteHalf)>, Box<dyn Error + Send + Sync>> {
    let head = Request::post(format!("/exec/{id}/start"));
    let request = http_engine::request(head.header(CONNECTION, "Upgrade").header(UPGRADE, "tcp"), body)?;
    let mut connection = http_engine::connect(UnixStream::connect(socket).await?).await?;
    let response = connection.send_request(request).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let message = rejection_message(response).await;
        return Ok(Err(EngineError::Rejected(error_message::simplify(&message))));
    }
    let upgraded = hyper::upgrade::on(response)
        .await?
        .downcast::<TokioIo<UnixStream>>();
    let upgraded = upgraded.expect("the connection is a Unix stream");
    let (read, write) = upgraded.io.into_inner().into_split();
    // Output that arrived with the response comes first.
    Ok(Ok((std::io::Cursor::new(upgraded.read_buf).chain(read), write)))
}

/// Reads a command's output from the attached stream, in chunks of at most `CHUNK_BYTES_MAX`.
struct FrameReader {
    read: ExecReader,
    /// Whether stdout and stderr are multiplexed into frames. A terminal's output is raw bytes.
    framed: bool,
    /// Whether the current frame belongs to stderr.
    stderr: bool,
    /// Bytes of the current frame that have not been read yet.
    remaining: usize,
}

impl FrameReader {
    async fn next(mut self) -> EngineResult<Option<(ExecOutput, Self)>> {
        let chunk = self.read_chunk().await;
        let chunk = chunk.map_err(|error| {
            EngineError::Unreachable(format!("failed to read the command's output: {error}"))
        })?;
        Ok(chunk.map(|chunk| (chunk, self)))
    }

    async fn read_chunk(&mut self) -> std::io::Result<Option<ExecOutput>> {
        while self.framed && self.remaining == 0 {
            let mut header = [0; FRAME_HEADER_BYTES];
            // Read the first byte separately: EOF is normal before a header, but an error within one.
            if self.read.read(&mut header[..1]).await? == 0 {
                return Ok(None);
            }
            self.read.read_exact(&mut header[1..]).await?;
            let (stream, length) = decode_frame_header(header);
            self.stderr = stream == STDERR_STREAM_ID;
            self.remaining = length;
        }
        let max_bytes = if self.framed {
            self.remaining.min(CHUNK_BYTES_MAX)
        } else {
            CHUNK_BYTES_MAX
        };
        let mut bytes = BytesMut::with_capacity(max_bytes);
        let received = (&mut self.read)
            .take(max_bytes as u64)
            .read_buf(&mut bytes)
            .await?;
        if received == 0 && self.framed {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        self.remaining = self.remaining.saturating_sub(received);
        Ok((received > 0).then(|| ExecOutput {
            stderr: self.stderr,
            bytes: bytes.freeze(),
        }))
    }
}

async fn set_initial_size(client: Docker, id: String, size: TerminalSize) {
    for _ in 0..RESIZE_ATTEMPTS {
        if client.resize_exec(&id, resize_options(size)).await.is_ok() {
            return;
        }
        tokio::time::sleep(RESIZE_RETRY_DELAY).await;
    }
}

fn resize_options(size: TerminalSize) -> ResizeExecOptions {
    ResizeExecOptions {
        height: size.rows,
        width: size.columns,
    }
}

pub(super) async fn resize(engine: &DockerEngine, id: &str, size: TerminalSize) -> EngineResult<()> {
    engine.check(engine.client()?.resize_exec(id, resize_options(size)).await)
}

pub(super) async fn inspect(engine: &DockerEngine, id: &str) -> EngineResult<ExecInspectResponse> {
    engine.check(engine.client()?.inspect_exec(id).await)
}

/// Sends SIGHUP to a command, and SIGKILL if it still runs after the grace period. The Engine has no API for
/// this, so the agent signals the process by its pid.
pub(super) async fn hang_up(engine: &DockerEngine, id: &str) -> EngineResult<()> {
    if !send_signal(engine, id, Signal::HUP).await? {
        return Ok(());
    }
    let since = Instant::now();
    while since.elapsed() < HANG_UP_GRACE {
        tokio::time::sleep(POLL_INTERVAL).await;
        if inspect(engine, id).await?.running != Some(true) {
            return Ok(());
        }
    }
    send_signal(engine, id, Signal::KILL).await.map(drop)
}

/// Signals a command's process group, after verifying that the pid belongs to the container's cgroup. Returns
/// whether the command was still running.
async fn send_signal(engine: &DockerEngine, id: &str, signal: Signal) -> EngineResult<bool> {
    let response = match inspect(engine, id).await {
        Err(EngineError::NotFound(_)) => return Ok(false),
        response => response?,
    };
    let pid = response
        .pid
        .and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
    if response.running != Some(true) {
        return Ok(false);
    }
    let (Some(pid), Some(container)) = (pid, response.container_id) else {
        return Ok(false);
    };
    if !runs_in_container(pid.as_raw_nonzero().get().cast_unsigned(), &container) {
        let message = format!(
            "cannot signal process {pid:?}: unable to verify that it belongs to container {container}"
        );
        return Err(EngineError::Rejected(message));
    }
    // The runtime makes each command a session leader, so its pid is also its group id. The process may have
    // exited meanwhile, which is fine.
    kill_process_group(pid, signal).ok();
    Ok(true)
}
