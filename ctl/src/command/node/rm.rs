//! `shoal node rm`: requests the removal of nodes and shows the progress of their drain.
//!
//! The manager drains the node and normally responds only once it is gone. Meanwhile, a second client,
//! `observer`, polls the drain for the progress display.

use std::time::Duration;

use clap::Args;
use shoal_client::api::volume::VolumeSizes;
use shoal_client::api::{ClusterClient, NodeUpdate};
use shoal_client::exit::{self, Exit, ExitError};
use shoal_client::session::Session;
use shoal_terminal::wait::{self, Goal, WaitArgs};
use shoal_text::escape;
use tokio::time::sleep;

use super::DRAIN;
use super::preview::warn_of_interruptions;
use crate::command::{for_each, timeout, warn};

const LIST_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) const HELP: &str = "A node that holds a service's volume cannot be removed: move the volume first, or abandon it with \
     --force.\n\
     \n\
     Examples:\n  shoal node rm h3\n  shoal node rm --force h3    # the host is dead and will not come \
     back\n  shoal node rm --cancel h3";

/// Delay before progress is shown, and poll interval while waiting for the node to disappear.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Duration after which a removal is reported as slow.
const NOTICE_DELAY: Duration = Duration::from_secs(2);

/// Arguments of `node rm`.
#[derive(Debug, Args)]
pub struct NodeRmArgs {
    /// Node names, IDs or unique ID prefixes
    #[arg(required = true)]
    nodes: Vec<String>,
    /// Remove the node immediately, even if it holds volumes. The node cannot return
    #[arg(short, long)]
    force: bool,
    /// Cancel a removal in progress and make the node active again
    #[arg(long, conflicts_with = "force")]
    cancel: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

pub(super) async fn run(session: &Session, args: NodeRmArgs) -> anyhow::Result<Exit> {
    let remove_all = async {
        let mut cluster = session.cluster().await?;
        let exit = for_each(&args.nodes, async |node| {
            if args.cancel {
                cancel(&mut cluster, node).await?;
            } else {
                let left = if args.wait.quiet {
                    Vec::new()
                } else {
                    volumes_on(&mut cluster, node).await
                };
                remove(&mut cluster, node, &args).await?;
                if !left.is_empty() {
                    let note = format!(
                        "the host {node} keeps these volumes on its disk: {}",
                        left.join(", ")
                    );
                    anstream::eprintln!(
                        "note: {}; `docker volume rm` there deletes them",
                        escape::line(&note)
                    );
                }
            }
            args.wait.print_accepted(&format!("{node}\n"));
            Ok(())
        })
        .await?;
        args.wait.print_done((!args.cancel).then_some("removed"));
        Ok(exit)
    };
    args.wait.run(remove_all).await
}

/// Returns the node's local volumes that outlive its tasks. They only make a note, so a failed or slow listing is empty.
async fn volumes_on(cluster: &mut ClusterClient, node: &str) -> Vec<String> {
    let listing = cluster.volumes(vec![format!("node={node}")], VolumeSizes::Skip);
    let listing = tokio::time::timeout(LIST_TIMEOUT, listing)
        .await
        .ok()
        .and_then(Result::ok);
    let mut rows = listing.unwrap_or_default().rows;
    rows.retain(|row| row.observed.is_some() && (row.record.is_some() || row.is_stale));
    rows.into_iter().map(|row| row.name).collect()
}

async fn cancel(cluster: &mut ClusterClient, node: &str) -> anyhow::Result<()> {
    if cluster.node(node).await?.plan.removing_since.is_none() {
        anyhow::bail!(
            "node {node} is not being removed; `shoal node update --availability active {node}` ends a drain"
        );
    }
    let update = NodeUpdate {
        availability: "active".to_owned(),
        ..NodeUpdate::default()
    };
    warn(&cluster.update_node(node, update).await?.warnings);
    Ok(())
}

/// Removes a node. The response to the request determines the result, because a manager that removes itself
/// cannot be queried afterwards.
async fn remove(cluster: &mut ClusterClient, node: &str, args: &NodeRmArgs) -> anyhow::Result<()> {
    let target = cluster.node(node).await?;
    let id = target.id.to_string();
    if !args.force {
        let drain = NodeUpdate {
            availability: DRAIN.to_owned(),
            ..NodeUpdate::default()
        };
        warn(warn_of_interruptions(cluster, node, &drain).await.as_slice());
    }
    let mut observer = cluster.clone();
    // The client's own notice about a slow call would not name the node.
    cluster.set_quiet();
    let slow_notice = async {
        sleep(NOTICE_DELAY).await;
        anstream::eprintln!(
            "waiting for the cluster to remove node {}",
            escape::line(&target.name())
        );
        std::future::pending().await
    };
    let request = async {
        loop {
            match cluster.remove_node(&id, args.force, args.wait.detach).await {
                // Retry after the manager's own timeout. `show_drain_progress` enforces `--timeout`.
                Err(error) if exit::from_error(&error) == Exit::TimedOut => {}
                Ok(response) if !args.force && !args.wait.detach => {
                    return wait_until_removed(cluster, &id, &response.warnings).await;
                }
                response => return response.map(|response| warn(&response.warnings)),
            }
        }
    };
    // The notice never completes, and the progress display ends only on a timeout or an interruption.
    tokio::select! {
        biased;
        result = request => result,
        never = slow_notice, if !args.wait.quiet => never,
        Err(error) = show_drain_progress(&mut observer, &id, args) => {
            Err(ExitError::with(exit::from_error(&error), format!("{error:#}; `shoal node rm --cancel {node}` cancels the removal")))
        }
    }
}

/// Prints the drain's progress, unless the removal is forced. Returns only on a timeout or an interruption.
async fn show_drain_progress(cluster: &mut ClusterClient, id: &str, args: &NodeRmArgs) -> anyhow::Result<()> {
    sleep(POLL_INTERVAL).await;
    let goals = wait::same_goal(vec![id.to_owned()], Goal::Drained);
    if !args.force
        && let Err(error) = wait::until_complete(cluster, goals, args.wait, async |_| false).await
        && matches!(exit::from_error(&error), Exit::TimedOut | Exit::Interrupted)
    {
        return Err(error);
    }
    // There is no more progress to show, so only enforce `--timeout` on the rest of the removal.
    timeout::with_timeout(Some(args.wait.timeout_ms()), std::future::pending()).await
}

/// Prints the warnings of a removal, and if there are any, waits until the node is gone. A leader that is
/// being removed responds early, with a warning.
async fn wait_until_removed(
    cluster: &mut ClusterClient,
    id: &str,
    warnings: &[String],
) -> anyhow::Result<()> {
    warn(warnings);
    while !warnings.is_empty()
        && let Ok(node) = cluster.node(id).await
    {
        if node.plan.removing_since.is_none() {
            anyhow::bail!("the removal of node {} was cancelled", node.name());
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
