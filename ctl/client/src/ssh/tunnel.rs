//! Reaches a manager through `ssh -W`, for addresses of the form `ssh://[USER@]HOST[:PORT][/MANAGER]`.
//!
//! The SSH server connects to `MANAGER`, by default its own port 4600. The login needs no shell and no privilege, and
//! the operator's certificate authenticates the calls as on a direct connection.

use std::io;
use std::process::Stdio;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::bail;
use shoal_identity::{DEFAULT_PORT, DialError, Tunnel, with_default_port};
use shoal_proto::value::InvalidValue;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::timeout;

use super::destination::split_host_port;
use super::{Destination, PromptTurn, Prompts, SCHEME, SHARED_TIMEOUT, SshSettings, failure};

const LOGIN_TIMEOUT: Duration = Duration::from_secs(20);
/// The limit for a login during which a person may have to type.
const PROMPT_TIMEOUT: Duration = Duration::from_secs(120);
/// How long `ssh` may take to exit after its stream has ended.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Receives the standard error of an `ssh` that has failed.
type Diagnostics = watch::Receiver<Option<String>>;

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

    /// Returns the SSH server's host.
    pub fn server(&self) -> &str {
        &self.destination.host
    }

    /// Returns the manager's `host:port`, as the SSH server reaches it.
    pub fn manager(&self) -> &str {
        &self.manager
    }

    /// Like [`Self::connect`] without prompts, but fails at once if a login is needed and cannot be tried without them.
    pub(crate) async fn connect_unattended<T, F>(&self, dial: impl Fn(Tunnel) -> F) -> anyhow::Result<T>
    where
        F: Future<Output = Result<T, DialError>>,
    {
        let settings = SshSettings::read(&self.destination).await;
        if !settings.is_logged_in() {
            settings.check_unattended()?;
        }
        self.connect_with(settings, Prompts::Never, dial).await
    }

    /// Runs `dial` with this tunnel. If `ssh` fails, the error has its reason instead of that of the broken stream.
    pub async fn connect<T, F>(&self, prompts: Prompts, dial: impl Fn(Tunnel) -> F) -> anyhow::Result<T>
    where
        F: Future<Output = Result<T, DialError>>,
    {
        // The turn comes first, because its previous holder may have logged in to the same host.
        let _turn = PromptTurn::take(prompts).await;
        let settings = SshSettings::read(&self.destination).await;
        self.connect_with(settings, prompts, dial).await
    }

    async fn connect_with<T, F>(
        &self,
        settings: SshSettings,
        prompts: Prompts,
        dial: impl Fn(Tunnel) -> F,
    ) -> anyhow::Result<T>
    where
        F: Future<Output = Result<T, DialError>>,
    {
        if settings.is_logged_in() {
            let (tunnel, diagnostics) = self.tunnel(&settings, None);
            match dial(tunnel).await {
                Ok(connected) => return Ok(connected),
                Err(error @ DialError::Untrusted { .. }) => bail!("{error}"),
                Err(_) => {}
            }
            let stderr = read_diagnostics(diagnostics).await.unwrap_or_default();
            // Only the manager is down. Another login would prompt in vain, and other managers may be behind this one.
            if stderr.contains(failure::FORWARDING_REFUSED) {
                return Err(self.explain(&stderr));
            }
            settings.log_out(&self.destination).await;
        }
        let (tunnel, diagnostics) = self.tunnel(&settings, Some(prompts));
        let error = match dial(tunnel).await {
            Ok(connected) => return Ok(connected),
            Err(error @ DialError::Untrusted { .. }) => bail!("{error}"),
            Err(error) => error,
        };
        let Some(stderr) = read_diagnostics(diagnostics).await else {
            bail!("{error}");
        };
        // The server may forbid forwarding, and a fix of its configuration applies only to new logins.
        if stderr.contains(failure::FORWARDING_REFUSED) {
            settings.log_out(&self.destination).await;
        }
        Err(self.explain(&stderr))
    }

    /// Returns a tunnel that logs in, or without `login` uses the master. Only its first stream may prompt, because a
    /// channel reconnects at any time, without a [`PromptTurn`].
    fn tunnel(&self, settings: &SshSettings, login: Option<Prompts>) -> (Tunnel, Diagnostics) {
        let (stderr, diagnostics) = watch::channel(None);
        let (this, settings, is_first) = (self.clone(), settings.clone(), AtomicBool::new(true));
        let tunnel = Tunnel {
            name: self.destination.url(),
            timeout: match login {
                Some(Prompts::Allowed) => PROMPT_TIMEOUT,
                Some(Prompts::Never) => LOGIN_TIMEOUT,
                None => SHARED_TIMEOUT,
            },
            open: Arc::new(move || {
                let login = login.filter(|_| is_first.swap(false, Ordering::Relaxed));
                this.open(&settings, login, stderr.clone())
            }),
        };
        (tunnel, diagnostics)
    }

    fn explain(&self, stderr: &str) -> anyhow::Error {
        let context = format!("cannot connect to {}", self.destination.url());
        failure::explain(&self.destination, stderr).context(context)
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
        settings: &SshSettings,
        login: Option<Prompts>,
        stderr: watch::Sender<Option<String>>,
    ) -> io::Result<tokio::net::UnixStream> {
        let shared = settings.options();
        let mut options = Vec::from_iter(shared.iter().map(String::as_str));
        options.extend_from_slice(match login {
            Some(prompts) => prompts.ssh_options(),
            None => settings.unattended_options(),
        });
        let mut command = self.command(&options);
        let stream = super::attach_stream(command.stderr(Stdio::piped()))?;
        if login != Some(Prompts::Allowed) {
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

async fn read_diagnostics(mut diagnostics: Diagnostics) -> Option<String> {
    timeout(EXIT_TIMEOUT, diagnostics.changed()).await.ok();
    diagnostics.borrow().clone()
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
