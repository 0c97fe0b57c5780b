//! `shoal node`: add, list, inspect, update, promote, demote, reboot and remove nodes.

mod add;
pub(crate) mod list;
mod preview;
mod reboot;
mod rm;

use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use shoal_client::api::{ClusterClient, NodeUpdate};
use shoal_client::exit::{Exit, ExitError, usage_error};
use shoal_client::inspect;
use shoal_client::session::Session;
use shoal_terminal::render::output::{ListArgs, write_stdout};
use shoal_terminal::wait::{self, Goal, WaitArgs};
use shoal_text::values;
use tokio::time::{Instant, sleep};

use self::preview::update_with_warning;
use super::timeout::WithTimeout;
use super::{InspectFormatArgs, NamesArgs, for_each, hosts, inspect_each, simulate, task};
use crate::flags;

/// Subcommands of `shoal node`.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Install Shoal on hosts over SSH, and join them to the cluster
    #[command(after_help = add::HELP)]
    Add(add::NodeAddArgs),
    /// List nodes
    #[command(
        visible_alias = "list",
        after_help = "Filters: id, name, role, availability, node.label, engine.label"
    )]
    Ls(ListArgs),
    /// Display detailed information on one or more nodes
    #[command(
        after_help = "Examples:\n  shoal node inspect h2\n  shoal node inspect -f '{{.Status.State}}' h2"
    )]
    Inspect {
        /// Node names, IDs or unique ID prefixes; `self` is the node of the connected manager
        #[arg(required = true)]
        nodes: Vec<String>,
        #[command(flatten)]
        /// Output flags.
        format: InspectFormatArgs,
    },
    /// Update a node
    ///
    /// When draining, waits until no task is left on the node and shows the progress of each task.
    #[command(
        after_help = "Examples:\n  shoal node update --availability drain --dry-run h3   # where would its tasks go?\n  shoal node update --availability drain h3\n  shoal node update --label-add zone=a h3"
    )]
    Update(NodeUpdateArgs),
    /// List the tasks of one or more nodes
    #[command(after_help = format!("{}\n\nExample:\n  shoal node ps -f desired-state=running h2", task::FILTERS_HELP))]
    Ps(task::NodePsArgs),
    /// Promote one or more nodes to manager
    #[command(after_help = "Example:\n  shoal node promote h2 h3")]
    Promote(WithTimeout<NamesArgs>),
    /// Demote one or more managers to worker
    #[command(after_help = "Example:\n  shoal node demote h3")]
    Demote(WithTimeout<NamesArgs>),
    /// Reboot nodes over SSH, one at a time and without their tasks
    #[command(after_help = reboot::HELP)]
    Reboot(reboot::NodeRebootArgs),
    /// Remove one or more nodes: drain, wait for their tasks to move, demote and revoke
    #[command(after_help = rm::HELP)]
    Rm(rm::NodeRmArgs),
}

/// Arguments of `node update`.
#[derive(Debug, Args)]
pub struct NodeUpdateArgs {
    /// Availability: active accepts tasks, pause accepts no new tasks, drain moves all tasks away and waits
    /// for that
    #[arg(long, value_parser = ["active", "pause", DRAIN])]
    availability: Option<String>,
    /// Role of the node
    #[arg(long, value_parser = [WORKER, MANAGER])]
    role: Option<String>,
    /// Add or update a label
    #[arg(long, value_name = "KEY=VALUE")]
    label_add: Vec<String>,
    /// Remove a label
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// CPUs to withhold from tasks, for other processes on the host
    #[arg(long, value_name = "CPUS")]
    reserve_cpu: Option<String>,
    /// Memory to withhold from tasks, such as 512m
    #[arg(long, value_name = "BYTES")]
    reserve_memory: Option<String>,
    /// With --availability drain, only show where each task would move, or why it cannot
    #[arg(long)]
    dry_run: bool,
    /// Wait for a drain to complete (default)
    #[arg(long = "wait", conflicts_with = "detach")]
    waits: bool,
    #[command(flatten)]
    wait: WaitArgs,
    /// Node name, ID or unique ID prefix
    node: String,
}

/// How long to wait for a role change that continues under another leader.
const ROLE_CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
const ROLE_POLL_INTERVAL: Duration = Duration::from_millis(200);

const DRAIN: &str = "drain";
const WORKER: &str = "worker";
const MANAGER: &str = "manager";

impl NodeCommand {
    pub(crate) async fn run(self, session: &Session) -> anyhow::Result<Exit> {
        match self {
            Self::Add(args) => hosts::interruptible(add::run(session, args)).await,
            Self::Ls(args) => list::list(session, args).await,
            Self::Inspect { nodes, format } => {
                inspect_each(session, &nodes, &format, async |cluster, node| {
                    let id = cluster.node(node).await?.id;
                    let rows = cluster.nodes(vec![format!("id={id}")]).await?;
                    rows.first()
                        .map(inspect::node)
                        .with_context(|| format!("node {node} was just removed"))
                })
                .await
            }
            Self::Update(args) => {
                let wait = args.wait.with_dry_run(args.dry_run);
                wait.run(update(session, args)).await
            }
            Self::Ps(args) => task::node_ps(session, args).await,
            Self::Promote(timed) => timed.run(|args| set_role(session, args.names, MANAGER)).await,
            Self::Demote(timed) => timed.run(|args| set_role(session, args.names, WORKER)).await,
            Self::Reboot(args) => reboot::run(session, args).await,
            Self::Rm(args) => rm::run(session, args).await,
        }
    }
}

/// Simulates draining the node and prints where its tasks would move.
async fn dry_run_drain(session: &Session, args: &NodeUpdateArgs) -> anyhow::Result<Exit> {
    let has_reserve_flags = args.reserve_cpu.is_some() || args.reserve_memory.is_some();
    let has_label_flags = !args.label_add.is_empty() || !args.label_rm.is_empty();
    let has_other_flags = args.role.is_some() || has_reserve_flags || has_label_flags;
    if has_other_flags || args.availability.as_deref() != Some(DRAIN) {
        let message = "--dry-run requires --availability drain and cannot be combined with other changes: it shows \
             where tasks would move";
        return Err(usage_error(message));
    }
    let drained = std::slice::from_ref(&args.node);
    let simulation = session.cluster().await?.simulate(&[], drained).await?;
    Ok(simulate::print_simulation(&simulation, args.wait.format))
}

/// Runs `node update`, and waits for a role change or a drain to complete.
async fn update(session: &Session, args: NodeUpdateArgs) -> anyhow::Result<Exit> {
    if args.dry_run {
        return dry_run_drain(session, &args).await;
    }
    let labels = args.label_add.iter().map(|label| flags::parse_key_value(label));
    let cpus = args.reserve_cpu.as_deref().map(values::parse_nano_cpus);
    let memory = args.reserve_memory.as_deref().map(values::parse_bytes);
    let update = NodeUpdate {
        availability: args.availability.clone().unwrap_or_default(),
        role: args.role.clone().unwrap_or_default(),
        labels_add: labels.collect::<anyhow::Result<_>>()?,
        labels_rm: args.label_rm,
        reserved_nano_cpus: cpus.transpose()?,
        reserved_memory_bytes: memory.transpose()?,
        ..NodeUpdate::default()
    };
    if update == NodeUpdate::default() {
        return Err(usage_error(
            "nothing to change: specify --availability, --role, --label-add, --label-rm, --reserve-cpu or \
             --reserve-memory",
        ));
    }
    let mut cluster = session.cluster().await?;
    let is_drain = args.availability.as_deref() == Some(DRAIN);
    let result = update_with_warning(&mut cluster, &args.node, update).await?;
    if let Some(role) = &args.role {
        wait_for_role_change(&mut cluster, &args.node, role, &result.warnings).await?;
    }
    args.wait.print_accepted(&format!("{}\n", args.node));
    if !is_drain {
        return Ok(Exit::Success);
    }
    let id = cluster.node(&args.node).await?.id.to_string();
    wait::services(&mut cluster, vec![id], Goal::Drained, args.wait).await
}

/// Polls until the node has `role`. Returns `false` on timeout.
async fn poll_for_role(cluster: &mut ClusterClient, node: &str, role: &str) -> anyhow::Result<bool> {
    let deadline = Instant::now() + ROLE_CHANGE_TIMEOUT;
    loop {
        if cluster.node(node).await?.plan.role.to_string() == role {
            return Ok(true);
        }
        if Instant::now() >= deadline {
            return Ok(false);
        }
        sleep(ROLE_POLL_INTERVAL).await;
    }
}

/// Runs `node promote` or `node demote`.
async fn set_role(session: &Session, nodes: Vec<String>, role: &str) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    for_each(&nodes, async |node| {
        let update = NodeUpdate {
            role: role.to_owned(),
            ..NodeUpdate::default()
        };
        let result = update_with_warning(&mut cluster, node, update).await?;
        wait_for_role_change(&mut cluster, node, role, &result.warnings).await?;
        write_stdout(&format!("node {node} {}\n", describe_role_change(role)));
        Ok(())
    })
    .await
}

fn describe_role_change(role: &str) -> &'static str {
    if role == MANAGER {
        "promoted to a manager"
    } else {
        "demoted to a worker"
    }
}

/// Waits for a role change if the response had warnings. A warning means that the change is incomplete,
/// because leadership moved or the change is blocked.
async fn wait_for_role_change(
    cluster: &mut ClusterClient,
    node: &str,
    role: &str,
    warnings: &[String],
) -> anyhow::Result<()> {
    if warnings.is_empty() || poll_for_role(cluster, node, role).await? {
        return Ok(());
    }
    let change = describe_role_change(role);
    let reasons = warnings.join("; ");
    let message = format!("node {node} is not {change} yet: {reasons}");
    Err(ExitError::with(Exit::TimedOut, message))
}
