//! Runs the proxy as an unprivileged child process, for an agent without systemd. The process outlives the agent,
//! which finds it again by a pid file.

use std::fs;
use std::io::IoSlice;
use std::net::TcpListener;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::process::Command;

use super::supervisor::Launcher;
use super::{control, store};
use crate::network::host::proxy_user::ProxyUser;

/// The path is relative, because the proxy's user may have no access to the directories above a build.
const COMMAND: [&str; 4] = [
    "./shoal-ingress",
    "--sockets-from-stdin",
    "--control",
    control::SOCKET,
];

pub(super) struct ChildLauncher {
    /// The directory of the agent's own program.
    programs: PathBuf,
    pid_file: PathBuf,
}

impl ChildLauncher {
    pub(super) fn new(dir: &Path) -> Self {
        Self {
            programs: std::env::current_exe().unwrap_or_default().with_file_name(""),
            pid_file: dir.join("ingress.pid"),
        }
    }

    /// Returns the recorded process, unless it has exited or its id now belongs to another program.
    fn running(&self) -> Option<Pid> {
        let pid: i32 = store::load(&self.pid_file)?;
        let arguments = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        Pid::from_raw(pid).filter(|_| arguments.contains(&COMMAND[1..].join("\0")))
    }
}

#[async_trait]
impl Launcher for ChildLauncher {
    fn program(&self) -> PathBuf {
        self.programs.join("shoal-ingress")
    }

    fn log(&self) -> &'static str {
        "the agent's log"
    }

    async fn start(&self, listeners: Vec<TcpListener>) -> Result<()> {
        let ProxyUser { uid, gid } = ProxyUser::find()?;
        let (sender, stdin) = UnixStream::pair()?;
        let fds: Vec<_> = listeners.iter().map(TcpListener::as_raw_fd).collect();
        let rights = [ControlMessage::ScmRights(&fds)];
        sendmsg::<()>(
            sender.as_raw_fd(),
            &[IoSlice::new(&[0])],
            &rights,
            MsgFlags::empty(),
            None,
        )?;
        let mut child = Command::new("setpriv")
            .args([format!("--reuid={uid}"), format!("--regid={gid}")])
            .args(["--clear-groups", "--no-new-privs"])
            .args(COMMAND)
            .current_dir(&self.programs)
            .env_clear()
            .stdin(OwnedFd::from(stdin))
            .process_group(0)
            .spawn()
            .context("install util-linux, because setpriv does not start")?;
        let saved = store::save(&self.pid_file, &child.id());
        if saved.is_err() {
            child.start_kill().ok();
        }
        tokio::spawn(async move { child.wait().await });
        saved
    }

    async fn resume(&self, must_restart: bool) -> Result<bool> {
        Ok(!must_restart && self.running().is_some())
    }

    async fn stop(&self) -> Result<()> {
        if let Some(pid) = self.running() {
            // The process may have exited since.
            kill_process(pid, Signal::TERM).ok();
            // A stopped process would keep the ports.
            kill_process_group(pid, Signal::CONT).ok();
        }
        store::delete(&self.pid_file);
        Ok(())
    }
}
