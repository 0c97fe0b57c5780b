//! `shoal node add`: installs Shoal on hosts over SSH, and joins them to the cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use clap::Args;
use shoal_client::exit::Exit;
use shoal_client::session::Session;
use shoal_hosts::setup::{self, HostProgress, Logins, ManagerChoice, PlanOptions, Problems};
use shoal_terminal::render::output::{print_line, write_stdout};
use shoal_text::words::count_of;
use tokio::time::Instant;

use crate::command::hosts::{self, HostsArgs};
use crate::command::warn;

pub(super) const HELP: &str = "Needs the admin role, and an SSH login as root or as a user with sudo. Every host is checked before \
    any is changed, and an interrupted run can be repeated.\n\n\
    Examples:\n  shoal node add root@d.example\n  shoal node add --manager ann@d.example=10.0.0.14 ann@e.example=10.0.0.15";

/// Arguments of `node add`.
#[derive(Debug, Args)]
pub struct NodeAddArgs {
    #[command(flatten)]
    hosts: HostsArgs,
    /// Make the hosts managers instead of workers
    #[arg(long)]
    manager: bool,
}

pub(super) async fn run(session: &Session, args: NodeAddArgs) -> anyhow::Result<Exit> {
    let start = Instant::now();
    let (packages, address_rule) = (args.hosts.packages()?, args.hosts.address_rule()?);
    let mut cluster = session.cluster().await?;
    cluster.require_admin("adding a node").await?;
    let status = cluster.status().await?;
    // A manager that is down must not keep its replacement from joining.
    let managers = status.managers.iter().filter(|manager| manager.reachable);
    let managers =
        managers.filter_map(|manager| Some((manager.addr.parse::<SocketAddr>().ok()?.ip(), &manager.node)));
    let managers = BTreeMap::from_iter(managers);
    let nodes = cluster.nodes(Vec::new()).await?;
    let options = PlanOptions {
        packages: &packages,
        cluster: Some(&status.id),
        managers: if args.manager {
            ManagerChoice::All
        } else {
            ManagerChoice::None
        },
        address_rule,
        manager_addresses: managers.keys().copied().collect(),
        node_addresses: nodes.iter().filter_map(|row| row.node.status.addr).collect(),
        has_direct_clients: cluster.is_direct(),
    };
    let (progress, mut problems) = (HostProgress::default(), Problems::default());
    let mut surveyed = setup::survey(&args.hosts.hosts, &progress, &mut problems).await;
    // A manager's firewall admits only the cluster's hosts, so that manager takes part too.
    let logins = Logins::load(cluster.context_folder())?;
    let blocked = setup::blocked_managers(&surveyed, &options.manager_addresses).await;
    let blocked = blocked
        .iter()
        .filter_map(|address| logins.get(managers.get(address)?));
    surveyed.extend(setup::survey(&Vec::from_iter(blocked.map(Into::into)), &progress, &mut problems).await);
    let planned = setup::plan_joins(surveyed, &options, &mut problems).await;
    problems.end_checks()?;
    write_stdout(&setup::render_plan(&planned, false));
    if args.hosts.dry_run {
        return Ok(Exit::Success);
    }

    args.hosts
        .open_firewalls(&planned, &options.manager_addresses)
        .await?;
    hosts::install(&planned).await?;
    hosts::join(&cluster, &planned).await?;
    hosts::finish(&mut cluster, &planned).await?;
    progress.clear();
    warn(&cluster.status().await?.warnings);
    print_line(
        match planned
            .iter()
            .filter(|planned| planned.plan.join.is_some())
            .count()
        {
            0 => "nothing to change: every host is a node of this cluster".to_owned(),
            added => format!(
                "added {} in {}; to move running tasks there, run `shoal rebalance`",
                count_of(added as u64, "node"),
                hosts::elapsed(start)
            ),
        },
    );
    Ok(Exit::Success)
}
