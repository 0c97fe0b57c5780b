//! `shoal volume move`. The leader carries out the move, so this command only starts it and waits.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use shoal_client::api::ClusterClient;
use shoal_client::api::volume::{MoveVolumesRequest, StartedMove, VolumeSizes};
use shoal_client::exit::{Exit, ExitError};
use shoal_client::session::Session;
use shoal_proto::object::volume::{Relocation, RelocationState, Volume};
use shoal_terminal::wait::{self, Goal, WaitArgs};

use crate::command::{timeout, warn};

pub(super) const HELP: &str = "\
The destination first gets the services' images. The cluster then stops every task that mounts the volume, copies the files
with a checksum, and starts the tasks on the destination. The copy continues if this command is interrupted; run it again to
wait. If the copy fails, the tasks start on the source again.

Examples:
  shoal volume move --to h2 shop_data
  shoal volume move --to h2 --remove-source shop_data shop_logs
  shoal volume move --cancel shop_data";

const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Arguments of `volume move`.
#[derive(Debug, Args)]
pub struct MoveArgs {
    /// Destination node
    #[arg(long, value_name = "NODE", required_unless_present = "cancel")]
    to: Option<String>,
    /// Source node, if several nodes have a volume of that name
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// Delete the volume on the source after the copy is verified
    #[arg(long)]
    remove_source: bool,
    /// Cancel a move that is still copying
    #[arg(long, conflicts_with_all = ["to", "remove_source"])]
    cancel: bool,
    #[command(flatten)]
    wait: WaitArgs,
    /// Volumes to move. Name all volumes of a service together
    #[arg(required = true, value_name = "VOLUME")]
    pub(super) volumes: Vec<String>,
}

pub(super) async fn run(session: &Session, args: MoveArgs) -> anyhow::Result<Exit> {
    let wait = args.wait;
    wait.run(async {
        let mut cluster = session.cluster().await?;
        let request = MoveVolumesRequest {
            names: args.volumes.clone(),
            from: args.from.unwrap_or_default(),
            to: args.to.unwrap_or_default(),
            cancel: args.cancel,
            remove_source: args.remove_source,
            ..MoveVolumesRequest::default()
        };
        let started = cluster.move_volumes(request).await?;
        warn(&started.warnings);
        wait.print_accepted(&format!("{}\n", args.volumes.join("\n")));
        if !args.cancel && !wait.detach {
            let moved = wait_for_move(&mut cluster, &started, wait);
            timeout::with_timeout(wait.explicit_timeout_ms(), moved).await?;
            if !args.remove_source && !wait.quiet {
                note_sources(&mut cluster, &args.volumes).await;
            }
        }
        wait::services(&mut cluster, started.services, Goal::Running, wait).await
    })
    .await
}

/// Prints the commands that delete the copies that a move has left. The move is done, so a failed listing is no error.
async fn note_sources(cluster: &mut ClusterClient, volumes: &[String]) {
    let listing = cluster
        .volumes(super::filters(volumes, ""), VolumeSizes::Skip)
        .await
        .unwrap_or_default();
    let stale = listing
        .rows
        .iter()
        .filter(|row| row.is_stale && volumes.contains(&row.name));
    match super::copies::removal_commands(&Vec::from_iter(stale)).as_str() {
        "" => anstream::eprintln!("note: the source node keeps its copy: see `shoal volume ls`"),
        commands => anstream::eprintln!("note: the source node keeps its copy; to delete it, run:{commands}"),
    }
}

/// Waits until every volume has moved. There is no default timeout, because the leader ends a move if it
/// loses one of the nodes involved.
async fn wait_for_move(
    cluster: &mut ClusterClient,
    started: &StartedMove,
    wait: WaitArgs,
) -> anyhow::Result<()> {
    let mut printed = BTreeSet::new();
    loop {
        // The result is `None` until the connected manager has applied the start of the move.
        if let Some(volumes) = cluster.moved_volumes(started).await? {
            for (volume, node) in &volumes {
                let line = progress_line(volume, node)?;
                if !wait.quiet && printed.insert(line.clone()) {
                    anstream::eprintln!("{line}");
                }
            }
            // The leader clears `relocation` when a move succeeds.
            if volumes.iter().all(|(volume, _)| volume.relocation.is_none()) {
                return Ok(());
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Formats the state of a volume's move, or returns an error if it failed. `node` is the name of the node
/// that now holds the volume.
fn progress_line(volume: &Volume, node: &str) -> anyhow::Result<String> {
    let name = &volume.name;
    let Some(Relocation { state, to, .. }) = &volume.relocation else {
        return Ok(format!("{name}: now on {node}"));
    };
    match state {
        RelocationState::Copying => Ok(format!("{name}: stopping its tasks and copying it from {node}")),
        RelocationState::RemovingSource => Ok(format!("{name}: copied to {node}; deleting the source")),
        // The data has reached the destination, so only the deletion of the source failed.
        RelocationState::Failed(error) if volume.node == *to => Err(ExitError::with(
            Exit::RolloutFailed,
            format!(
                "volume {name} is on {node}, but its source was not deleted ({error}): use `shoal volume rm --node`"
            ),
        )),
        RelocationState::Failed(error) => Err(ExitError::with(
            Exit::RolledBack,
            format!(
                "volume {name} was not moved ({error}); it stays on {node}, and its tasks start there again"
            ),
        )),
    }
}
