//! `shoal cluster upgrade`. With `--package`, it installs a package on one host after another, over SSH.
//!
//! Managers that are down go first, since the package may repair them. The followers are next, then the leader, so that
//! the leadership moves once, and then the workers. After each host the cluster must be as healthy as at the start.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use shoal_client::api::{ClusterClient, ClusterStatus, ManagerRow, NodeRow};
use shoal_client::exit::{Exit, ExitError};
use shoal_client::session::Session;
use shoal_client::ssh::Destination;
use shoal_hosts::setup::{self, Host, HostArgument, HostProgress, Logins, Package, Packages, Problems};
use shoal_proto::level::{PREVIOUS, PREVIOUS_VERSION, VERSION};
use shoal_terminal::render::output::{print_line, write_stdout};
use shoal_terminal::render::table;
use shoal_text::values::parse_duration_ms;
use shoal_text::words::count_of;
use tokio::time::Instant;

use crate::command::hosts::health::{
    check_agent, check_managers, check_no_new_problem, check_returned, is_manager_down, troubled_objects,
    unlock_key,
};
use crate::command::{hosts, version, warn};

pub(super) const HELP: &str = "With --package, logs in to the hosts over SSH, checks all of them, and upgrades one at a time, \
    managers first. It waits for the cluster's health after each host, and stops at the first problem. Tasks keep running. \
    Finish the upgrade afterwards.\n\n\
    Examples:\n  shoal cluster upgrade --package shoal.tar.gz\n  shoal cluster upgrade --package shoal.tar.gz root@a.example \
    root@b.example\n  shoal cluster upgrade\n  shoal cluster upgrade --finish";

/// Arguments of `cluster upgrade`.
#[derive(Debug, Args)]
pub struct UpgradeArgs {
    /// Raise the cluster's level, which enables the new features. Managers cannot be downgraded afterwards
    #[arg(long, conflicts_with = "package")]
    finish: bool,
    /// Tarball, .deb or .rpm to install, one for each architecture (repeatable)
    #[arg(long, value_name = "FILE")]
    package: Vec<PathBuf>,
    /// Hosts to upgrade, as USER@HOST [default: all nodes, with the logins that the context remembers]
    #[arg(value_name = "HOST", requires = "package")]
    hosts: Vec<Destination>,
    /// Check the hosts and show the plan, but change nothing
    #[arg(long, requires = "package")]
    dry_run: bool,
    /// How long to wait for the cluster's health after each host
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration_ms)]
    timeout: u64,
}

/// A host with its node before the upgrade.
struct HostUpgrade<'a> {
    host: Host<'a>,
    row: &'a NodeRow,
    /// `None` if the host already runs the package.
    package: Option<&'a Package>,
}

pub(super) async fn run(session: &Session, args: UpgradeArgs) -> anyhow::Result<Exit> {
    if args.package.is_empty() {
        check_supported(&mut session.cluster().await?).await?;
        return version::print_upgrade(session, args.finish).await;
    }
    hosts::interruptible(upgrade_hosts(session, args)).await
}

/// Fails unless the cluster and all its agents have reached the previous release. Returns the nodes.
async fn check_supported(cluster: &mut ClusterClient) -> anyhow::Result<Vec<NodeRow>> {
    let (cluster_level, nodes) = (cluster.level().await?, cluster.nodes(Vec::new()).await?);
    ensure!(
        cluster_level >= PREVIOUS,
        "the cluster has level {cluster_level}, and Shoal {VERSION} upgrades only from level {PREVIOUS}: first upgrade all hosts \
         with the CLI and the package of {PREVIOUS_VERSION}, and finish that upgrade"
    );
    let older = nodes.iter().filter(|row| row.node.has_unsupported_agent());
    let older = Vec::from_iter(older.map(|row| row.node.name()));
    ensure!(
        older.is_empty(),
        "the agent on {} is older than {PREVIOUS_VERSION}: first upgrade it with the CLI and the package of {PREVIOUS_VERSION}, or \
         remove a lost node with `shoal node rm`",
        older.join(", ")
    );
    Ok(nodes)
}

async fn upgrade_hosts(session: &Session, args: UpgradeArgs) -> anyhow::Result<Exit> {
    let (start, packages) = (Instant::now(), Packages::open(&args.package)?);
    let mut cluster = session.cluster().await?;
    let nodes = check_supported(&mut cluster).await?;
    cluster.require_admin("an upgrade").await?;
    let before = cluster.status().await?;
    let mut logins = Logins::load(cluster.context_folder())?;

    let (progress, mut problems) = (HostProgress::default(), Problems::default());
    let surveyed = setup::survey(&arguments(&args, &nodes, &logins)?, &progress, &mut problems).await;
    let upgrades = plan(surveyed, &nodes, &packages, &mut problems).await;
    let is_named = |manager: &&ManagerRow| {
        upgrades
            .iter()
            .any(|upgrade| upgrade.row.node.id.to_string() == manager.node)
    };
    problems.keep(
        "the cluster",
        check_managers(before.managers.iter().filter(|manager| !is_named(manager))),
    );
    problems.end_checks()?;
    write_stdout(&render_plan(&upgrades));
    let restarts_manager =
        |upgrade: &HostUpgrade<'_>| upgrade.package.is_some() && upgrade.row.manager.is_some();
    if before.managers.len() < 3 && upgrades.iter().any(restarts_manager) {
        warn(&[
            "with fewer than three managers, commands and scheduling pause while one restarts".to_owned(),
        ]);
    }
    if args.dry_run {
        return Ok(Exit::Success);
    }
    for HostUpgrade { host, row, .. } in &upgrades {
        logins.insert(&row.node.id.to_string(), &host.argument.destination);
    }
    logins.save(&before.managers)?;

    cluster.set_quiet();
    for upgrade in &upgrades {
        let Some(package) = upgrade.package else { continue };
        let result = upgrade
            .run(
                package,
                &mut cluster,
                &before,
                Duration::from_millis(args.timeout),
            )
            .await;
        result.inspect_err(|_| upgrade.host.finish("failed")).with_context(|| {
            format!("the upgrade stopped at {}, and the later hosts are unchanged; after a fix, the same command continues it", upgrade.host.label)
        })?;
    }
    progress.clear();
    // The warnings include the reminder to finish the upgrade.
    warn(&cluster.status().await?.warnings);
    print_line(summary(&upgrades, &nodes, start));
    Ok(Exit::Success)
}

fn summary(upgrades: &[HostUpgrade<'_>], nodes: &[NodeRow], start: Instant) -> String {
    let result = match upgrades
        .iter()
        .filter(|upgrade| upgrade.package.is_some())
        .count()
    {
        0 => "nothing to change: every named host runs this package".to_owned(),
        count => format!(
            "upgraded {} in {}",
            count_of(count as u64, "host"),
            hosts::elapsed(start)
        ),
    };
    let is_left_out = |row: &&NodeRow| upgrades.iter().all(|upgrade| upgrade.row.node.id != row.node.id);
    let left_out: Vec<_> = nodes
        .iter()
        .filter(is_left_out)
        .map(|row| row.node.name())
        .collect();
    match left_out.is_empty() {
        true => result,
        false => format!("{result}; left out: {}", left_out.join(", ")),
    }
}

/// Returns the hosts on the command line, or else the saved login of every node.
fn arguments(args: &UpgradeArgs, nodes: &[NodeRow], logins: &Logins) -> anyhow::Result<Vec<HostArgument>> {
    if !args.hosts.is_empty() {
        return Ok(args.hosts.iter().cloned().map(Into::into).collect());
    }
    let login = |row: &NodeRow| logins.get(&row.node.id.to_string());
    let unknown: Vec<_> = nodes
        .iter()
        .filter(|row| login(row).is_none())
        .map(|row| row.node.name())
        .collect();
    ensure!(
        unknown.is_empty(),
        "no SSH login is saved for {}: name the hosts to upgrade, as in `shoal cluster upgrade --package FILE root@HOST...`. \
         On a host that you leave out, install the package and restart the daemons by hand",
        unknown.join(", ")
    );
    Ok(nodes.iter().filter_map(login).map(Into::into).collect())
}

/// Checks the hosts, and returns their upgrades in order.
async fn plan<'a>(
    hosts: Vec<Host<'a>>,
    nodes: &'a [NodeRow],
    packages: &'a Packages,
    problems: &mut Problems,
) -> Vec<HostUpgrade<'a>> {
    let plans = setup::for_all(&hosts, async |host| plan_host(host, nodes, packages).await).await;
    let mut upgrades = Vec::new();
    for (host, plan) in hosts.into_iter().zip(plans) {
        upgrades.extend(
            problems
                .keep(&host.label, plan)
                .map(|(row, package)| HostUpgrade { host, row, package }),
        );
    }
    upgrades.sort_by_key(|upgrade| match &upgrade.row.manager {
        Some(manager) => (false, manager.reachable, manager.leader),
        None => (true, true, false),
    });
    upgrades
}

async fn plan_host<'a>(
    host: &Host<'_>,
    nodes: &'a [NodeRow],
    packages: &'a Packages,
) -> anyhow::Result<(&'a NodeRow, Option<&'a Package>)> {
    let node = host
        .facts
        .membership
        .as_ref()
        .map(|membership| membership.node.as_str());
    let row = nodes
        .iter()
        .find(|row| Some(row.node.id.to_string().as_str()) == node);
    let row =
        row.context("it is not a node of this cluster: check the name, or add it with `shoal node add`")?;
    let package = packages.select(&host.facts)?;
    if package.is_running_on(&host.facts) && !is_manager_down(row) {
        // An earlier run may have stopped here, and must not be passed over.
        check_agent(row)?;
        return Ok((row, None));
    }
    if let Some(installed) = host
        .facts
        .installation
        .as_ref()
        .filter(|installed| package.is_older_than(installed))
    {
        anyhow::bail!(
            "it runs {}, which is newer than the package: a downgrade is done by hand, as the guide describes",
            installed.version
        );
    }
    host.check(Some(package)).await?;
    Ok((row, Some(package)))
}

fn render_plan(upgrades: &[HostUpgrade<'_>]) -> String {
    let rows = upgrades.iter().map(|HostUpgrade { host, row, package }| {
        let installed = host
            .facts
            .installation
            .as_ref()
            .map_or("none", |installed| installed.release());
        let step = package.map_or(format!("none: already runs {installed}"), |package| {
            format!("replace {installed} with {}", package.release())
        });
        [
            host.label.clone(),
            row.node.name().into_owned(),
            row.node.plan.role.to_string(),
            step,
        ]
    });
    table::render(&["HOST", "NODE", "ROLE", "STEP"], rows)
}

impl HostUpgrade<'_> {
    async fn run(
        &self,
        package: &Package,
        cluster: &mut ClusterClient,
        before: &ClusterStatus,
        timeout: Duration,
    ) -> anyhow::Result<()> {
        let unlock_key = unlock_key(cluster, before, self.row).await?;
        if !is_manager_down(self.row) {
            check_managers(&cluster.status().await?.managers)?;
        }
        let epoch = cluster.node(&self.row.node.id.to_string()).await?.status.epoch;
        self.host.install_prerequisites().await?;
        self.host.install(package).await?;
        if let Some(key) = unlock_key {
            self.host.step("unlocking the manager");
            self.host.unlock(&key).await?;
        }
        self.host.step("waiting for the cluster's health");
        let healthy = setup::retry(timeout, async || {
            check_returned(cluster, &self.host, self.row, epoch).await?;
            check_no_new_problem(cluster, &troubled_objects(before)).await
        });
        let healthy = healthy.await;
        healthy.map_err(|error| ExitError::with(Exit::RolloutFailed, format!("{error:#}")))?;
        self.host.finish(&format!("runs {}", package.release()));
        Ok(())
    }
}
