//! Takes one host out of the Swarm, as root: locally or over SSH.

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use shoal_client::ssh::Prompts;

use crate::engine::EngineAddress;
use crate::{list, step, warn};
use shoal_hosts::remote_shell::RemoteShell;
use shoal_hosts::setup::INSTALL_ENGINE;

const FACTS: &str = include_str!("facts.sh");
const LEAVE: &str = include_str!("leave.sh");

#[derive(Default)]
pub(super) struct LeavingHost {
    /// `None` for this machine.
    remote: Option<RemoteShell>,
    pub(super) name: String,
    pub(super) swarm_node: String,
    /// The containers on attachable bridges.
    attached: BTreeSet<String>,
}

impl LeavingHost {
    pub(super) async fn open(address: &EngineAddress) -> anyhow::Result<Self> {
        let remote = match address {
            EngineAddress::Ssh(login) => Some(
                RemoteShell::open(login, Prompts::detect())
                    .await
                    .with_context(|| login.to_string())?,
            ),
            EngineAddress::Socket(_) => {
                let is_own_host =
                    *address == EngineAddress::default() && rustix::process::geteuid().is_root();
                ensure!(
                    is_own_host,
                    "this command configures the Engine's host: run it there as root, or pass --from USER@HOST"
                );
                None
            }
        };
        let mut shell = Self {
            remote,
            ..Self::default()
        };
        let info = shell.run(FACTS, &[]).await?;
        shell.attached = info
            .lines()
            .filter_map(|line| line.strip_prefix("attached="))
            .map(str::to_owned)
            .collect();
        let identity = info
            .lines()
            .find_map(|line| line.strip_prefix("host=")?.split_once('='));
        let (name, node) = identity.with_context(|| format!("the Engine at {address} does not respond"))?;
        (shell.name, shell.swarm_node) = (name.to_owned(), node.to_owned());
        Ok(shell)
    }

    pub(super) fn obstacle(&self) -> Option<String> {
        (!self.swarm_node.is_empty() && !self.attached.is_empty()).then(|| format!(
        "leaving the Swarm would disconnect {} on {} from an attachable bridge: stop these containers until it is done, or \
         drain the node if they are Shoal's tasks", list(&self.attached), self.name))
    }

    pub(super) async fn leave(&self) -> anyhow::Result<()> {
        let leaving = if self.swarm_node.is_empty() {
            ""
        } else {
            "leaving the Swarm, "
        };
        step(&format!(
            "{}: {leaving}removing leftover networks and enabling live-restore",
            self.name
        ));
        let output =
            self.run(LEAVE, &[]).await? + "\n" + &self.run(INSTALL_ENGINE, &["--configure-only"]).await?;
        for line in output
            .lines()
            .filter(|line| line.starts_with("warning: ") || line.contains("disables live-restore"))
        {
            warn(&format!(
                "{}: {}",
                self.name,
                line.split_once(": ").map_or(line, |(_, text)| text)
            ));
        }
        Ok(())
    }

    async fn run(&self, script: &str, arguments: &[&str]) -> anyhow::Result<String> {
        if let Some(remote) = &self.remote {
            return remote.run_script(script, arguments).await;
        }
        let mut command = tokio::process::Command::new("sh");
        let output = command
            .args(["-c", script, "shoal"])
            .args(arguments)
            .env("DOCKER_HOST", EngineAddress::default().to_string())
            .output()
            .await?;
        let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(output.status.success(), "{}", printed.trim());
        Ok(printed)
    }
}
