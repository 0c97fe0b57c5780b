//! Runs commands in containers through the Engine's exec API.
//!
//! This module reads the attached stream itself, because bollard mistakes terminal output that starts with a
//! byte below 3 for a frame header and then waits for the rest of the frame.

use std::path::Path;
use std::time::Duration;

use bollard::Docker;
use bollard::exec::{ResizeExecOptions, StartExecOptions};
use bollard::models::{ExecConfig, ExecInspectResponse};
use bytes::{Bytes, BytesMut};
use futures::StreamExt as _;
use rustix::process::{Pid, Signal, kill_process_group};
use shoal_proto::command::{CommandSpec, TerminalSize, Tie};
use shoal_proto::limits::PIECE_BYTES_MAX;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

use super::{DockerEngine, words};
use crate::engine::exec::{Execution, Output};
use crate::engine::{EngineError, EngineResult};

/// Maximum size of a header line or an error body in the response to an exec start request.
const ANSWER_BYTES_MAX: u64 = 64 * 1024;
/// Size of the frame header, which holds the stream id and the payload length. Terminal output has no frames.
const FRAME_HEAD_BYTES: usize = 8;
/// First API version (Engine 23) that accepts an initial terminal size.
const API_CONSOLE_SIZE: (u32, u32) = (1, 42);
/// Attempts to set the initial terminal size. The terminal exists only a moment after the command starts.
const RESIZE_ATTEMPTS: u32 = 10;
const RESIZE_PAUSE: Duration = Duration::from_millis(20);
/// Time between SIGHUP and SIGKILL.
const HANG_UP_GRACE: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(100);

pub(super) async fn run(
    engine: &DockerEngine,
    container: &str,
    command: &CommandSpec,
) -> EngineResult<Execution> {
    let tied = command.tie != Tie::Nothing;
    let some = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let size = command.terminal;
    let config = ExecConfig {
        attach_stdin: Some(command.tie == Tie::InputAndOutput),
        attach_stdout: Some(tied),
        attach_stderr: Some(tied),
        tty: Some(size.is_some()),
        console_size: size.map(|size| vec![size.rows.into(), size.columns.into()]),
        env: Some(command.env.clone()),
        cmd: Some(command.words.clone()),
        privileged: Some(command.privileged),
        user: some(&command.user),
        working_dir: some(&command.directory),
        ..ExecConfig::default()
    };
    let (client, api) = (engine.client()?, engine.api().await?);
    let made = client.create_exec(container, config).await;
    let id = made.map_err(|error| engine.refine(error))?.id;
    if !tied {
        let options = StartExecOptions {
            detach: true,
            tty: size.is_some(),
            output_capacity: None,
        };
        let started = client.start_exec(&id, Some(options)).await;
        started.map_err(|error| engine.refine(error))?;
        return Ok(Execution {
            id,
            output: futures::stream::empty().boxed(),
            input: None,
        });
    }
    let body = serde_json::json!({ "Detach": false, "Tty": size.is_some() }).to_string();
    let started = start(engine.socket(), &id, &body).await;
    let stream = started.map_err(|error| match error {
        StartError::Io(error) => EngineError::Silent(format!("{error} at {}", engine.socket().display())),
        StartError::Refused(answer) => EngineError::Refused(words::plain(&answer)),
    })?;
    if let Some(size) = size.filter(|_| api < API_CONSOLE_SIZE) {
        tokio::spawn(first_size(client, id.clone(), size));
    }
    let (read, write) = split(stream);
    let frames = Frames {
        read,
        shape: if size.is_some() {
            Shape::Plain
        } else {
            Shape::Framed
        },
        stderr: false,
        left: 0,
    };
    Ok(Execution {
        id,
        output: futures::stream::try_unfold(frames, Frames::next).boxed(),
        // The caller must keep the write half even without input, because the Engine treats its closing as a
        // client disconnect.
        input: Some(Box::pin(write)),
    })
}

fn split(stream: BufReader<UnixStream>) -> (Read, OwnedWriteHalf) {
    let begun = Bytes::copy_from_slice(stream.buffer());
    let (read, write) = stream.into_inner().into_split();
    (std::io::Cursor::new(begun).chain(read), write)
}

type Read = tokio::io::Chain<std::io::Cursor<Bytes>, OwnedReadHalf>;

enum StartError {
    Io(std::io::Error),
    /// The Engine rejected the request with this message.
    Refused(String),
}

impl From<std::io::Error> for StartError {
    fn from(error: std::io::Error) -> Self {
        Self::Io(error)
    }
}

/// Starts an exec instance and upgrades the connection, which then carries the command's input and output.
async fn start(socket: &Path, id: &str, body: &str) -> Result<BufReader<UnixStream>, StartError> {
    let mut stream = UnixStream::connect(socket).await?;
    let asked = format!(
        "POST /exec/{id}/start HTTP/1.1\r\nHost: docker\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(asked.as_bytes()).await?;
    let mut stream = BufReader::new(stream);
    let (mut first, mut length) = (String::new(), 0);
    loop {
        let mut line = String::new();
        (&mut stream).take(ANSWER_BYTES_MAX).read_line(&mut line).await?;
        let line = line.trim_end();
        if line.is_empty() {
            break;
        }
        match line.split_once(':') {
            Some((name, value)) if name.eq_ignore_ascii_case("content-length") => {
                length = value.trim().parse().unwrap_or(0);
            }
            _ if first.is_empty() => line.clone_into(&mut first),
            _ => {}
        }
    }
    if first.split(' ').nth(1) == Some("101") {
        return Ok(stream);
    }
    let mut answer = Vec::new();
    let mut rest = stream.take(ANSWER_BYTES_MAX.min(length));
    rest.read_to_end(&mut answer).await?;
    let said: Option<serde_json::Value> = serde_json::from_slice(&answer).ok();
    let message = said.and_then(|said| Some(said.get("message")?.as_str()?.to_owned()));
    Err(StartError::Refused(message.unwrap_or(first)))
}

/// The encoding of a command's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shape {
    /// Raw bytes from a terminal.
    Plain,
    /// Stdout and stderr multiplexed into frames.
    Framed,
}

struct Frames {
    read: Read,
    shape: Shape,
    /// Whether the current frame belongs to stderr.
    stderr: bool,
    /// Bytes of the current frame that have not been read yet.
    left: usize,
}

impl Frames {
    async fn next(mut self) -> EngineResult<Option<(Output, Self)>> {
        let said = self.piece().await;
        let said =
            said.map_err(|error| EngineError::Silent(format!("a command's output broke off: {error}")))?;
        Ok(said.map(|said| (said, self)))
    }

    async fn piece(&mut self) -> std::io::Result<Option<Output>> {
        while self.shape == Shape::Framed && self.left == 0 {
            let mut head = [0; FRAME_HEAD_BYTES];
            if self.read.read(&mut head[..1]).await? == 0 {
                return Ok(None);
            }
            self.read.read_exact(&mut head[1..]).await?;
            let [stream, _, _, _, length @ ..] = head;
            self.stderr = stream == 2;
            self.left = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
        }
        let most = match self.shape {
            Shape::Plain => PIECE_BYTES_MAX,
            Shape::Framed => self.left.min(PIECE_BYTES_MAX),
        };
        let mut bytes = BytesMut::with_capacity(most);
        let came = (&mut self.read).take(most as u64).read_buf(&mut bytes).await?;
        if came == 0 && self.shape == Shape::Framed {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        self.left = self.left.saturating_sub(came);
        Ok((came > 0).then(|| Output {
            stderr: self.stderr,
            bytes: bytes.freeze(),
        }))
    }
}

async fn first_size(client: Docker, id: String, size: TerminalSize) {
    for _ in 0..RESIZE_ATTEMPTS {
        if client.resize_exec(&id, options(size)).await.is_ok() {
            return;
        }
        tokio::time::sleep(RESIZE_PAUSE).await;
    }
}

fn options(size: TerminalSize) -> ResizeExecOptions {
    ResizeExecOptions {
        height: size.rows,
        width: size.columns,
    }
}

pub(super) async fn resize(engine: &DockerEngine, id: &str, size: TerminalSize) -> EngineResult<()> {
    let resized = engine.client()?.resize_exec(id, options(size)).await;
    resized.map_err(|error| engine.refine(error))
}

pub(super) async fn inspect(engine: &DockerEngine, id: &str) -> EngineResult<ExecInspectResponse> {
    let seen = engine.client()?.inspect_exec(id).await;
    seen.map_err(|error| engine.refine(error))
}

/// Sends SIGHUP to a command, and SIGKILL if it still runs after the grace period. The Engine has no API for
/// this, so the agent signals the process by its pid.
pub(super) async fn hang_up(engine: &DockerEngine, id: &str) -> EngineResult<()> {
    if !tell(engine, id, Signal::HUP).await? {
        return Ok(());
    }
    let since = tokio::time::Instant::now();
    while since.elapsed() < HANG_UP_GRACE {
        tokio::time::sleep(LOOK_EVERY).await;
        if inspect(engine, id).await?.running != Some(true) {
            return Ok(());
        }
    }
    tell(engine, id, Signal::KILL).await.map(drop)
}

/// Signals a command's process group, after verifying that the pid belongs to the container's cgroup. Returns
/// whether the command was still running.
async fn tell(engine: &DockerEngine, id: &str, signal: Signal) -> EngineResult<bool> {
    let seen = match inspect(engine, id).await {
        Err(EngineError::Missing(_)) => return Ok(false),
        seen => seen?,
    };
    let pid = seen.pid.and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
    let (Some(true), Some(pid), Some(container)) = (seen.running, pid, seen.container_id) else {
        return Ok(false);
    };
    let groups = tokio::fs::read_to_string(format!("/proc/{}/cgroup", pid.as_raw_nonzero())).await;
    if !groups.is_ok_and(|groups| groups.contains(&container)) {
        let words =
            format!("process {pid:?} is not seen to be one of container {container}, and is left alone");
        return Err(EngineError::Refused(words));
    }
    // The runtime makes each command a session leader, so its pid is also its group id. The process may have
    // exited meanwhile, which is fine.
    kill_process_group(pid, signal).ok();
    Ok(true)
}
