//! `shoal exec`: runs a command in a task's container on any node, attached to the local terminal or pipes.

use std::io::IsTerminal as _;

use anyhow::Context as _;
use clap::Args;
use futures::{Stream, StreamExt as _};
use shoal_client::api::exec::{ExecRequest, ExecResponse, ExecSession};
use shoal_client::exit::{self, Exit, usage_error};
use shoal_client::session::Session;
use shoal_proto::limits::CHUNK_BYTES_MAX;
use shoal_proto::spec::command::{AttachMode, CommandSpec};
use shoal_terminal::render::output;
use shoal_terminal::tty::{self, RawModeGuard, TerminalSignals};
use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;

use crate::command::warn;
use crate::flags::{set_env, set_env_from_file};

/// Help text shown after the options.
pub const HELP: &str = "Examples:\n  shoal exec web nginx -t               # in the service's first running task\n  shoal \
     exec -it web.2 sh               # a shell in its second task\n  shoal exec -i db psql -U app < \
     fix.sql\n  shoal exec db pg_dump app > app.sql\n\
     \n\
     Exits with the command's exit code, 125 if it could not be run, or 126 and 127 as in Docker. Unless \
     detached, the command\n\
     is terminated when the connection closes.";

const PARTIAL_INPUT_WARNING: &str =
    "the command may have received only part of its input: check its effect before you run it again";

/// Arguments of `exec`.
#[derive(Debug, Args)]
pub struct ExecArgs {
    /// Forward standard input to the command
    // Compose's -T is for a command that reads a pipe.
    #[arg(short, short_alias = 'T', long, conflicts_with = "detach")]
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
    pub(crate) task: String,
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
    let command = command_spec(&args).map_err(usage_error)?;
    let execution = async {
        let mut cluster = session.cluster().await?;
        let ExecSession { requests, responses } = cluster.exec(&args.task, &command).await?;
        let mut responses = std::pin::pin!(responses);
        match (command.attach, command.terminal) {
            (AttachMode::InputAndOutput, Some(_)) => attach_terminal(requests, responses).await,
            (AttachMode::InputAndOutput, None) => {
                let input = async move {
                    forward_stdin(requests.clone()).await?;
                    requests.send(ExecRequest::Stdin(Vec::new())).await.ok();
                    anyhow::Ok(())
                };
                let result = tokio::select! {
                    result = print_output(responses) => result,
                    Err(error) = input => Err(error),
                };
                result.inspect_err(|_| warn(&[PARTIAL_INPUT_WARNING.to_owned()]))
            }
            // Wait only for the first response, which confirms that the command started.
            (AttachMode::Detached, _) => responses.next().await.transpose().map(|_| Exit::Success),
            (AttachMode::Output, _) => {
                warn_about_unread_input();
                let result = print_output(responses).await;
                // Keep the sender alive until here, because dropping it terminates the command.
                drop(requests);
                result
            }
        }
    };
    tokio::select! {
        result = execution => result.map_err(exit::into_exec_failure),
        // Dropping the call terminates the remote command.
        _ = tokio::signal::ctrl_c() => Ok(Exit::Interrupted),
    }
}

/// Compose forwards the input by default, so its users expect that.
fn warn_about_unread_input() {
    let stdin = std::io::stdin();
    if !std::io::IsTerminal::is_terminal(&stdin)
        && rustix::io::ioctl_fionread(&stdin).is_ok_and(|bytes| bytes > 0)
    {
        warn(&["the command does not get the standard input: pass -i for that".to_owned()]);
    }
}

fn command_spec(args: &ExecArgs) -> anyhow::Result<CommandSpec> {
    if args.tty && args.interactive && !std::io::stdin().is_terminal() {
        anyhow::bail!("-t with -i requires a terminal on standard input: omit -t in scripts and pipes");
    }
    let mut env = Vec::new();
    for file in &args.env_file {
        set_env_from_file(&mut env, file)?;
    }
    for entry in &args.env {
        set_env(&mut env, entry)?;
    }
    let attach_mode = match (args.detach, args.interactive) {
        (true, _) => AttachMode::Detached,
        (false, true) => AttachMode::InputAndOutput,
        (false, false) => AttachMode::Output,
    };
    Ok(CommandSpec {
        argv: args.command.clone(),
        env,
        user: args.user.clone(),
        directory: args.workdir.clone(),
        privileged: args.privileged,
        attach: attach_mode,
        terminal: args.tty.then(tty::size),
    })
}

/// Attaches the local terminal in raw mode, so that every key, including Ctrl-C, goes to the command.
async fn attach_terminal(
    requests: mpsc::Sender<ExecRequest>,
    responses: impl Stream<Item = anyhow::Result<ExecResponse>> + Unpin,
) -> anyhow::Result<Exit> {
    let _raw = RawModeGuard::enable()?;
    let mut resizes = TerminalSignals::listen()?;
    tokio::spawn(forward_stdin(requests.clone()));
    let resize = async {
        while resizes.next().await.is_some() {
            // Sending fails only if the command has ended.
            requests.send(ExecRequest::Resize(tty::size())).await.ok();
        }
    };
    tokio::select! {
        result = print_output(responses) => result,
        // The resize loop ends on SIGHUP or SIGTERM.
        () = resize => Ok(Exit::Interrupted),
    }
}

/// Forwards standard input until EOF or until the call ends.
async fn forward_stdin(requests: mpsc::Sender<ExecRequest>) -> anyhow::Result<()> {
    let mut stdin = tokio::io::stdin();
    let mut bytes = vec![0; CHUNK_BYTES_MAX];
    loop {
        let len = stdin
            .read(&mut bytes)
            .await
            .context("cannot read standard input")?;
        if len == 0
            || requests
                .send(ExecRequest::Stdin(bytes[..len].to_vec()))
                .await
                .is_err()
        {
            return Ok(());
        }
    }
}

async fn print_output(
    responses: impl Stream<Item = anyhow::Result<ExecResponse>> + Unpin,
) -> anyhow::Result<Exit> {
    copy_output(responses, tokio::io::stdout(), tokio::io::stderr()).await
}

/// Writes the command's output to `out` and `err` until the command exits or the reader closes the pipe.
async fn copy_output(
    mut responses: impl Stream<Item = anyhow::Result<ExecResponse>> + Unpin,
    mut out: impl AsyncWrite + Unpin,
    mut err: impl AsyncWrite + Unpin,
) -> anyhow::Result<Exit> {
    while let Some(response) = responses.next().await {
        let written = match response? {
            ExecResponse::Started => Ok(()),
            ExecResponse::Stdout(bytes) => write(&mut out, &bytes).await,
            ExecResponse::Stderr(bytes) => write(&mut err, &bytes).await,
            ExecResponse::Exited(code) => return Ok(Exit::Command(code)),
        };
        let reader = output::pipe_state(written).context("cannot write the command's output")?;
        if reader == output::PipeState::Closed {
            return Ok(Exit::Success);
        }
    }
    anyhow::bail!("the manager closed the stream before the command exited")
}

async fn write(writer: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> std::io::Result<()> {
    writer.write_all(bytes).await?;
    writer.flush().await
}

#[cfg(test)]
mod tests {
    use std::io::{Error, ErrorKind, Result};
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use shoal_client::api::exec::ExecResponse;
    use shoal_client::exit::Exit;
    use tokio::io::AsyncWrite;

    use super::copy_output;

    /// A writer that fails every write with this error.
    struct FailingWriter(ErrorKind);

    impl AsyncWrite for FailingWriter {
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
    async fn ignores_a_broken_pipe_but_reports_a_full_disk() {
        let run_with_error = async |kind| {
            let responses = [ExecResponse::Stdout(b"a dump".to_vec()), ExecResponse::Exited(0)].map(Ok);
            copy_output(
                futures::stream::iter(responses),
                FailingWriter(kind),
                tokio::io::sink(),
            )
            .await
        };
        assert_eq!(
            run_with_error(ErrorKind::BrokenPipe).await.unwrap(),
            Exit::Success
        );
        let error = run_with_error(ErrorKind::StorageFull).await.unwrap_err();
        assert_eq!(
            format!("{error:#}"),
            "cannot write the command's output: no storage space"
        );
    }
}
