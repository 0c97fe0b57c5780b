//! A host that is logged in to, and the steps that can be run on it.

use std::cell::OnceCell;
use std::net::IpAddr;
use std::str::FromStr;

use anyhow::{Context as _, anyhow};
use shoal_client::api::LOCAL_SOCKET;
use shoal_client::ssh::{Destination, PromptNeeded, Prompts};
use shoal_identity::{DEFAULT_PORT, JoinToken};
use shoal_proto::value::InvalidValue;
use shoal_text::values::format_bytes;

use super::address::{self, AddressRule, ClusterAddress};
use super::bundle::{CHECK_HOST, INSTALL_ENGINE};
use super::facts::{self, HostFacts, HostMembership};
use super::firewall::Opening;
use super::package::{Package, PackageFormat};
use super::progress::HostProgress;
use crate::remote_shell::RemoteShell;

/// A host on the command line: `[USER@]HOST[:PORT][=ADDRESS]`.
#[derive(Debug, Clone)]
pub struct HostArgument {
    pub destination: Destination,
    pub(super) address: Option<AddressRule>,
}

impl From<Destination> for HostArgument {
    fn from(destination: Destination) -> Self {
        let address = None;
        Self { destination, address }
    }
}

impl FromStr for HostArgument {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let Some((destination, address)) = text.split_once('=') else {
            return text.parse::<Destination>().map(Self::from);
        };
        Ok(Self {
            destination: destination.parse()?,
            address: Some(address.parse()?),
        })
    }
}

/// A host with an open connection.
pub struct Host<'p> {
    pub argument: HostArgument,
    /// The host as the user wrote it, for messages.
    pub label: String,
    /// The facts from before the first step.
    pub facts: HostFacts,
    /// Whether the login could prompt, in which case another one would prompt again.
    pub is_attended: bool,
    /// The path of the install.sh that has checked the host, configured its Engine and started the daemons.
    installer: OnceCell<String>,
    shell: RemoteShell,
    progress: &'p HostProgress,
}

impl<'p> Host<'p> {
    pub(super) async fn open(
        argument: &HostArgument,
        prompts: Prompts,
        progress: &'p HostProgress,
    ) -> anyhow::Result<Self> {
        let shell = RemoteShell::open(&argument.destination, prompts).await?;
        Self::with_shell(shell, argument, prompts, progress).await
    }

    async fn with_shell(
        shell: RemoteShell,
        argument: &HostArgument,
        prompts: Prompts,
        progress: &'p HostProgress,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            argument: argument.clone(),
            label: argument.destination.to_string(),
            facts: HostFacts::parse(&shell.run_script(facts::SCRIPT, &[]).await?),
            is_attended: prompts == Prompts::Allowed,
            installer: OnceCell::new(),
            shell,
            progress,
        })
    }

    pub fn step(&self, step: &str) {
        self.progress.step(&self.label, step);
    }

    pub fn finish(&self, result: &str) {
        self.progress.finish(&self.label, result);
    }

    /// Runs the installer's checks, for `package` if one is to be installed. Changes nothing.
    pub async fn check(&self, package: Option<&Package>) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.facts.has_systemd,
            "it does not run systemd: install Shoal there with install.sh, and start the daemons yourself"
        );
        let mut arguments = vec!["--before-engine"];
        if let Some(tarball) = package.filter(|package| package.format == PackageFormat::Tarball) {
            arguments.extend(["--glibc", &tarball.glibc, "--built", &tarball.build]);
        }
        if self.is_agent_only() {
            arguments.push("--agent-only");
        }
        self.report(self.shell.run_script(CHECK_HOST, &arguments).await)
    }

    /// Installs or starts the Docker Engine, nftables and iproute2, as far as the host lacks them.
    pub async fn install_prerequisites(&self) -> anyhow::Result<()> {
        match (self.facts.lacks.join(", ").as_str(), self.facts.is_engine_stopped) {
            ("", false) => return Ok(()),
            ("", true) => self.step("starting the Docker Engine"),
            (missing, _) => self.step(&format!("installing {missing}")),
        }
        self.report(self.shell.run_script(INSTALL_ENGINE, &["--install-only"]).await)
    }

    /// Returns those of `addresses` at which a firewall keeps this host from the managers' port. Nothing has to listen yet.
    pub(super) async fn blocked_managers(&self, addresses: &[IpAddr]) -> anyhow::Result<Vec<IpAddr>> {
        let words = Vec::from_iter(
            [DEFAULT_PORT.to_string()]
                .into_iter()
                .chain(addresses.iter().map(IpAddr::to_string)),
        );
        let output = self
            .shell
            .run_script(
                include_str!("probe.sh"),
                &Vec::from_iter(words.iter().map(String::as_str)),
            )
            .await?;
        Ok(output
            .lines()
            .filter_map(|line| line.strip_prefix("blocked=")?.parse().ok())
            .collect())
    }

    /// Opens the managers' port in the host's firewall, also for later boots.
    pub(super) async fn open_port(&self, opening: &Opening) -> anyhow::Result<()> {
        self.step(&format!(
            "opening {DEFAULT_PORT}/tcp in {}",
            opening.firewall.name()
        ));
        self.report(self.shell.run_script(&opening.command(), &[]).await)
    }

    /// Uploads and installs a package, and starts or restarts the daemons.
    pub async fn install(&self, package: &Package) -> anyhow::Result<()> {
        let content = package.content()?;
        self.step(&format!("uploading {}", format_bytes(content.len() as u64)));
        let (name, installer): (_, &[&str]) = match package.format {
            PackageFormat::Tarball => ("install.sh", &["sh"]),
            PackageFormat::Deb => (
                "shoal.deb",
                &[
                    "env",
                    "DEBIAN_FRONTEND=noninteractive",
                    "apt-get",
                    "install",
                    "-qqy",
                    "--no-install-recommends",
                    "-oDPkg::Lock::Timeout=600",
                ],
            ),
            PackageFormat::Rpm => ("shoal.rpm", &["rpm", "--upgrade", "--replacepkgs"]),
        };
        let is_tarball = package.format == PackageFormat::Tarball;
        let unpack: &[&str] = match is_tarball {
            true => &["tar", "--strip-components=1", "-xzf", "-"],
            false => &["sh", "-c", r#"cat >"$0""#, name],
        };
        self.shell
            .upload(content, unpack)
            .await
            .context("the upload failed")?;

        self.step(&format!("installing Shoal {}", package.release()));
        let path = format!("{}/{name}", self.shell.staging);
        let mut command = [installer, &[&path]].concat();
        if is_tarball && self.is_agent_only() {
            command.push("--agent-only");
        }
        self.run(&command, "").await?;
        if is_tarball {
            self.installer.get_or_init(|| path);
        } else if self.facts.installation.is_some() {
            // One at a time, in the order of install.sh.
            for unit in ["shoal-agent", "shoal-manager"] {
                self.run(&["systemctl", "restart", unit], "").await?;
            }
        }
        Ok(())
    }

    /// Creates a cluster with this host as its manager. `options` are those of `shoal cluster init`.
    pub async fn init(&self, address: ClusterAddress, options: &[String]) -> anyhow::Result<()> {
        self.step("creating the cluster");
        let node = node_options(address, self.installer.get());
        // `--reset` admits a host that has left an earlier cluster. It does not affect a member.
        let mut command = vec!["shoal", "cluster", "init", "--quiet", "--reset"];
        command.extend(node.iter().chain(options).map(String::as_str));
        self.run(&command, "").await
    }

    /// Joins the host's agent, and with a manager's token also its manager, to the cluster of `manager`.
    pub async fn join(&self, address: ClusterAddress, manager: &str, token: &str) -> anyhow::Result<()> {
        self.step(&format!("joining through {manager}"));
        let node = node_options(address, self.installer.get());
        let mut command = vec!["shoal", "cluster", "join"];
        command.extend(node.iter().map(String::as_str).chain(["--", manager]));
        self.run(&command, token).await
    }

    /// Returns a new token for the admin `name`, who is added unless an interrupted run has done that.
    pub async fn admin_token(&self, name: &str) -> anyhow::Result<JoinToken> {
        let socket = format!("--host=unix://{LOCAL_SOCKET}");
        let operator = async |words: &[&str]| {
            self.shell
                .run(&[&["shoal", &socket, "operator"], words].concat(), "")
                .await
        };
        let output = match operator(&["add", "--quiet", "--role=admin", name]).await {
            Ok(output) => output,
            Err(error) => operator(&["token", "--quiet", name]).await.map_err(|_| error)?,
        };
        let token = output.lines().find_map(|line| line.parse().ok());
        token.context("`shoal operator add` printed no token")
    }

    /// Returns the first line of `shoal-manager status`, such as `manager locked`.
    pub async fn manager_status(&self) -> anyhow::Result<String> {
        let output = self.shell.run(&["shoal-manager", "status"], "").await?;
        Ok(output
            .lines()
            .find(|line| line.starts_with("manager "))
            .unwrap_or_default()
            .to_owned())
    }

    pub async fn unlock(&self, key: &str) -> anyhow::Result<()> {
        self.run(&["shoal-manager", "unlock"], key).await
    }

    /// Reboots the host from a timer, so that the command can report its result first.
    pub async fn reboot(&self) -> anyhow::Result<()> {
        let timer = [
            "systemd-run",
            "--on-active=1",
            "--timer-property=AccuracySec=100ms",
        ];
        self.run(&[&timer[..], &["systemctl", "reboot"]].concat(), "")
            .await
    }

    pub fn is_connected(&self) -> bool {
        self.shell.is_connected()
    }

    /// Logs in again, and reads the facts anew. Prints `warning` before the first prompt.
    pub async fn reconnect(&self, warning: Option<&str>) -> anyhow::Result<Self> {
        let (shell, prompts) = match self.shell.reopen(Prompts::Never).await {
            Err(error) if error.is::<PromptNeeded>() && Prompts::detect() == Prompts::Allowed => {
                if let Some(warning) = warning {
                    self.progress
                        .print_warnings(&self.label, &format!("warning: {warning}"));
                }
                (self.shell.reopen(Prompts::Allowed).await?, Prompts::Allowed)
            }
            result => (result?, Prompts::Never),
        };
        Self::with_shell(shell, &self.argument, prompts, self.progress).await
    }

    /// Reads the host's current membership.
    pub async fn membership(&self) -> anyhow::Result<HostMembership> {
        let facts = HostFacts::parse(&self.shell.run_script(facts::SCRIPT, &[]).await?);
        facts.membership.context("it is not in a cluster")
    }

    /// Returns the address that the host's own rule selects, or else `rule`.
    pub fn cluster_address(&self, rule: Option<&AddressRule>) -> anyhow::Result<IpAddr> {
        let rule = self.argument.address.as_ref().or(rule);
        Ok(address::choose(&self.facts.addresses, rule, &[])?.ip)
    }

    fn is_agent_only(&self) -> bool {
        self.facts.membership.is_some()
            && self
                .facts
                .installation
                .as_ref()
                .is_some_and(|installed| !installed.has_manager)
    }

    async fn run(&self, words: &[&str], input: &str) -> anyhow::Result<()> {
        self.report(self.shell.run(words, input).await)
    }

    /// Prints the warnings of a command that has succeeded. Reduces a failed command's output to its errors.
    fn report(&self, result: anyhow::Result<String>) -> anyhow::Result<()> {
        let output = match result {
            Ok(output) => {
                self.progress.print_warnings(&self.label, &output);
                return Ok(());
            }
            Err(error) => error.to_string(),
        };
        let errors: Vec<_> = output
            .lines()
            .filter_map(|line| line.trim_start_matches("shoal: ").strip_prefix("error: "))
            .collect();
        Err(anyhow!(if errors.is_empty() {
            output.clone()
        } else {
            errors.join("\n")
        }))
    }
}

/// Returns the options that `shoal cluster init` and `join` share. With an installer, they do not repeat its work.
fn node_options(address: ClusterAddress, installer: Option<&String>) -> Vec<String> {
    let advertise = (!address.is_detected).then(|| format!("--advertise={}", address.ip));
    let installer = installer.map(|path| format!("--installer={path}"));
    advertise.into_iter().chain(installer).collect()
}

#[cfg(test)]
mod tests {
    use super::{ClusterAddress, node_options};

    #[test]
    fn only_a_host_that_the_installer_has_prepared_skips_its_checks() {
        let address = ClusterAddress {
            ip: [10, 0, 0, 11].into(),
            is_detected: false,
        };
        assert_eq!(node_options(address, None), ["--advertise=10.0.0.11"]);
        assert_eq!(
            node_options(address, Some(&"/s/install.sh".to_owned())),
            ["--advertise=10.0.0.11", "--installer=/s/install.sh"]
        );
    }
}
