//! `shoal port-forward`: listens on local ports, and relays each connection to a task through the managers.
//!
//! Every connection has its own call and its own connection to a manager. It therefore finds the current task and leader,
//! and neither its reset nor its slow reader affects the others.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use futures::StreamExt as _;
use futures::stream::{FuturesUnordered, select_all};
use rustix::net::sockopt::{set_socket_keepalive, set_socket_linger, set_tcp_keepidle, set_tcp_keepintvl};
use shoal_client::api::task_stream::{StreamTarget, TargetKind, TaskStream};
use shoal_client::exit::{self, Exit};
use shoal_client::session::Session;
use shoal_proto::limits::CHUNK_BYTES_MAX;
use shoal_terminal::render::output::print_line;
use shoal_text::escape;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::{TcpListener, TcpStream};
use tokio_stream::wrappers::TcpListenerStream;

use super::warn;

pub(crate) const HELP: &str = "\
Runs until Ctrl-C, and needs the same rights as exec. The port need not be published, and may listen on the task's \
loopback. Each new connection to a service goes to its first running task. Only TCP is forwarded.

Examples:
  shoal port-forward db 5432          # localhost:5432
  shoal port-forward db 15432:5432    # localhost:15432
  shoal port-forward web.2 :80 :9100  # free local ports";

/// The pause after a failed `accept`, which usually lacks file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Only a probe tells a client that has gone from one that has closed its sending side.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Arguments of `port-forward`.
#[derive(Debug, Args)]
pub struct PortForwardArgs {
    /// Local address to listen on; anyone who can reach it can reach the task
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    address: IpAddr,
    /// A task such as db.1, or a service
    #[arg(value_name = "TASK|SERVICE")]
    pub(crate) task: String,
    /// The container's port, after the local one if that differs
    #[arg(value_name = "[LOCAL:]PORT", required = true)]
    ports: Vec<PortPair>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PortPair {
    /// Zero selects a free port.
    local: u16,
    remote: u16,
}

impl FromStr for PortPair {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (local, remote) = text.split_once(':').unwrap_or((text, text));
        let local = if local.is_empty() { Ok(0) } else { local.parse() };
        match (local, remote.parse()) {
            (Ok(local), Ok(remote @ 1..)) => Ok(Self { local, remote }),
            _ => Err("expected TCP ports from 1 to 65535, as in 5432, 15432:5432 or :5432"),
        }
    }
}

pub(crate) async fn run(session: &Session, args: PortForwardArgs) -> anyhow::Result<Exit> {
    tokio::select! {
        result = serve(session, &args) => result,
        _ = tokio::signal::ctrl_c() => Ok(Exit::Interrupted),
    }
}

async fn serve(session: &Session, args: &PortForwardArgs) -> anyhow::Result<Exit> {
    let checked = open(session, &args.task, args.ports[0].remote, true)
        .await?
        .started;
    let (mut listeners, mut lines) = (Vec::new(), Vec::new());
    for &PortPair { local, remote } in &args.ports {
        let address = SocketAddr::new(args.address, local);
        let listener = TcpListener::bind(address).await.map_err(|error| {
            anyhow::anyhow!("cannot listen on {address}: {}; choose another local port with LOCAL:{remote}, or a free one with :{remote}", error.kind())
        })?;
        let (task, node) = (&checked.task_name, &checked.node_name);
        lines.push(format!(
            "{} -> port {remote} of {task} on {node}",
            listener.local_addr()?
        ));
        listeners.push(TcpListenerStream::new(listener).map(move |accepted| (accepted, remote)));
    }
    for line in lines {
        print_line(escape::line(&line));
    }
    let (mut accepted, mut connections) = (select_all(listeners), FuturesUnordered::new());
    loop {
        tokio::select! {
            Some((socket, port)) = accepted.next() => match socket {
                Ok(socket) => connections.push(forward(session, &args.task, port, socket)),
                Err(error) => {
                    warn(&[format!("cannot accept a connection: {error}")]);
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Some(result) = connections.next() => match result {
                Err(error) if exit::from_error(&error) == Exit::Denied => return Err(error),
                Err(error) => warn(&[format!("{error:#}")]),
                Ok(()) => {}
            },
        }
    }
}

async fn open(session: &Session, task: &str, port: u16, dry_run: bool) -> anyhow::Result<TaskStream> {
    let target = StreamTarget {
        kind: Some(TargetKind::Port(port.into())),
        follow_link: false,
    };
    session.cluster().await?.task_stream(task, target, dry_run).await
}

/// Relays one connection. A half-close is passed on, and any other end is a reset, so that no client takes a part of a
/// response for the whole.
async fn forward(session: &Session, task: &str, port: u16, mut socket: TcpStream) -> anyhow::Result<()> {
    socket.set_zero_linger()?;
    socket.set_nodelay(true)?;
    set_socket_keepalive(&socket, true)?;
    set_tcp_keepidle(&socket, KEEPALIVE_INTERVAL)?;
    set_tcp_keepintvl(&socket, KEEPALIVE_INTERVAL)?;
    let closed = || format!("a connection to port {port} of {task} was closed");
    let TaskStream {
        input, mut output, ..
    } = open(session, task, port, false).await.with_context(closed)?;
    let (mut reader, mut writer) = socket.split();
    let sending = async {
        let mut bytes = vec![0; CHUNK_BYTES_MAX];
        loop {
            let length = reader.read(&mut bytes).await?;
            if input.send(bytes[..length].to_vec()).await.is_err() || length == 0 {
                break;
            }
        }
        reader.ready(Interest::ERROR).await.map(drop)
    };
    let receiving = async {
        while let Some(bytes) = output.chunk().await.with_context(closed)? {
            let written = if bytes.is_empty() {
                writer.shutdown().await
            } else {
                writer.write_all(&bytes).await
            };
            if written.is_err() {
                break;
            }
        }
        anyhow::Ok(())
    };
    tokio::select! {
        result = receiving => result?,
        // A client's own reset needs no warning.
        _ = sending => return Ok(()),
    }
    Ok(set_socket_linger(&socket, None)?)
}

#[cfg(test)]
mod tests {
    use super::PortPair;

    #[test]
    fn ports_are_numbers_and_never_hosts() {
        let parse = |text: &str| {
            text.parse::<PortPair>()
                .map(|pair| (pair.local, pair.remote))
                .ok()
        };
        assert_eq!(
            ["80", "8080:80", ":80"].map(parse),
            [(80, 80), (8080, 80), (0, 80)].map(Some)
        );
        for invalid in ["", "0", "80:", "65536", "db:80", "1:db:80", "53/udp"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
