//! The steps that `cluster create` and `node add` share: they install Shoal on hosts over SSH, and join them.

pub(crate) mod health;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use shoal_client::api::{ClusterClient, TokenKind};
use shoal_client::exit::{Exit, ExitError, usage_error};
use shoal_hosts::setup::{self, AddressRule, HostArgument, Logins, Packages, PlannedHost, Problems, for_all};
use shoal_proto::object::node::{NodeRole, NodeState};
use shoal_terminal::confirm;
use tokio::time::Instant;

/// Leaves time for a slow package mirror. The token never leaves this process and the host's standard input.
const TOKEN_LIFETIME_MS: u64 = 60 * 60 * 1_000;
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// The hosts to set up, and how.
#[derive(Debug, Args)]
pub(crate) struct HostsArgs {
    /// Hosts as USER@HOST or USER@HOST:PORT, or aliases from ~/.ssh/config; append =ADDRESS to set a host's cluster address
    #[arg(required = true, value_name = "HOST")]
    pub(crate) hosts: Vec<HostArgument>,
    /// Tarball, .deb or .rpm to install, one for each architecture (repeatable) [default: the programs beside this one]
    #[arg(long, value_name = "FILE")]
    package: Vec<PathBuf>,
    /// Interface or subnet of the cluster address, for hosts with several addresses
    #[arg(long, value_name = "IFACE|SUBNET")]
    advertise: Option<AddressRule>,
    /// Open port 4600/tcp to the cluster's hosts in the managers' ufw or firewalld without asking, if it is blocked
    #[arg(long)]
    open_firewall: bool,
    /// Check the hosts and show the plan, but change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
}

impl HostsArgs {
    /// Opens the packages, and starts to prepare their upload.
    pub(crate) fn packages(&self) -> anyhow::Result<Packages> {
        let packages = Packages::open(&self.package)?;
        if !self.dry_run {
            packages.start_packing();
        }
        Ok(packages)
    }

    pub(crate) fn address_rule(&self) -> anyhow::Result<Option<&AddressRule>> {
        if matches!(self.advertise, Some(AddressRule::Exactly(_))) && self.hosts.len() > 1 {
            return Err(usage_error(
                "several hosts cannot share the address of --advertise: name an interface or a subnet, or write each host as HOST=ADDRESS",
            ));
        }
        Ok(self.advertise.as_ref())
    }

    /// Opens the firewalls that the plan names, with the operator's consent. `managers` are the current ones.
    pub(crate) async fn open_firewalls(
        &self,
        hosts: &[PlannedHost<'_>],
        managers: &[IpAddr],
    ) -> anyhow::Result<()> {
        let command = |planned: &PlannedHost<'_>| {
            Some(format!(
                "`{}` on {}",
                planned.plan.opens.as_ref()?.command(),
                planned.host.label
            ))
        };
        let commands = Vec::from_iter(hosts.iter().filter_map(command)).join(", ");
        if !commands.is_empty() && !self.open_firewall {
            confirm::ask(
                &format!("a firewall blocks the cluster's port, so the plan runs {commands}"),
                "--open-firewall",
            )
            .await?;
        }
        setup::open_ports(hosts, managers).await
    }
}

/// Runs a command that works on hosts, with a message for Ctrl-C.
pub(crate) async fn interruptible(
    command: impl Future<Output = anyhow::Result<Exit>>,
) -> anyhow::Result<Exit> {
    tokio::select! {
        // Ctrl-C also ends `ssh`, whose failure is not the cause.
        biased;
        _ = tokio::signal::ctrl_c() => Err(ExitError::with(Exit::Interrupted, "interrupted; the same command continues the work")),
        result = Box::pin(command) => result,
    }
}

/// Installs what each host lacks, on all hosts at once.
pub(crate) async fn install(hosts: &[PlannedHost<'_>]) -> anyhow::Result<()> {
    let changing = hosts.iter().filter(|planned| planned.plan.join.is_some());
    let results = for_all(changing, async |PlannedHost { host, plan }| {
        let steps = async {
            host.install_prerequisites().await?;
            match plan.package {
                Some(package) => host.install(package).await,
                None => Ok(()),
            }
        };
        (host, steps.await)
    });
    let mut problems = Problems::default();
    for (host, result) in results.await {
        if problems.keep(&host.label, result).is_none() {
            host.finish("failed");
        }
    }
    problems.end_steps()
}

/// Joins the hosts with one-use tokens: the managers one by one, as Raft adds them, and then the workers together.
pub(crate) async fn join(cluster: &ClusterClient, hosts: &[PlannedHost<'_>]) -> anyhow::Result<()> {
    let with_role = |role| hosts.iter().filter(move |planned| planned.plan.role == role);
    let mut problems = Problems::default();
    for planned in with_role(NodeRole::Manager) {
        if problems
            .keep(&planned.host.label, join_one(cluster, planned).await)
            .is_none()
        {
            return problems.end_steps();
        }
    }
    let results = for_all(with_role(NodeRole::Worker), async |planned| {
        (&planned.host.label, join_one(cluster, planned).await)
    });
    for (label, result) in results.await {
        problems.keep(label, result);
    }
    problems.end_steps()
}

async fn join_one(
    cluster: &ClusterClient,
    PlannedHost { host, plan }: &PlannedHost<'_>,
) -> anyhow::Result<()> {
    let Some(address) = plan.join else {
        return Ok(());
    };
    let kind = TokenKind::OneUse {
        lifetime_ms: TOKEN_LIFETIME_MS,
    };
    let issued = cluster.clone().join_token(&plan.role.to_string(), kind).await?;
    let manager = issued.managers.first().context("the cluster has no manager")?;
    let result = host.join(address, manager, &issued.token).await;
    result.inspect_err(|_| host.finish("failed"))
}

/// Waits until every host is a ready node, and saves the hosts' logins in the context.
pub(crate) async fn finish(cluster: &mut ClusterClient, hosts: &[PlannedHost<'_>]) -> anyhow::Result<()> {
    let mut logins = Logins::load(cluster.context_folder())?;
    let mut problems = Problems::default();
    let memberships = for_all(hosts, async |planned| planned.host.membership().await).await;
    for (PlannedHost { host, plan }, membership) in hosts.iter().zip(memberships) {
        let Some(membership) = problems.keep(&host.label, membership) else {
            continue;
        };
        logins.insert(&membership.node, &host.argument.destination);
        let ready = setup::retry(READY_TIMEOUT, async || {
            let node = cluster.node(&membership.node).await?;
            ensure!(
                node.status.state == NodeState::Ready,
                "node {0} is {1}: see `shoal why {0}`",
                node.name(),
                node.status.state
            );
            Ok(node.name().into_owned())
        });
        if let Some(name) = problems.keep(&host.label, ready.await) {
            host.finish(&format!("{} {name} is ready", plan.role));
        }
    }
    logins.save(&cluster.status().await?.managers)?;
    problems.end_steps()
}

/// Formats the time since `start` for a command's last line.
pub(crate) fn elapsed(start: Instant) -> String {
    format!("{} s", start.elapsed().as_secs().max(1))
}
