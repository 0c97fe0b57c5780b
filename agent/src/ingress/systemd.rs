//! Runs the proxy as a socket-activated service. systemd holds the sockets, so a restart refuses no connection.
//!
//! systemd closes all ports of a socket unit together, so the HTTP port has a unit of its own.

use std::fs::{self, Permissions};
use std::io;
use std::net::{SocketAddr, TcpListener};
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
const HTTP_SOCKET: &str = "shoal-ingress-http.socket";
const HTTP_UNIT: &str = "/run/systemd/system/shoal-ingress-http.socket";
const HTTP_SETTINGS: &str = "[Unit]\nDescription=Shoal ingress proxy HTTP port\nPartOf=shoal-ingress.socket\n\
    DefaultDependencies=no\nConflicts=shutdown.target\nBefore=shutdown.target\n\
    [Socket]\nService=shoal-ingress.service\nBindIPv6Only=ipv6-only\nBacklog=65535\n";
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
        let addresses = release(listeners)?;
        let http_port = addresses.first().map(SocketAddr::port);
        let (http, https): (Vec<_>, Vec<_>) = addresses
            .into_iter()
            .partition(|address| Some(address.port()) == http_port);
        write_unit(HTTP_UNIT, HTTP_SETTINGS, &http)?;
        write_unit(DROP_IN, "[Socket]\nListenStream=\n", &https)?;
        systemctl(&["daemon-reload"]).await?;
        systemctl(&["start", HTTP_SOCKET, SOCKET, SERVICE])
            .await
            .map(drop)
    }

    async fn move_http(&self, listeners: Vec<TcpListener>) -> Result<bool> {
        if !sockets().contains(&HTTP_SOCKET) {
            return Ok(false);
        }
        write_unit(HTTP_UNIT, HTTP_SETTINGS, &release(listeners)?)?;
        systemctl(&["daemon-reload"]).await?;
        // The service is part of this unit, and restarts with it.
        systemctl(&["restart", HTTP_SOCKET]).await?;
        Ok(true)
    }

    async fn resume(&self, must_restart: bool) -> Result<bool> {
        let states =
            systemctl(&[&["show", "--property=ActiveState", "--value", SERVICE], sockets()].concat()).await?;
        let mut states = states.split_whitespace();
        match (states.next(), states.all(|socket| socket == "active")) {
            (None, _) | (_, false) => return Ok(false),
            _ if must_restart => _ = systemctl(&["restart", SERVICE]).await?,
            (Some("inactive" | "failed"), _) => _ = systemctl(&["start", SERVICE]).await?,
            _ => {}
        }
        Ok(true)
    }

    async fn stop(&self) -> Result<()> {
        systemctl(&[&["stop"], sockets(), &[SERVICE]].concat()).await?;
        store::delete(Path::new(HTTP_UNIT));
        store::delete(Path::new(DROP_IN));
        Ok(())
    }
}

/// Returns the socket units that exist. The HTTP unit is absent before the first start, and while the sockets of release
/// 0.3.0, which last through upgrades until a reboot, hold both ports in one unit.
fn sockets() -> &'static [&'static str] {
    match Path::new(HTTP_UNIT).exists() {
        true => &[SOCKET, HTTP_SOCKET],
        false => &[SOCKET],
    }
}

/// Closes the listeners, so that systemd can bind their addresses.
fn release(listeners: Vec<TcpListener>) -> io::Result<Vec<SocketAddr>> {
    listeners.iter().map(TcpListener::local_addr).collect()
}

fn write_unit(path: &str, settings: &str, addresses: &[SocketAddr]) -> Result<()> {
    let mut text = format!("# Written by shoal-agent.\n{settings}");
    for address in addresses {
        text.push_str(&format!("ListenStream={address}\n"));
    }
    let write = || {
        fs::create_dir_all(Path::new(path).with_file_name(""))?;
        fs::write(path, text)?;
        // systemd warns about a unit file that only root can read.
        fs::set_permissions(path, Permissions::from_mode(0o644))
    };
    write().with_context(|| format!("cannot write {path}"))
}

async fn systemctl(arguments: &[&str]) -> Result<String> {
    let output = command::run("systemctl", arguments, "", drop).await;
    output.map_err(|error| anyhow!("{}; see {LOG}", error.to_string().trim_end_matches('.')))
}
