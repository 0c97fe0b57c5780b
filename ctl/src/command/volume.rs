//! `shoal volume`: the subcommand definitions, and the implementation of `ls`, `inspect` and `rm`.

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use shoal_proto::volume::{RelocationState, Volume};

use super::timed::Timed;
use super::volume_copy::{self, BackupArgs, RestoreArgs};
use super::volume_move::{self, MoveArgs};
use super::{ShownArgs, for_each, warn};
use crate::client::volume::{Sizes, VolumeRow, Volumes};
use crate::confirm::ConfirmArgs;
use crate::exit::{Ends, Exit};
use crate::render::inspect;
use crate::render::output::{Item, ListArgs, print_list, say};
use crate::session::Session;
use crate::values::show_bytes;

/// Subcommands of `shoal volume`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// List volumes on all nodes
    #[command(
        visible_alias = "list",
        after_help = "Filters: name, node, service, stack, label, driver\n\nExample:\n  shoal volume ls --size -f stack=shop"
    )]
    Ls(LsArgs),
    /// Display detailed information on one or more volumes, for each node that has them
    #[command(
        after_help = "Examples:\n  shoal volume inspect shop_data\n  shoal volume inspect -f '{{.Node}} {{.Mountpoint}}' shop_data"
    )]
    Inspect(InspectArgs),
    /// Remove unused volumes and their data
    #[command(
        visible_alias = "remove",
        after_help = "Example:\n  shoal volume rm --node h2 shop_data"
    )]
    Rm(Timed<RmArgs>),
    /// Back up a volume to a local file
    #[command(
        after_help = "The file is a tar archive packed with gzip, which any tar reads, and ends with its checksum. It has its name \
                      only when it is whole.\n\nExamples:\n  shoal volume backup -o data.tar.gz shop_data\n  \
                      shoal volume backup --before 'pg_dump -U shop -f /data/dump.sql' -o db.tar.gz shop_db"
    )]
    Backup(Timed<BackupArgs>),
    /// Restore a volume atomically from a backup file
    #[command(after_help = "Example:\n  shoal volume restore shop_data data.tar.gz")]
    Restore(Timed<RestoreArgs>),
    /// Move local volumes to another node, with the tasks that use them
    #[command(after_help = volume_move::HELP)]
    Move(MoveArgs),
}

/// Arguments of `volume ls`.
#[derive(Debug, Args)]
pub struct LsArgs {
    #[command(flatten)]
    list: ListArgs,
    /// Show disk usage (may take several seconds)
    #[arg(short, long)]
    size: bool,
}

/// Arguments of `volume inspect`.
#[derive(Debug, Args)]
pub struct InspectArgs {
    #[command(flatten)]
    shown: ShownArgs,
    /// Volume names
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
}

/// Arguments of `volume rm`.
#[derive(Debug, Args)]
pub struct RmArgs {
    /// Node to remove the volume from, if several nodes have a volume of that name
    #[arg(long, default_value = "", hide_default_value = true)]
    node: String,
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// Volume names
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
}

impl Command {
    pub(crate) async fn run(self, session: &Session) -> anyhow::Result<Exit> {
        match self {
            Self::Ls(args) => list(session, args).await,
            Self::Inspect(args) => look(session, &args).await,
            Self::Rm(timed) => timed.run(|args| remove(session, args)).await,
            Self::Backup(timed) => timed.run(|args| volume_copy::backup(session, args)).await,
            Self::Restore(timed) => timed.run(|args| volume_copy::restore(session, args)).await,
            Self::Move(args) => volume_move::run(session, args).await,
        }
    }
}

async fn list(session: &Session, args: LsArgs) -> anyhow::Result<Exit> {
    let sizes = if args.size { Sizes::Count } else { Sizes::Leave };
    let found = session.cluster().await?.volumes(args.list.filters, sizes).await?;
    tell_silent(&found);
    let mut head = vec!["VOLUME NAME", "NODE", "DRIVER", "SERVICE", "USED BY", "NOTE"];
    if args.size {
        head.insert(3, "SIZE");
    }
    let items = found.rows.iter().map(|row| item(row, sizes)).collect();
    print_list(&args.list.print, &head, items)?;
    Ok(Exit::Done)
}

/// Prints a warning for each node that did not report its volumes.
pub(super) fn tell_silent(found: &Volumes) {
    let missing = |(node, why): &(String, String)| format!("the volumes of node {node} are not known: {why}");
    warn(&found.silent.iter().map(missing).collect::<Vec<_>>());
}

fn item(row: &VolumeRow, sizes: Sizes) -> Item {
    let seen = row.seen.clone().unwrap_or_default();
    let or_dash = |text: &str| if text.is_empty() { "-" } else { text }.to_owned();
    let mut cells = vec![
        row.name.clone(),
        or_dash(&row.node),
        or_dash(&seen.driver),
        or_dash(&row.service),
        or_dash(&seen.users.join(", ")),
        note(row).to_owned(),
    ];
    if sizes == Sizes::Count {
        cells.insert(3, seen.size_bytes.map_or_else(|| "-".to_owned(), show_bytes));
    }
    Item {
        id: row.name.clone(),
        cells,
        data: data(row),
    }
}

/// Returns the `NOTE` column: a move in progress, or a mismatch between the cluster's record and the node's
/// report.
fn note(row: &VolumeRow) -> &'static str {
    let local = row.seen.as_ref().is_some_and(|seen| seen.driver == "local");
    match (&row.known, &row.seen) {
        (Some(known), _) if known.copying().is_some() => "being moved",
        (Some(_), _) if row.node.is_empty() => "its node has left the cluster",
        (Some(_), None) if row.answered => "gone from its node",
        (Some(_), None) => "its node was not heard",
        (None, _) if local => "not placed by the cluster",
        _ => "",
    }
}

fn data(row: &VolumeRow) -> Value {
    let seen = row.seen.clone().unwrap_or_default();
    let known = row.known.as_ref();
    json!({
        "Name": row.name, "Node": row.node, "NodeID": row.node_id, "Driver": seen.driver, "Service": row.service,
        "Stack": row.stack, "Labels": seen.labels, "Options": seen.options, "Mountpoint": seen.mountpoint,
        "CreatedAt": (seen.created_at.as_ms() > 0).then(|| inspect::time(seen.created_at)), "SizeBytes": seen.size_bytes,
        "UsedBy": seen.users, "KnownSince": known.map(|known| inspect::time(known.meta.created_at)), "Note": note(row),
        "MoveError": known.and_then(move_error),
    })
}

fn move_error(volume: &Volume) -> Option<&str> {
    match &volume.relocation.as_ref()?.state {
        RelocationState::Failed(error) => Some(error),
        RelocationState::Copying | RelocationState::RemovingSource => None,
    }
}

async fn look(session: &Session, args: &InspectArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let mut shown = Vec::new();
    let result = for_each(&args.volumes, async |name| {
        let found = cluster
            .volumes(vec![format!("name={name}")], Sizes::Count)
            .await?;
        tell_silent(&found);
        shown.extend(named(&found, name)?.into_iter().map(data));
        Ok(())
    })
    .await;
    say(&args.shown.text(shown)?);
    result
}

/// Returns the volumes with exactly this name, or an error if there are none.
fn named<'a>(found: &'a Volumes, name: &str) -> anyhow::Result<Vec<&'a VolumeRow>> {
    let rows: Vec<&VolumeRow> = found.rows.iter().filter(|row| row.name == name).collect();
    if rows.is_empty() {
        let message = format!("no volume {name:?} is known: `shoal volume ls` lists them");
        return Err(Ends::with(Exit::Refused, message));
    }
    Ok(rows)
}

/// Builds the list filters for `volume rm`. The manager resolves `--node`, so the listing and the removal
/// select the same node.
fn filters(args: &RmArgs) -> Vec<String> {
    let names = args.volumes.iter().map(|name| format!("name={name}"));
    let node = (!args.node.is_empty()).then(|| format!("node={}", args.node));
    names.chain(node).collect()
}

async fn remove(session: &Session, args: RmArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let found = cluster.volumes(filters(&args), Sizes::Leave).await?;
    tell_silent(&found);
    let mut going = Vec::new();
    for name in &args.volumes {
        let rows = named(&found, name)?;
        going.extend(
            rows.iter()
                .map(|row| format!("{} on node {}", row.name, row.node)),
        );
    }
    let will = format!(
        "the data of these volumes will be gone for good: {}",
        going.join(", ")
    );
    args.confirm.confirm(&will).await?;
    for_each(&args.volumes, async |name| {
        warn(&cluster.remove_volume(name, &args.node).await?.warnings);
        say(&format!("{name}\n"));
        Ok(())
    })
    .await
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::{InspectArgs, VolumeRow, data, note};
    use crate::client::volume::VolumeSeen;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: InspectArgs,
    }

    #[test]
    fn one_field_of_a_volume_can_be_asked_for() {
        let row = VolumeRow {
            seen: Some(VolumeSeen {
                mountpoint: "/var/lib/db".to_owned(),
                ..VolumeSeen::default()
            }),
            ..VolumeRow::default()
        };
        let line = Line::parse_from(["inspect", "-f", "{{.Mountpoint}}", "db"]);
        assert_eq!(line.args.shown.text(vec![data(&row)]).unwrap(), "/var/lib/db\n");
    }

    #[test]
    fn what_only_one_side_knows_is_told() {
        let seen = VolumeSeen {
            driver: "local".to_owned(),
            ..VolumeSeen::default()
        };
        let by_hand = VolumeRow {
            node: "h1".to_owned(),
            answered: true,
            seen: Some(seen),
            ..VolumeRow::default()
        };
        assert_eq!(note(&by_hand), "not placed by the cluster");
        let mut elsewhere = by_hand.clone();
        elsewhere.seen.as_mut().unwrap().driver = "nfs".to_owned();
        assert_eq!(
            note(&elsewhere),
            "",
            "the cluster keeps no account of what lies on no node"
        );
    }
}
