//! `shoal node reboot`: checks the hosts, shows the interruptions, and then reboots one host at a time over SSH.
//!
//! A host that an earlier run has drained goes first. The workers are next, then the followers, and the leader is last,
//! so that the leadership moves once.

mod mark;
mod route;
mod visit;

use std::collections::BTreeSet;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use shoal_client::api::{ClusterClient, Freshness, ManagerRow, NodeRow};
use shoal_client::clock;
use shoal_client::exit::Exit;
use shoal_client::session::Session;
use shoal_client::ssh::Destination;
use shoal_hosts::setup::{self, Host, HostArgument, HostProgress, Logins, Problems};
use shoal_proto::object::node::Availability;
use shoal_proto::object::reboot::{LABEL, RebootMark};
use shoal_proto::value::InvalidValue;
use shoal_terminal::confirm::ConfirmArgs;
use shoal_terminal::render::output::{print_line, write_stdout};
use shoal_terminal::render::table;
use shoal_text::values::parse_duration_ms;
use shoal_text::words::count_of;
use tokio::time::Instant;

use self::mark::remove_mark;
use self::visit::{Terms, Visit};
use crate::command::hosts::health::{check_agent, check_managers, troubled_objects};
use crate::command::{hosts, warn};

pub(super) const HELP: &str = "Shows the interruptions, and asks once if there are any. Then drains each \
    node, reboots its host, restores its availability and waits for the cluster's health, with the leader last. It stops \
    at the first problem, and the same command continues. At the end, the tasks are rebalanced.\n\n\
    Examples:\n  shoal node reboot --all --dry-run\n  shoal node reboot --all --if-required\n  \
    shoal node reboot h2 h3=admin@c.example";

/// How long a failed run waits for the list of nodes, which it needs only for a warning.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Arguments of `node reboot`.
#[derive(Debug, Args)]
pub struct NodeRebootArgs {
    /// Nodes to reboot; append =USER@HOST if the context does not remember a node's login
    #[arg(value_name = "NODE", required_unless_present = "all", conflicts_with = "all")]
    nodes: Vec<Target>,
    /// Reboot every node
    #[arg(long)]
    all: bool,
    /// Skip the hosts whose package manager does not ask for a reboot
    #[arg(long)]
    if_required: bool,
    /// Check the hosts and show the plan, but change nothing
    #[arg(long)]
    dry_run: bool,
    /// How long to wait for each drain, for each host to return, and for the cluster's health
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration_ms)]
    timeout: u64,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// A node on the command line: `NODE[=[USER@]HOST[:PORT]]`.
#[derive(Debug, Clone)]
struct Target {
    node: String,
    login: Option<Destination>,
}

impl FromStr for Target {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let (node, login) = text.split_once('=').unzip();
        Ok(Self {
            node: node.unwrap_or(text).to_owned(),
            login: login.map(str::parse).transpose()?,
        })
    }
}

pub(super) async fn run(session: &Session, args: NodeRebootArgs) -> anyhow::Result<Exit> {
    let result = hosts::interruptible(reboot(session, args)).await;
    if result.is_err()
        && let Ok(Ok(notes)) = tokio::time::timeout(QUERY_TIMEOUT, unfinished_reboots(session)).await
    {
        warn(&notes);
    }
    result
}

/// Describes each node that a run has left before the end of its reboot, with the command that gives the reboot up.
async fn unfinished_reboots(session: &Session) -> anyhow::Result<Vec<String>> {
    // This connection never prompts. The timeout would leave the terminal in the middle of a prompt, without its echo.
    let unattended = Session {
        freshness: Freshness::BestEffort,
        ..session.clone()
    };
    let mut cluster = unattended
        .cluster()
        .await?
        .single_attempt(Freshness::Linearizable);
    let nodes = cluster.nodes(Vec::new()).await?;
    let notes = nodes.iter().filter_map(|row| {
        let RebootMark::Drained { availability, .. } = RebootMark::of(&row.node, clock::now())? else {
            return None;
        };
        let name = row.node.name();
        let state = match (row.node.plan.availability, availability) {
            (Availability::Drain, Availability::Active | Availability::Pause) => {
                "; until its host has rebooted, it stays drained and restarts no task with a local volume"
            }
            _ => "",
        };
        Some(format!(
            "the reboot of {name} is unfinished{state}. To give it up, run \
             `shoal node update --availability {availability} --label-rm {LABEL} {name}`"
        ))
    });
    Ok(notes.collect())
}

async fn reboot(session: &Session, args: NodeRebootArgs) -> anyhow::Result<Exit> {
    let start = Instant::now();
    let mut cluster = session.cluster().await?;
    cluster.require_admin("a reboot").await?;
    let (before, nodes) = (
        cluster.status_without_spare().await?,
        cluster.nodes(Vec::new()).await?,
    );
    let mut logins = Logins::load(cluster.context_folder())?;
    let selected = select(&mut cluster, &args, &nodes, &mut logins).await?;
    let progress = HostProgress::default();
    let mut visits = survey(&selected, &before.managers, &progress).await?;
    let is_done = |visit: &mut Visit<'_>| matches!(visit.mark, Some(RebootMark::Done(_)));
    let done: Vec<_> = visits.extract_if(.., is_done).collect();
    visits.retain(|visit| visit.mark.is_some() || !args.if_required || visit.host.facts.is_reboot_due);

    let (interrupted, warnings) = show_plan(&mut cluster, &done, &visits).await?;
    warn(&warnings);
    if before.managers.len() < 3 && visits.iter().any(|visit| visit.row.manager.is_some()) {
        warn(&["with fewer than three managers, commands and scheduling pause while one reboots".to_owned()]);
    }
    for visit in &visits {
        warn(visit.login_warning(&cluster, &before)?.as_slice());
    }
    if args.dry_run {
        return Ok(Exit::Success);
    }
    if !warnings.is_empty() {
        args.confirm
            .confirm("The reboots interrupt the tasks above")
            .await?;
    }
    logins.save(&before.managers)?;

    cluster.set_quiet();
    let terms = Terms {
        before: &before,
        known_problems: match visits.first().and_then(|visit| visit.mark.clone()) {
            Some(RebootMark::Drained { known_problems, .. }) => known_problems,
            _ => troubled_objects(&before),
        },
        accepted: (!args.confirm.force).then_some(interrupted),
        timeout: Duration::from_millis(args.timeout),
    };
    // The tunnels to the managers use these logins until the command ends.
    let _logins = run_visits(&mut cluster, &visits, &terms).await?;
    progress.clear();
    if visits.is_empty() && done.is_empty() {
        print_line("nothing to do: no host asks for a reboot");
        return Ok(Exit::Success);
    }
    let (moves, _) = cluster.rebalance(false).await?;
    for visit in done.iter().chain(&visits) {
        cluster.update_node(&visit.id(), remove_mark(None)).await?;
    }
    let moving = match moves.len() as u64 {
        0 => String::new(),
        count => format!("; {} will move back in the background", count_of(count, "task")),
    };
    print_line(format!(
        "rebooted {} in {}{moving}",
        count_of(visits.len() as u64, "host"),
        hosts::elapsed(start),
    ));
    Ok(Exit::Success)
}

/// Reboots the hosts in turn. Returns the logins from after their reboots.
async fn run_visits<'v>(
    cluster: &mut ClusterClient,
    visits: &'v [Visit<'_>],
    terms: &Terms<'_>,
) -> anyhow::Result<Vec<Host<'v>>> {
    let mut logins = Vec::new();
    for visit in visits {
        let result = visit.run(cluster, terms).await;
        let login = result
            .inspect_err(|_| visit.host.finish("failed"))
            .with_context(|| {
                let name = visit.row.node.name();
                format!("the reboots stopped at {name}; after a fix, the same command continues them")
            })?;
        logins.extend(login);
    }
    Ok(logins)
}

/// Returns the nodes to reboot with their logins, and adds the given logins to `logins`.
async fn select<'n>(
    cluster: &mut ClusterClient,
    args: &NodeRebootArgs,
    nodes: &'n [NodeRow],
    logins: &mut Logins,
) -> anyhow::Result<Vec<(&'n NodeRow, Destination)>> {
    let mut named = BTreeSet::new();
    for target in &args.nodes {
        let id = cluster.node(&target.node).await?.id;
        named.insert(id);
        if let Some(login) = &target.login {
            logins.insert(&id.to_string(), login);
        }
    }
    let selected = nodes
        .iter()
        .filter(|row| args.all || named.contains(&row.node.id));
    let with_login = |row: &'n NodeRow| {
        let login = logins.get(&row.node.id.to_string()).with_context(|| {
            let name = row.node.name();
            format!(
                "no SSH login is saved for {name}: name the nodes, as in `shoal node reboot {name}=root@HOST`"
            )
        })?;
        Ok((row, login))
    };
    selected.map(with_login).collect()
}

/// Logs in to the hosts and checks them. Returns them in the order of their reboots.
async fn survey<'a>(
    selected: &[(&'a NodeRow, Destination)],
    managers: &[ManagerRow],
    progress: &'a HostProgress,
) -> anyhow::Result<Vec<Visit<'a>>> {
    let mut problems = Problems::default();
    let arguments: Vec<HostArgument> = selected.iter().map(|(_, login)| login.clone().into()).collect();
    let hosts = setup::survey(&arguments, progress, &mut problems).await;
    problems.end_checks()?;
    let mut problems = Problems::default();
    let mut visits = Vec::new();
    for (host, (row, _)) in hosts.into_iter().zip(selected) {
        let mark = RebootMark::of(&row.node, clock::now());
        problems.keep(&host.label, check_host(&host, row, mark.is_some()));
        visits.push(Visit { host, row, mark });
    }
    let is_away = |manager: &&ManagerRow| {
        visits
            .iter()
            .any(|visit| visit.has_rebooted() && visit.id() == manager.node)
    };
    problems.keep(
        "the cluster",
        check_managers(managers.iter().filter(|manager| !is_away(manager))),
    );
    problems.end_checks()?;
    visits.sort_by_key(|visit| {
        (
            visit.mark.is_none(),
            visit.row.manager.as_ref().map(|manager| manager.leader),
        )
    });
    Ok(visits)
}

fn check_host(host: &Host<'_>, row: &NodeRow, is_marked: bool) -> anyhow::Result<()> {
    let node = host
        .facts
        .membership
        .as_ref()
        .map(|membership| membership.node.as_str());
    let name = row.node.name();
    ensure!(
        node == Some(&row.node.id.to_string()),
        "it is not the host of node {name}: give the right login, as in {name}=root@HOST"
    );
    ensure!(
        host.facts.has_systemd,
        "it does not run systemd: drain and reboot it by hand"
    );
    let own_id = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
    ensure!(
        own_id.trim() != host.facts.machine_id || host.facts.machine_id.is_empty(),
        "its reboot would end this command: run the command on another machine"
    );
    if is_marked { Ok(()) } else { check_agent(row) }
}

/// Prints each host's step, and the tasks that stop with it. Returns the ids of their services, and a warning
/// for each interruption.
async fn show_plan(
    cluster: &mut ClusterClient,
    done: &[Visit<'_>],
    visits: &[Visit<'_>],
) -> anyhow::Result<(BTreeSet<String>, Vec<String>)> {
    let row = |visit: &Visit<'_>, step: &str, stopped: String| {
        [
            visit.row.node.name().into_owned(),
            visit.host.label.clone(),
            step.to_owned(),
            stopped,
        ]
    };
    let mut rows: Vec<_> = done
        .iter()
        .map(|visit| row(visit, "none: rebooted in the last run", String::new()))
        .collect();
    let (mut services, mut warnings) = (BTreeSet::new(), Vec::new());
    for visit in visits {
        if visit.has_rebooted() {
            rows.push(row(visit, "return to service", String::new()));
            continue;
        }
        let (staying, of_drain) = visit.simulate(cluster).await?;
        let names: Vec<&str> = staying.iter().map(|task| task.name.as_str()).collect();
        rows.push(row(visit, "drain and reboot", names.join(", ")));
        warnings.extend(
            staying
                .iter()
                .map(|task| format!("{} cannot leave {}: {}", task.name, task.from, task.reason)),
        );
        warnings.extend(
            of_drain
                .iter()
                .map(|warning| format!("{}: {warning}", visit.row.node.name())),
        );
        services.extend(staying.into_iter().map(|task| task.service));
    }
    if !rows.is_empty() {
        write_stdout(&table::render(
            &["NODE", "HOST", "STEP", "TASKS THAT STOP WITH IT"],
            rows,
        ));
    }
    Ok((services, warnings))
}
