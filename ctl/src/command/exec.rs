//! `shoal exec`: runs a command in a task's container on any node, attached to the local terminal or pipes.

use std::io::IsTerminal as _;

use anyhow::Context as _;
use clap::Args;
use futures::{Stream, StreamExt as _};
use shoal_proto::command::{CommandSpec, Tie};
use shoal_proto::limits::PIECE_BYTES_MAX;
use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;

use crate::client::exec::{Execution, Heard, Said};
use crate::exit::{self, Ends, Exit};
use crate::flags::{set_env, set_env_from};
use crate::render::output;
use crate::session::Session;
use crate::terminal::{self, Changes, Raw};

/// Help text shown after the options.
pub const HELP: &str = "Examples:\n  shoal exec web nginx -t               # beside the first task of a service that runs\n  shoal exec -it web.2 sh               # a shell beside its second task\n  shoal exec -i db psql -U app < fix.sql\n  shoal exec db pg_dump app > app.sql\n\nThe exit code is the command's own; 125 where it could not be run, 126 and 127 as Docker's. The command ends with its\nconnection, unless it was detached.";

/// Arguments of `exec`.
#[derive(Debug, Args)]
pub struct ExecArgs {
    /// Forward standard input to the command
    #[arg(short, long, conflicts_with = "detach")]
    interactive: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    tty: bool,
    /// Run the command in the background
    #[arg(short, long)]
    detach: bool,
    /// User name or UID, optionally followed by :GROUP or :GID; defaults to the container's user
    #[arg(short, long, value_name = "USER", default_value = "")]
    user: String,
    /// Working directory inside the container; defaults to the container's
    #[arg(short, long, value_name = "DIR", default_value = "")]
    workdir: String,
    /// Set an environment variable; KEY alone copies the local value
    #[arg(short, long, value_name = "KEY=VALUE")]
    env: Vec<String>,
    /// Read environment variables from a file
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    env_file: Vec<String>,
    /// Give the command full privileges on the node
    #[arg(long)]
    privileged: bool,
    /// A task such as web.2, or a service to use its first running task
    #[arg(value_name = "TASK|SERVICE")]
    task: String,
    /// Command and arguments
    #[arg(
        value_name = "COMMAND",
        required = true,
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    command: Vec<String>,
}

pub(crate) async fn run(session: &Session, args: ExecArgs) -> anyhow::Result<Exit> {
    let command = command(&args).map_err(|error| Ends::with(Exit::Usage, format!("{error:#}")))?;
    let ran = async {
        let mut cluster = session.cluster().await?;
        let Execution { said, heard } = cluster.exec(&args.task, &command).await?;
        let mut heard = std::pin::pin!(heard);
        match (command.tie, command.terminal) {
            (Tie::InputAndOutput, Some(_)) => in_terminal(said, heard).await,
            (Tie::InputAndOutput, None) => {
                tokio::spawn(pass_on(said));
                print_all(heard).await
            }
            (Tie::Nothing, _) => heard.next().await.transpose().map(|_| Exit::Done),
            (Tie::Output, _) => {
                let ended = print_all(heard).await;
                // Keep the sender alive until here, because dropping it signals the end of input.
                drop(said);
                ended
            }
        }
    };
    tokio::select! {
        ended = ran => ended.map_err(exit::not_run),
        // Dropping the call terminates the remote command.
        _ = tokio::signal::ctrl_c() => Ok(Exit::Interrupted),
    }
}

fn command(args: &ExecArgs) -> anyhow::Result<CommandSpec> {
    if args.tty && args.interactive && !std::io::stdin().is_terminal() {
        anyhow::bail!("-t and -i need a terminal on standard input: leave -t out in scripts and pipes");
    }
    let mut env = Vec::new();
    for file in &args.env_file {
        set_env_from(&mut env, file)?;
    }
    for entry in &args.env {
        set_env(&mut env, entry)?;
    }
    let tie = match (args.detach, args.interactive) {
        (true, _) => Tie::Nothing,
        (false, true) => Tie::InputAndOutput,
        (false, false) => Tie::Output,
    };
    Ok(CommandSpec {
        words: args.command.clone(),
        env,
        user: args.user.clone(),
        directory: args.workdir.clone(),
        privileged: args.privileged,
        tie,
        terminal: args.tty.then(terminal::size),
    })
}

/// Attaches the local terminal in raw mode, so that every key, including Ctrl-C, goes to the command.
async fn in_terminal(
    said: mpsc::Sender<Said>,
    heard: impl Stream<Item = anyhow::Result<Heard>> + Unpin,
) -> anyhow::Result<Exit> {
    let _raw = Raw::begin()?;
    let mut changes = Changes::listen()?;
    tokio::spawn(pass_on(said.clone()));
    let resize = async {
        while changes.next().await.is_some() {
            // Sending fails only if the command has ended.
            said.send(Said::Resize(terminal::size())).await.ok();
        }
    };
    tokio::select! {
        ended = print_all(heard) => ended,
        () = resize => Ok(Exit::Interrupted),
    }
}

/// Forwards standard input until EOF or until the call ends.
async fn pass_on(said: mpsc::Sender<Said>) {
    let mut from = tokio::io::stdin();
    let mut bytes = vec![0; PIECE_BYTES_MAX];
    while let Ok(came @ 1..) = from.read(&mut bytes).await {
        if said.send(Said::Input(bytes[..came].to_vec())).await.is_err() {
            return;
        }
    }
}

async fn print_all(heard: impl Stream<Item = anyhow::Result<Heard>> + Unpin) -> anyhow::Result<Exit> {
    listen(heard, tokio::io::stdout(), tokio::io::stderr()).await
}

/// Writes the command's output to `out` and `err` until the command exits or the reader closes the pipe.
async fn listen(
    mut heard: impl Stream<Item = anyhow::Result<Heard>> + Unpin,
    mut out: impl AsyncWrite + Unpin,
    mut err: impl AsyncWrite + Unpin,
) -> anyhow::Result<Exit> {
    while let Some(heard) = heard.next().await {
        let written = match heard? {
            Heard::Started(..) => Ok(()),
            Heard::Output(bytes) => write(&mut out, &bytes).await,
            Heard::ErrorOutput(bytes) => write(&mut err, &bytes).await,
            Heard::Ended(code) => return Ok(Exit::Command(code)),
        };
        let reader = output::heard(written).context("its output cannot be written")?;
        if reader == output::Heard::Nobody {
            return Ok(Exit::Done);
        }
    }
    anyhow::bail!("the manager ended the call before the command had ended")
}

async fn write(to: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> std::io::Result<()> {
    to.write_all(bytes).await?;
    to.flush().await
}

#[cfg(test)]
mod tests {
    use std::io::{Error, ErrorKind, Result};
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use tokio::io::AsyncWrite;

    use super::listen;
    use crate::client::exec::Heard;
    use crate::exit::Exit;

    /// A writer that fails every write with this error.
    struct Refuses(ErrorKind);

    impl AsyncWrite for Refuses {
        fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, _: &[u8]) -> Poll<Result<usize>> {
            Poll::Ready(Err(Error::from(self.0)))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn a_reader_that_went_away_is_fine_and_a_full_disk_is_an_error() {
        let ended_by = async |kind| {
            let said = [Heard::Output(b"a dump".to_vec()), Heard::Ended(0)].map(Ok);
            listen(futures::stream::iter(said), Refuses(kind), tokio::io::sink()).await
        };
        assert_eq!(ended_by(ErrorKind::BrokenPipe).await.unwrap(), Exit::Done);
        let error = ended_by(ErrorKind::StorageFull).await.unwrap_err();
        assert_eq!(
            format!("{error:#}"),
            "its output cannot be written: no storage space"
        );
    }
}
