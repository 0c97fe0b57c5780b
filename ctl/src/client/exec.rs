//! The exec RPC: runs a command in a task's container and streams its input and output.

use futures::Stream;
use futures::StreamExt as _;
use shoal_proto::command::{CommandSpec, TerminalSize};
use shoal_proto::wire::{self, exec_down, exec_up};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{Cluster, explain};
use crate::exit::{Ends, Exit};

/// Number of requests to buffer when input arrives faster than it can be sent.
const SAID_MAX: usize = 4;

/// A message to a running command. Dropping the sender closes the command's standard input.
#[derive(Debug)]
pub enum Said {
    /// A chunk of standard input, at most 64 KiB.
    Input(Vec<u8>),
    /// The terminal was resized.
    Resize(TerminalSize),
}

/// A message from a running command.
#[derive(Debug, PartialEq, Eq)]
pub enum Heard {
    /// The command started. Holds the task ID and the node name.
    Started(String, String),
    /// A chunk of standard output or terminal output.
    Output(Vec<u8>),
    /// A chunk of standard error.
    ErrorOutput(Vec<u8>),
    /// The command exited with this code.
    Ended(u8),
}

/// The two streams of a running command.
pub struct Execution<S> {
    /// Sends input and resize events to the command.
    pub said: mpsc::Sender<Said>,
    /// Yields the command's output and exit code.
    pub heard: S,
}

impl Cluster {
    /// Runs a command in a task's container. Dropping the response stream terminates the command, unless it
    /// is detached.
    ///
    /// # Errors
    /// Fails if the task does not exist or its node cannot run the command.
    pub async fn exec(
        &mut self,
        beside: &str,
        command: &CommandSpec,
    ) -> anyhow::Result<Execution<impl Stream<Item = anyhow::Result<Heard>> + Unpin + use<>>> {
        self.find_leader().await?;
        let (said, waiting) = mpsc::channel(SAID_MAX);
        let start = wire::ExecStart {
            r#ref: beside.to_owned(),
            command: Some(command.into()),
        };
        let start = futures::stream::iter([exec_up::Message::Start(start)]);
        let up = start.chain(ReceiverStream::new(waiting).map(message));
        let up = up.map(|message| wire::ExecUp {
            message: Some(message),
        });
        let down = self.control.exec(up).await.map_err(|status| explain(&status))?;
        let heard = down.into_inner().map(|down| match down {
            Ok(down) => heard(down),
            Err(status) => Err(explain(&status)),
        });
        Ok(Execution { said, heard })
    }
}

fn message(said: Said) -> exec_up::Message {
    match said {
        Said::Input(bytes) => exec_up::Message::Input(bytes),
        Said::Resize(size) => exec_up::Message::Resize(size.into()),
    }
}

fn heard(down: wire::ExecDown) -> anyhow::Result<Heard> {
    match down.message {
        Some(exec_down::Message::Started(started)) => Ok(Heard::Started(started.task_id, started.node_name)),
        Some(exec_down::Message::Output(bytes)) => Ok(Heard::Output(bytes)),
        Some(exec_down::Message::ErrorOutput(bytes)) => Ok(Heard::ErrorOutput(bytes)),
        // Keep the low eight bits, as a shell does.
        Some(exec_down::Message::ExitCode(code)) => Ok(Heard::Ended((code & 0xff) as u8)),
        None => {
            let message = "the manager says something that this program does not know: it may be newer";
            Err(Ends::with(Exit::Refused, message))
        }
    }
}
