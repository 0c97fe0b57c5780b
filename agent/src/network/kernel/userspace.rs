//! Starts and stops the userspace WireGuard process.
//!
//! The process outlives the agent, which finds it again through its control socket. A running process must be
//! stopped before another one starts.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::network::model::naming::WIREGUARD_DEVICE;
use crate::network::wireguard::{self, UapiError, apply_and_get};

/// Timeout for the process to start listening or to exit.
const TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The TUN device that userspace WireGuard requires.
pub(super) const TUN: &str = "/dev/net/tun";

/// Paths of the userspace WireGuard process.
#[derive(Debug, Clone)]
pub struct UserspaceProcess {
    pub executable: PathBuf,
    /// The control socket.
    pub socket: PathBuf,
}

impl Default for UserspaceProcess {
    /// Uses the agent's own executable. `/proc/self/exe` still refers to it after an upgrade has replaced the
    /// file.
    fn default() -> Self {
        Self {
            executable: PathBuf::from("/proc/self/exe"),
            socket: wireguard::socket_path(),
        }
    }
}

/// Failure to start, configure or stop the process.
#[derive(Debug, thiserror::Error)]
pub(super) enum UserspaceProcessError {
    #[error("cannot start userspace WireGuard")]
    Start(#[source] io::Error),
    /// A request on the control socket failed.
    #[error(transparent)]
    Uapi(#[from] UapiError),
    /// The process did not exit, so it still holds the port or the device.
    #[error("the userspace WireGuard process is hung and cannot be killed")]
    Hung,
}

impl UserspaceProcess {
    /// Starts the process and waits until it responds. No other instance may be running.
    pub(super) async fn start(&self) -> Result<(), UserspaceProcessError> {
        let mut command = Command::new(&self.executable);
        command
            .arg0("shoal-agent")
            .args(["tunnel", WIREGUARD_DEVICE])
            .arg(&self.socket);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        command.process_group(0).kill_on_drop(false);
        // The child must not send systemd notifications in the agent's name.
        command.env_remove("NOTIFY_SOCKET").env_remove("WATCHDOG_USEC");
        let mut child = command.spawn().map_err(UserspaceProcessError::Start)?;
        let wait_for_socket = async {
            while apply_and_get(&self.socket, None).await.is_err() {
                if let Ok(Some(status)) = child.try_wait() {
                    let message =
                        format!("the process exited ({status}); see the agent's log for its output");
                    return Err(UserspaceProcessError::Start(io::Error::other(message)));
                }
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        timeout(TIMEOUT, wait_for_socket)
            .await
            .map_err(|_| UapiError::Timeout)?
    }

    /// Kills the process that listens on the control socket, even if it hangs, and waits until it is gone.
    pub(super) async fn stop(&self) -> Result<(), UserspaceProcessError> {
        let kill_listener = async {
            while let Some(pid) = listener_pid(&self.socket).await {
                kill_process(pid, Signal::KILL).ok();
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(TIMEOUT, kill_listener)
            .await
            .map_err(|_| UserspaceProcessError::Hung)
    }
}

/// Returns the pid of the process that listens on a socket. Only root can create a socket in that directory.
async fn listener_pid(socket: &Path) -> Option<Pid> {
    let stream = UnixStream::connect(socket).await.ok()?;
    let pid = Pid::from_raw(stream.peer_cred().ok()?.pid()?)?;
    (pid != rustix::process::getpid()).then_some(pid)
}
