//! Reaches a manager through `ssh -W`, for addresses of the form `ssh://[USER@]HOST[:PORT][/MANAGER]`.
//!
//! The SSH server connects to `MANAGER`, by default its own port 4600. The login needs no shell and no privilege, and
//! the operator's certificate authenticates the calls as on a direct connection.

use std::io;
use std::process::Stdio;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use shoal_identity::{DEFAULT_PORT, DialError, Tunnel, with_default_port};
use shoal_proto::value::InvalidValue;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::timeout;

use super::destination::split_host_port;
use super::{Destination, Prompts, SCHEME, SshSettings, failure};

const LOGIN_TIMEOUT: Duration = Duration::from_secs(20);
/// The limit for a login during which a person may have to type.
const PROMPT_TIMEOUT: Duration = Duration::from_secs(120);
/// The limit for a tunnel through an open login, whose host may have died since.
const SHARED_TIMEOUT: Duration = Duration::from_secs(5);
/// How long `ssh` may take to exit after its stream has ended.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A manager behind an SSH server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SshTunnel {
    destination: Destination,
    /// The manager's `host:port`, as the SSH server reaches it.
    manager: String,
}

impl SshTunnel {
    /// Returns the tunnel to the manager on the SSH server's own host.
    pub fn to_host(destination: Destination) -> Self {
        let manager = format!("127.0.0.1:{DEFAULT_PORT}");
        Self { destination, manager }
    }

    /// Fails if a login is needed, and cannot be tried without prompts.
    pub(crate) async fn check_unattended(&self) -> anyhow::Result<()> {
        let settings = SshSettings::read(&self.destination).await;
        Ok(if settings.is_logged_in() {
            Ok(())
        } else {
            settings.check_unattended()
        }?)
    }

    /// Runs `dial` with this tunnel. If `ssh` fails, the error has its reason instead of that of the broken stream.
    pub async fn connect<T, F>(&self, prompts: Prompts, dial: impl Fn(Tunnel) -> F) -> anyhow::Result<T>
    where
        F: Future<Output = Result<T, DialError>>,
    {
        let settings = SshSettings::read(&self.destination).await;
        let tunnel = |prompts, timeout, stderr: watch::Sender<_>| {
            let (this, shared) = (self.clone(), settings.options());
            Tunnel {
                name: self.destination.url(),
                timeout,
                open: Arc::new(move || this.open(prompts, &shared, stderr.clone())),
            }
        };
        if settings.is_logged_in() {
            match dial(tunnel(Prompts::Never, SHARED_TIMEOUT, watch::Sender::new(None))).await {
                Ok(connected) => return Ok(connected),
                Err(error @ DialError::Untrusted { .. }) => bail!("{error}"),
                Err(_) => settings.log_out(&self.destination).await,
            }
        }
        let (stderr, mut exited) = watch::channel(None);
        let limit = if prompts == Prompts::Allowed {
            PROMPT_TIMEOUT
        } else {
            LOGIN_TIMEOUT
        };
        let tunnel = tunnel(prompts, limit, stderr);
        let error = match dial(tunnel).await {
            Ok(connected) => return Ok(connected),
            Err(error @ DialError::Untrusted { .. }) => bail!("{error}"),
            Err(error) => error,
        };
        timeout(EXIT_TIMEOUT, exited.changed()).await.ok();
        let Some(stderr) = exited.borrow().clone() else {
            bail!("{error}");
        };
        let context = format!("cannot connect to {}", self.destination.url());
        Err(failure::explain(&self.destination, &stderr).context(context))
    }

    /// Fails if the SSH server forbids forwarding. No manager has to listen yet.
    pub async fn check_forwarding(&self) -> anyhow::Result<()> {
        // A shared connection does not report why a forwarding failed.
        let mut command = self.command(&["-o", "BatchMode=yes", "-S", "none"]);
        let output = command.stdin(Stdio::null()).output().await;
        let output = output.map_err(failure::not_started)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        if stderr.contains(failure::FORWARDING_PROHIBITED) {
            bail!(failure::explain(&self.destination, &stderr));
        }
        Ok(())
    }

    fn command(&self, options: &[&str]) -> Command {
        self.destination
            .command(&[&["-W", &self.manager], options].concat())
    }

    /// Starts `ssh`, which exits when the returned stream is closed. Its diagnostics go to `stderr` if it fails.
    fn open(
        &self,
        prompts: Prompts,
        shared: &[String],
        stderr: watch::Sender<Option<String>>,
    ) -> io::Result<tokio::net::UnixStream> {
        let options = Vec::from_iter(
            shared
                .iter()
                .map(String::as_str)
                .chain(prompts.ssh_options().iter().copied()),
        );
        let mut command = self.command(&options);
        let stream = super::attach_stream(command.stderr(Stdio::piped()))?;
        if prompts == Prompts::Never {
            // Ctrl-C must not cut the connection of a command that cleans up afterwards.
            command.process_group(0);
        }
        let child = command
            .spawn()
            .map_err(|error| io::Error::other(failure::not_started(error)))?;
        tokio::spawn(async move {
            if let Ok(output) = child.wait_with_output().await
                && !output.status.success()
            {
                stderr.send_replace(Some(String::from_utf8_lossy(&output.stderr).into_owned()));
            }
        });
        Ok(stream)
    }
}

impl FromStr for SshTunnel {
    type Err = InvalidValue;

    fn from_str(url: &str) -> Result<Self, InvalidValue> {
        let address = url.strip_prefix(SCHEME).unwrap_or(url);
        let (login, manager) = address.split_once('/').unwrap_or((address, ""));
        let mut tunnel = Self::to_host(login.parse()?);
        if !manager.is_empty() {
            split_host_port(manager).ok_or_else(|| {
                InvalidValue(format!(
                    "invalid manager in {url:?}: expected HOST[:PORT] after the slash"
                ))
            })?;
            tunnel.manager = with_default_port(manager);
        }
        Ok(tunnel)
    }
}

#[cfg(test)]
mod tests {
    use super::SshTunnel;

    #[test]
    fn path_names_the_manager_behind_the_ssh_server() {
        let manager = |url: &str| url.parse::<SshTunnel>().map(|tunnel| tunnel.manager);
        assert_eq!(manager("ssh://ann@a:2222").unwrap(), "127.0.0.1:4600");
        assert_eq!(manager("ssh://bastion/10.0.0.11").unwrap(), "10.0.0.11:4600");
        assert_eq!(manager("ssh://bastion/[fd00::1]:7").unwrap(), "[fd00::1]:7");
        for invalid in [
            "ssh://",
            "ssh://-oProxyCommand=id",
            "ssh://a/-L",
            "ssh://a//run/docker.sock",
        ] {
            assert!(manager(invalid).is_err(), "{invalid}");
        }
    }
}
