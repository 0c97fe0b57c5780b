//! Keeps the proxy running on the configured ports, and explains why it cannot run.
//!
//! A record of each launch, written beforehand, shows the next agent process whether there is a proxy to keep,
//! restart or stop.
//!
//! | Event | Effect |
//! | --- | --- |
//! | The service restarts | The supervisor exits, and its worker drains. New clients queue until the next worker has its configuration from the agent. |
//! | The agent restarts | The proxy keeps serving. The agent restarts it only if its program was replaced. |
//! | A worker sends no heartbeat for 10 seconds | The agent kills it, and restarts the service if no other worker is connected. The node reports this as a problem for 30 seconds. |
//! | No worker connects | After three attempts of 5 seconds, the node reports a problem, and each further attempt restarts the service. |
//! | A port changes | The agent waits until the new port is free. It then restarts the service. For HTTP the other port stays open, and for HTTPS both are reopened. |
//! | Another process holds a port | The node reports the holder as a problem, and the agent retries with a backoff of up to 8 seconds. |
//! | The last route goes, or the node leaves | The agent stops the units and deletes the keys. |
//! | The node is deselected | The same, after the health path has failed for 10 seconds. |

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use async_trait::async_trait;
use rustix::io::Errno;
use rustix::net::{SocketType, listen};
use serde::{Deserialize, Serialize};
use shoal_proto::object::service::Protocol;
use tokio::net::UnixListener;
use tokio::net::unix::UCred;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::state::{IngressState, SharedIngress, wait_until};
use super::{control, liveness, store};
use crate::channel::send_if_changed;
use crate::network::{bind_socket, port_owner};

const RECORD_FILE: &str = "ingress-launch.json";
/// Interval between two checks of a proxy that serves.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Time for a started proxy to apply its configuration.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after a reboot in which a manager may send the keys, before the proxy starts without them.
const KEYS_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after a failure doubles from the first value to the second.
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(8);
/// Failures are reported once the delay reaches this. A stopped proxy needs a moment to release its ports.
const RETRY_REPORTED: Duration = Duration::from_secs(1);
/// From this delay on, each attempt starts a new process.
const RETRY_RESTARTED: Duration = Duration::from_secs(2);
/// The kernel lowers this to `net.core.somaxconn`.
const BACKLOG: i32 = 65_535;

/// A way to run the proxy on this host.
#[async_trait]
pub(super) trait Launcher: Send + Sync {
    fn program(&self) -> PathBuf;

    /// Returns where an operator finds the proxy's output.
    fn log(&self) -> &'static str;

    fn bind_control(&self) -> Result<UnixListener> {
        control::bind()
    }

    fn kill_worker(&self, worker: UCred) {
        liveness::kill(worker);
    }

    /// Starts the proxy on the addresses of these listeners. Those of the HTTP port come first.
    async fn start(&self, listeners: Vec<TcpListener>) -> Result<()>;

    /// Replaces the HTTP port while the HTTPS port stays open. Returns false if that is not possible.
    async fn move_http(&self, _listeners: Vec<TcpListener>) -> Result<bool> {
        Ok(false)
    }

    /// Keeps a launched proxy running on its sockets, in a new process if `must_restart`. Returns false if it needs
    /// new sockets.
    async fn resume(&self, must_restart: bool) -> Result<bool>;

    /// Closes the ports. Open requests may finish.
    async fn stop(&self) -> Result<()>;
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct LaunchRecord {
    ports: [u16; 2],
    program: Option<ProgramVersion>,
}

/// The inode and modification time of a program.
type ProgramVersion = (u64, i64);

pub(super) struct ProxySupervisor {
    launcher: Box<dyn Launcher>,
    /// The program as the agent found it at its start. Installing a package alone thus restarts nothing.
    program: Option<ProgramVersion>,
    file: PathBuf,
    record: Option<LaunchRecord>,
    /// Serves the control socket. It outlasts a stop, so that the agent knows of a worker that still drains.
    server: Option<AbortOnDropHandle<()>>,
    pub(super) open_ports: watch::Sender<Option<[u16; 2]>>,
}

impl ProxySupervisor {
    pub(super) fn new(launcher: Box<dyn Launcher>, dir: &Path) -> Self {
        let file = dir.join(RECORD_FILE);
        let record: Option<LaunchRecord> = store::load(&file);
        let program = launcher.program().metadata().ok();
        Self {
            launcher,
            program: program.map(|program| (program.ino(), program.mtime())),
            file,
            record,
            server: None,
            open_ports: watch::Sender::new(record.map(|record| record.ports)),
        }
    }

    /// Serves the control socket and repairs the proxy, until the node is deselected.
    pub(super) async fn run(&mut self, state: &SharedIngress) {
        // With the services, the kernel also has the rules that confine the proxy.
        wait_until(state, |state| state.services.is_some()).await;
        if self.record.is_none() {
            // A browser tries another node if this one refuses the connection, but not if the handshake fails.
            timeout(KEYS_TIMEOUT, wait_until(state, |state| !state.lacks_keys()))
                .await
                .ok();
            wait_until(state, |state| !state.lacks_keys() || state.has_plain_route()).await;
        }
        // A stop of the units removes the socket's file.
        self.server = None;
        state.send_modify(|state| state.hung_workers.clear());
        let mut retry = RETRY_MIN;
        loop {
            let Some(ports) = state.borrow().ports() else {
                return;
            };
            // A proxy that hangs before it connects is known only by the failed attempts.
            let is_hung = (self.kill_hung_workers(state) || retry >= RETRY_RESTARTED)
                && state.borrow().workers.is_empty();
            let attempt = async {
                if self.server.is_none() {
                    let serving = control::serve(self.launcher.bind_control()?, state.clone());
                    self.server = Some(AbortOnDropHandle::new(tokio::spawn(serving)));
                }
                self.launch(ports, is_hung).await?;
                let configured = timeout(
                    START_TIMEOUT,
                    wait_until(state, IngressState::has_configured_worker),
                );
                ensure!(
                    configured.await.is_ok(),
                    "it does not respond to the agent; see {}",
                    self.launcher.log()
                );
                Ok(())
            };
            let has_moved = |state: &IngressState| state.ports() != Some(ports);
            let result = attempt.await;
            state.send_if_modified(|state| !has_moved(state) && std::mem::take(&mut state.is_moving));
            if let Err(error) = result {
                if retry >= RETRY_REPORTED {
                    set_problem(state, Some(format!("the ingress proxy cannot run: {error:#}")));
                }
                timeout(retry, wait_until(state, has_moved)).await.ok();
                retry = (retry * 2).min(RETRY_MAX);
                continue;
            }
            set_problem(state, None);
            retry = RETRY_MIN;
            // A proxy that keeps disconnecting must not cause a busy loop.
            sleep(RETRY_MIN).await;
            let needs_repair = wait_until(state, |state| {
                has_moved(state) || state.workers.is_empty() || !state.hung_workers.is_empty()
            });
            timeout(CHECK_INTERVAL, needs_repair).await.ok();
        }
    }

    /// Returns whether there were any.
    fn kill_hung_workers(&self, state: &SharedIngress) -> bool {
        state.send_if_modified(|state| {
            let workers = std::mem::take(&mut state.hung_workers);
            for worker in &workers {
                tracing::error!(pid = worker.pid(), "{}", liveness::report());
                self.launcher.kill_worker(*worker);
                state.hung_at = Some(Instant::now());
            }
            !workers.is_empty()
        })
    }

    async fn launch(&mut self, ports: [u16; 2], is_hung: bool) -> Result<()> {
        let wanted = LaunchRecord {
            ports,
            program: self.program,
        };
        if let Some(held) = self
            .record
            .map(|record| record.ports)
            .filter(|held| *held != ports)
        {
            // The old ports stay open while another process has a new one.
            let listeners =
                listen_on(ports.into_iter().filter(|port| !held.contains(port)).collect()).await?;
            if held[1] == ports[1] && self.launcher.move_http(listeners).await? {
                self.save(wanted)?;
            }
        }
        let has_ports = self.record.is_some_and(|record| record.ports == ports);
        if !has_ports
            || !self
                .launcher
                .resume(is_hung || self.record != Some(wanted))
                .await?
        {
            self.stop().await?;
            let program = self.launcher.program();
            ensure!(
                program.exists(),
                "{} is missing; install Shoal on this host again",
                program.display()
            );
            let listeners = listen_on(ports.into()).await?;
            self.save(wanted)?;
            tracing::info!(?ports, "starting the ingress proxy");
            self.launcher.start(listeners).await?;
        }
        send_if_changed(&self.open_ports, Some(ports));
        self.save(wanted)
    }

    fn save(&mut self, record: LaunchRecord) -> Result<()> {
        if self.record != Some(record) {
            store::save(&self.file, &record)?;
            self.record = Some(record);
        }
        Ok(())
    }

    /// Stops the proxy, if one was launched.
    pub(super) async fn stop(&mut self) -> Result<()> {
        if self.record.is_some() {
            tracing::info!("stopping the ingress proxy");
            send_if_changed(&self.open_ports, None);
            self.launcher.stop().await?;
            store::delete(&self.file);
            self.record = None;
        }
        Ok(())
    }
}

fn set_problem(state: &SharedIngress, problem: Option<String>) {
    if state.borrow().problem != problem {
        problem.iter().for_each(|problem| tracing::error!("{problem}"));
        state.send_modify(|state| state.problem = problem.filter(|_| state.ports().is_some()));
    }
}

/// Listens on all ports in each IP family of the host, or on none.
async fn listen_on(ports: Vec<u16>) -> Result<Vec<TcpListener>> {
    // Finding the holder of a port can be slow.
    tokio::task::spawn_blocking(move || bind_all(ports)).await?
}

fn bind_all(ports: Vec<u16>) -> Result<Vec<TcpListener>> {
    let mut sockets = Vec::new();
    for port in ports {
        for address in [
            IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        ] {
            match bind_socket((address, port).into(), SocketType::STREAM) {
                Ok(socket) => sockets.push(socket),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(port_taken(port)),
                Err(error) if Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) => {}
                Err(error) => bail!("port {port}/tcp cannot be opened: {error}"),
            }
        }
    }
    sockets.iter().try_for_each(|socket| listen(socket, BACKLOG))?;
    Ok(sockets.into_iter().map(TcpListener::from).collect())
}

fn port_taken(port: u16) -> anyhow::Error {
    let owner = port_owner(Protocol::Tcp, port);
    anyhow!(
        "port {port}/tcp is taken by {owner}; free the port, or choose other ports or nodes with \
         `shoal ingress update`"
    )
}
