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

use crate::network::ours::WIREGUARD_DEVICE;
use crate::network::wireguard::{self, UapiError, ask};

/// Timeout for the process to start listening or to exit.
const LIMIT: Duration = Duration::from_secs(3);
const LOOK: Duration = Duration::from_millis(20);
/// The TUN device that userspace WireGuard requires.
pub(super) const TUN: &str = "/dev/net/tun";

/// Paths of the userspace WireGuard process.
#[derive(Debug, Clone)]
pub struct Program {
    /// The executable.
    pub file: PathBuf,
    /// The control socket.
    pub socket: PathBuf,
}

impl Default for Program {
    /// Uses the agent's own executable. `/proc/self/exe` still refers to it after an upgrade has replaced the
    /// file.
    fn default() -> Self {
        Self {
            file: PathBuf::from("/proc/self/exe"),
            socket: wireguard::socket(),
        }
    }
}

/// Failure to start, configure or stop the process.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProgramError {
    #[error("the program that seals cannot be started")]
    Start(#[source] io::Error),
    /// A request on the control socket failed.
    #[error(transparent)]
    Talk(#[from] UapiError),
    /// The process did not exit, so it still holds the port or the device.
    #[error("the program that seals is hung and cannot be ended")]
    Hung,
}

impl Program {
    /// Starts the process and waits until it responds. No other instance may be running.
    pub(super) async fn start(&self) -> Result<(), ProgramError> {
        let mut command = Command::new(&self.file);
        command
            .arg0("shoal-agent")
            .args(["tunnel", WIREGUARD_DEVICE])
            .arg(&self.socket);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        command.process_group(0).kill_on_drop(false);
        // The child must not send systemd notifications in the agent's name.
        command.env_remove("NOTIFY_SOCKET").env_remove("WATCHDOG_USEC");
        let mut child = command.spawn().map_err(ProgramError::Start)?;
        let listens = async {
            while ask(&self.socket, None).await.is_err() {
                if let Ok(Some(status)) = child.try_wait() {
                    let words = format!("it ended with {status}; its last words are in the agent's log");
                    return Err(ProgramError::Start(io::Error::other(words)));
                }
                sleep(LOOK).await;
            }
            Ok(())
        };
        timeout(LIMIT, listens).await.map_err(|_| UapiError::Slow)?
    }

    /// Kills the process that listens on the control socket, even if it hangs, and waits until it is gone.
    pub(super) async fn end(&self) -> Result<(), ProgramError> {
        let gone = async {
            while let Some(pid) = listener(&self.socket).await {
                kill_process(pid, Signal::KILL).ok();
                sleep(LOOK).await;
            }
        };
        timeout(LIMIT, gone).await.map_err(|_| ProgramError::Hung)
    }
}

/// Returns the pid of the process that listens on a socket. Only root can create a socket in that directory.
async fn listener(socket: &Path) -> Option<Pid> {
    let stream = UnixStream::connect(socket).await.ok()?;
    let pid = Pid::from_raw(stream.peer_cred().ok()?.pid()?)?;
    (pid != rustix::process::getpid()).then_some(pid)
}
