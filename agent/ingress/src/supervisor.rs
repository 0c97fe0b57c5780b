//! The process that systemd or the agent starts.
//!
//! systemd starts a unit's next process only after the previous one has exited. The supervisor therefore exits at
//! once on SIGTERM, and its worker drains while the next worker already accepts from the same sockets.

use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{Context, bail};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

use crate::sockets;

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(control: &Path, listeners: Vec<TcpListener>) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let (channel, worker_stdin) = UnixStream::pair()?;
    sockets::send(&channel, listeners).context("cannot pass the listening sockets to the worker process")?;
    // Not `current_exe`, which names a deleted file while an upgrade replaces the program.
    let program = std::env::args_os().next().context("the process has no name")?;
    let mut worker = Command::new(program)
        .args(["--worker", "--sockets-from-stdin", "--control"])
        .arg(control)
        .stdin(OwnedFd::from(worker_stdin))
        .spawn()
        .context("cannot start the worker process")?;
    // Not fatal, because the proxy also runs without systemd.
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
    tokio::select! {
        biased;
        _ = terminate.recv() => {}
        status = worker.wait() => bail!("the worker process ended with {}", status?),
    }
    // A stopped worker would never drain, and would keep its clients and the ports.
    if let Some(pid) = worker.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
        let _ = kill_process(pid, Signal::CONT);
    }
    Ok(())
}
