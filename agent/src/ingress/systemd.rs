//! Runs the proxy as a socket-activated service. systemd holds the sockets, so a restart refuses no connection.

use std::fs::{self, Permissions};
use std::io;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow};
use async_trait::async_trait;

use super::store;
use super::supervisor::Launcher;
use crate::network::host::command;

const SOCKET: &str = "shoal-ingress.socket";
const SERVICE: &str = "shoal-ingress.service";
const DROP_IN: &str = "/run/systemd/system/shoal-ingress.socket.d/ports.conf";
const LOG: &str = "`journalctl -u 'shoal-ingress.*'`";

pub(super) struct SystemdLauncher;

#[async_trait]
impl Launcher for SystemdLauncher {
    fn program(&self) -> PathBuf {
        let from_package = Some(PathBuf::from("/usr/bin/shoal-ingress")).filter(|path| path.exists());
        from_package.unwrap_or_else(|| "/usr/local/bin/shoal-ingress".into())
    }

    fn log(&self) -> &'static str {
        LOG
    }

    async fn start(&self, listeners: Vec<TcpListener>) -> Result<()> {
        write_drop_in(listeners).with_context(|| format!("cannot write {DROP_IN}"))?;
        systemctl(&["daemon-reload"]).await?;
        systemctl(&["start", SOCKET, SERVICE]).await.map(drop)
    }

    async fn resume(&self, must_restart: bool) -> Result<bool> {
        let states = systemctl(&["show", "--property=ActiveState", "--value", SOCKET, SERVICE]).await?;
        match states.split_whitespace().collect::<Vec<_>>()[..] {
            ["active", _] if must_restart => _ = systemctl(&["restart", SERVICE]).await?,
            ["active", "inactive" | "failed"] => _ = systemctl(&["start", SERVICE]).await?,
            ["active", _] => {}
            _ => return Ok(false),
        }
        Ok(true)
    }

    async fn stop(&self) -> Result<()> {
        systemctl(&["stop", SOCKET, SERVICE]).await?;
        store::delete(Path::new(DROP_IN));
        Ok(())
    }
}

/// Gives the listeners' addresses to the socket unit, and closes them so that systemd can bind them.
fn write_drop_in(listeners: Vec<TcpListener>) -> io::Result<()> {
    let mut text = "# Written by shoal-agent.\n[Socket]\nListenStream=\n".to_owned();
    for listener in listeners {
        text.push_str(&format!("ListenStream={}\n", listener.local_addr()?));
    }
    fs::create_dir_all(Path::new(DROP_IN).with_file_name(""))?;
    fs::write(DROP_IN, text)?;
    // systemd warns about a unit file that only root can read.
    fs::set_permissions(DROP_IN, Permissions::from_mode(0o644))
}

async fn systemctl(arguments: &[&str]) -> Result<String> {
    let output = command::run("systemctl", arguments, "", drop).await;
    output.map_err(|error| anyhow!("{}; see {LOG}", error.to_string().trim_end_matches('.')))
}
