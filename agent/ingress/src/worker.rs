//! The process that serves requests: its start and its drain.

use std::io;
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Resource, getrlimit, setrlimit};
use shoal_proto::ingress::proxy::REQUEST_DRAIN_MS;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::config::Registry;
use crate::limits::CONNECTIONS_MAX;
use crate::server::Server;
use crate::{control, log};

/// The time that the last traffic report and the last log lines each get.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves until the supervisor exits. Commands are applied on the main thread, which serves no requests.
#[tokio::main]
pub(crate) async fn run(control: &Path, listeners: Vec<TcpListener>) -> anyhow::Result<()> {
    log::init();
    let registry = Registry::default();
    // A client also needs a socket to a task, and idle ones remain in the pools.
    let connections_max = CONNECTIONS_MAX.min(raise_file_limit() / 3);
    let server = Arc::new(Server::new(&registry, connections_max as u32)?);
    let mut acceptors = JoinSet::new();
    for listener in listeners {
        listener.set_nonblocking(true)?;
        let port = listener.local_addr()?.port();
        acceptors.spawn(
            server
                .clone()
                .accept(tokio::net::TcpListener::from_std(listener)?, port),
        );
    }
    let mut terminate = signal(SignalKind::terminate())?;
    let (drained, stop) = oneshot::channel();
    let drain = async {
        tokio::select! {
            _ = end_of_stdin() => {}
            _ = terminate.recv() => {}
            // Nothing else would serve that port, and the heartbeats would continue.
            Some(Err(error)) = acceptors.join_next() => {
                tracing::error!(%error, "a port no longer accepts connections, so the proxy restarts");
                return;
            }
        }
        acceptors.shutdown().await;
        if timeout(Duration::from_millis(REQUEST_DRAIN_MS), server.drain())
            .await
            .is_err()
        {
            tracing::info!("closing the streams that outlasted the drain");
        }
        let _ = drained.send(());
        tokio::time::sleep(FLUSH_TIMEOUT).await;
    };
    tokio::select! {
        () = drain => {}
        () = control::run(control, registry, stop) => {}
    }
    let _ = timeout(FLUSH_TIMEOUT, log::flush()).await;
    Ok(())
}

/// Raises the soft limit of open files to the hard one if possible, and returns the limit in effect.
fn raise_file_limit() -> u64 {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Reads on a thread of its own, because a pending read of tokio's stdin keeps the runtime from stopping.
fn end_of_stdin() -> oneshot::Receiver<()> {
    let (ended, end) = oneshot::channel();
    std::thread::spawn(move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        let _ = ended.send(());
    });
    end
}
