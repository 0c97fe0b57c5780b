//! `shoal volume`: the subcommand definitions, and the implementation of `ls`, `inspect` and `rm`.

pub mod backup;
mod choice;
pub(super) mod copies;
mod coverage;
mod relocate;
mod short_name;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use shoal_client::api::ClusterClient;
use shoal_client::api::volume::{VolumeList, VolumeRow, VolumeSizes};
use shoal_client::exit::{Exit, usage_error};
use shoal_client::inspect;
use shoal_client::session::Session;
use shoal_client::view::ListItem;
use shoal_proto::object::volume::{CopyProblem, RelocationState, Volume};
use shoal_proto::spec::container::LOCAL_PATH_LABEL;
use shoal_proto::suggest::suggest_names;
use shoal_terminal::confirm::ConfirmArgs;
use shoal_terminal::render::listing::Listing;
use shoal_terminal::render::output::{ListArgs, print_line, write_stdout};
use shoal_text::values::format_bytes;
use shoal_text::words::or_dash;

use self::backup::{BackupArgs, RestoreArgs};
use self::relocate::MoveArgs;
use super::timeout::WithTimeout;
use super::{InspectFormatArgs, for_each, warn};

/// Position of the optional `SIZE` column of `volume ls`.
const SIZE_COLUMN: usize = 3;

/// Subcommands of `shoal volume`.
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// List the volumes on all nodes, and the host paths with which services stay
    #[command(
        visible_alias = "list",
        after_help = "Filters: name, node, service, stack, label, driver\n\nExample:\n  shoal volume ls --size -f stack=shop"
    )]
    Ls(VolumeLsArgs),
    /// Display detailed information on one or more volumes, for each node that has them
    #[command(
        after_help = "Examples:\n  shoal volume inspect shop_data\n  shoal volume inspect -f '{{.Node}} {{.Mountpoint}}' shop_data"
    )]
    Inspect(VolumeInspectArgs),
    /// Remove unused volumes and their data; forgets a host path, and leaves its files
    #[command(
        visible_alias = "remove",
        after_help = "Example:\n  shoal volume rm --node h2 shop_data"
    )]
    Rm(WithTimeout<VolumeRmArgs>),
    /// Back up a volume to a local file
    #[command(
        after_help = "The backup is a standard gzipped tar archive that ends with its checksum. The file gets its \
             final name only when it is complete. For scheduled backups to a bucket, see `shoal backup`.\n\
             \n\
             Examples:\n  shoal volume backup -o data.tar.gz shop_data\n  shoal volume backup --before \
             'pg_dump -U shop -f /data/dump.sql' -o db.tar.gz shop_db"
    )]
    Backup(WithTimeout<BackupArgs>),
    /// Restore a volume atomically from a backup file
    #[command(
        after_help = "For a backup in a bucket, see `shoal backup restore`.\n\nExample:\n  shoal volume restore shop_data data.tar.gz"
    )]
    Restore(WithTimeout<RestoreArgs>),
    /// Move local volumes to another node, with the tasks that use them
    #[command(after_help = relocate::HELP)]
    Move(MoveArgs),
    /// Choose the copy of a volume that its services use
    #[command(after_help = choice::HELP)]
    Use(choice::VolumeUseArgs),
}

/// Arguments of `volume ls`.
#[derive(Debug, Args)]
pub struct VolumeLsArgs {
    #[command(flatten)]
    list: ListArgs,
    /// Show disk usage (may take several seconds)
    #[arg(short, long)]
    size: bool,
}

/// Arguments of `volume inspect`.
#[derive(Debug, Args)]
pub struct VolumeInspectArgs {
    #[command(flatten)]
    format: InspectFormatArgs,
    /// Volume names
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
}

/// Arguments of `volume rm`.
#[derive(Debug, Args)]
pub struct VolumeRmArgs {
    /// Node to remove the volume from, if several nodes have a volume of that name
    #[arg(long, default_value = "", hide_default_value = true)]
    node: String,
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// Volume names
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
}

impl VolumeCommand {
    pub(crate) async fn run(mut self, session: &Session) -> anyhow::Result<Exit> {
        short_name::expand(session, self.names()).await?;
        match self {
            Self::Ls(args) => list(session, args).await,
            Self::Inspect(args) => inspect_volumes(session, &args).await,
            Self::Rm(timed) => timed.run(|args| remove(session, args)).await,
            Self::Backup(timed) => timed.run(|args| backup::backup(session, args)).await,
            Self::Restore(timed) => timed.run(|args| backup::restore(session, args)).await,
            Self::Move(args) => relocate::run(session, args).await,
            Self::Use(args) => choice::run(session, args).await,
        }
    }

    fn names(&mut self) -> &mut [String] {
        match self {
            Self::Ls(_) => &mut [],
            Self::Inspect(args) => &mut args.volumes,
            Self::Rm(timed) => &mut timed.args.volumes,
            Self::Backup(timed) => std::slice::from_mut(&mut timed.args.volume),
            Self::Restore(timed) => std::slice::from_mut(&mut timed.args.volume),
            Self::Move(args) => &mut args.volumes,
            Self::Use(args) => &mut args.volumes,
        }
    }
}

async fn list(session: &Session, args: VolumeLsArgs) -> anyhow::Result<Exit> {
    let sizes = if args.size {
        VolumeSizes::Compute
    } else {
        VolumeSizes::Skip
    };
    let read = async |cluster: &mut ClusterClient| {
        let listing = cluster.volumes(args.list.filters.clone(), sizes).await?;
        let mut headers = vec!["VOLUME NAME", "NODE", "DRIVER", "SERVICE", "USED BY", "STATUS"];
        if args.size {
            headers.insert(SIZE_COLUMN, "SIZE");
        }
        let items = listing.rows.iter().map(|row| list_item(row, sizes));
        Ok(Listing::new(&headers, items)
            .optional(&["DRIVER", "USED BY", "SERVICE"])
            .warnings(&unresponsive_nodes(&listing)))
    };
    args.list.view.list(session, read).await
}

/// Prints a warning for each node that did not report its volumes.
pub(super) fn warn_unresponsive_nodes(listing: &VolumeList) {
    warn(&unresponsive_nodes(listing));
}

fn unresponsive_nodes(listing: &VolumeList) -> Vec<String> {
    let missing =
        |(node, reason): &(String, String)| format!("cannot list the volumes on node {node}: {reason}");
    listing.unresponsive.iter().map(missing).collect()
}

fn list_item(row: &VolumeRow, sizes: VolumeSizes) -> ListItem {
    let observed = row.observed.clone().unwrap_or_default();
    let or_dash = |text: &str| or_dash(text).to_owned();
    let mut cells = vec![
        row.short_name().to_owned(),
        or_dash(&row.node),
        or_dash(&observed.driver),
        row.anonymous_mount().unwrap_or_else(|| or_dash(&row.service)),
        or_dash(&observed.users.join(", ")),
        match (status(row), observed.labels.get(LOCAL_PATH_LABEL)) {
            ("", Some(path)) => format!("replaces {path}"),
            (status, _) => status.to_owned(),
        },
    ];
    if sizes == VolumeSizes::Compute {
        cells.insert(
            SIZE_COLUMN,
            observed.size_bytes.map_or_else(|| "-".to_owned(), format_bytes),
        );
    }
    ListItem {
        id: row.name.clone(),
        cells,
        data: to_json(row),
    }
}

/// Returns the `STATUS` column: a move in progress, or a mismatch between the cluster's record and the node's
/// report.
fn status(row: &VolumeRow) -> &'static str {
    let local = row
        .observed
        .as_ref()
        .is_some_and(|observed| observed.driver == "local");
    match (&row.record, &row.observed) {
        (Some(record), _) if record.copying().is_some() => "being moved",
        (Some(_), _) if row.node.is_empty() => "its node has left the cluster",
        (Some(record), _) if row.host_path().is_some() && record.is_spare() => "host path, not in use",
        (Some(_), _) if row.host_path().is_some() => "host path",
        (Some(_), None) if row.node_responded => "missing on its node",
        (Some(_), None) => "no report from its node",
        (Some(record), _) if record.problem() == Some(CopyProblem::Replaced) => "deleted and created again",
        _ if row.superseded_as().is_some() => row.superseded_as().unwrap_or_default(),
        (None, _) if !row.service.is_empty() => "anonymous, nothing kept yet",
        (None, _) if local => "not managed by the cluster",
        _ => "",
    }
}

fn to_json(row: &VolumeRow) -> Value {
    let observed = row.observed.clone().unwrap_or_default();
    let record = row.record.as_ref();
    json!({
        "Name": row.name, "Node": row.node, "NodeID": row.node_id, "Driver": observed.driver,
        "Service": row.service, "Stack": row.stack, "Labels": observed.labels, "Options": observed.options,
        "Mountpoint": observed.mountpoint,
        "CreatedAt": (observed.created_at.as_ms() > 0).then(|| inspect::time(observed.created_at)),
        "SizeBytes": observed.size_bytes, "UsedBy": observed.users,
        "KnownSince": record.map(|record| inspect::time(record.meta.created_at)), "Status": status(row),
        "Origin": row.origin().map(|origin| json!({
            "Type": if origin.storage.is_anonymous_volume() { "anonymous" } else { "bind" },
            "Service": origin.service, "Path": origin.path,
        })),
        "MoveError": record.and_then(move_error),
    })
}

fn move_error(volume: &Volume) -> Option<&str> {
    match &volume.relocation.as_ref()?.state {
        RelocationState::Failed(error) => Some(error),
        RelocationState::Copying | RelocationState::RemovingSource => None,
    }
}

async fn inspect_volumes(session: &Session, args: &VolumeInspectArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let mut objects = Vec::new();
    let result = for_each(&args.volumes, async |name| {
        let listing = cluster
            .volumes(vec![format!("name={name}")], VolumeSizes::Compute)
            .await?;
        warn_unresponsive_nodes(&listing);
        objects.extend(
            find_by_name(&mut cluster, &listing, name)
                .await?
                .into_iter()
                .map(to_json),
        );
        Ok(())
    })
    .await;
    write_stdout(&args.format.render(objects)?);
    result
}

/// Returns the volumes with exactly this name, or an error if there are none.
async fn find_by_name<'a>(
    cluster: &mut ClusterClient,
    listing: &'a VolumeList,
    name: &str,
) -> anyhow::Result<Vec<&'a VolumeRow>> {
    let rows: Vec<&VolumeRow> = listing.rows.iter().filter(|row| row.name == name).collect();
    if rows.is_empty() {
        let all = cluster.volumes(Vec::new(), VolumeSizes::Skip).await;
        let suggestion = suggest_names(name, all.iter().flat_map(|all| &all.rows).map(|row| &row.name));
        anyhow::bail!("volume {name:?} not found; list volumes with `shoal volume ls`{suggestion}");
    }
    Ok(rows)
}

/// Builds the list filters for a command with `--node`. The manager resolves that, so the listing and the command
/// select the same node.
fn filters(volumes: &[String], node: &str) -> Vec<String> {
    let names = volumes.iter().map(|name| format!("name={name}"));
    let node = (!node.is_empty()).then(|| format!("node={node}"));
    names.chain(node).collect()
}

async fn remove(session: &Session, args: VolumeRmArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    let listing = cluster
        .volumes(filters(&args.volumes, &args.node), VolumeSizes::Skip)
        .await?;
    warn_unresponsive_nodes(&listing);
    let mut targets = Vec::new();
    for name in &args.volumes {
        let rows = find_by_name(&mut cluster, &listing, name).await?;
        if rows.len() > 1 {
            return Err(usage_error(format!(
                "volume {name} exists on several nodes, each with its own data; select one with --node:{}",
                copies::removal_commands(&rows)
            )));
        }
        targets.extend(rows);
    }
    args.confirm
        .confirm(&copies::removal_consequence(targets, !args.node.is_empty()))
        .await?;
    for_each(&args.volumes, async |name| {
        warn(&cluster.remove_volume(name, &args.node).await?.warnings);
        print_line(name);
        Ok(())
    })
    .await
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use shoal_client::api::volume::EngineVolume;

    use super::{VolumeInspectArgs, VolumeRow, status, to_json};

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        args: VolumeInspectArgs,
    }

    #[test]
    fn format_template_selects_one_field() {
        let row = VolumeRow {
            observed: Some(EngineVolume {
                mountpoint: "/var/lib/db".to_owned(),
                ..EngineVolume::default()
            }),
            ..VolumeRow::default()
        };
        let line = TestCli::parse_from(["inspect", "-f", "{{.Mountpoint}}", "db"]);
        assert_eq!(
            line.args.format.render(vec![to_json(&row)]).unwrap(),
            "/var/lib/db\n"
        );
    }

    #[test]
    fn notes_only_unmanaged_local_volumes() {
        let seen = EngineVolume {
            driver: "local".to_owned(),
            ..EngineVolume::default()
        };
        let unmanaged = VolumeRow {
            node: "h1".to_owned(),
            node_responded: true,
            observed: Some(seen),
            ..VolumeRow::default()
        };
        assert_eq!(status(&unmanaged), "not managed by the cluster");
        assert_eq!(to_json(&unmanaged)["Status"], "not managed by the cluster");
        let moved = VolumeRow {
            is_stale: true,
            ..unmanaged.clone()
        };
        assert_eq!(status(&moved), "stale copy");
        let anonymous = VolumeRow {
            service: "shop_cache".to_owned(),
            ..unmanaged.clone()
        };
        assert_eq!(status(&anonymous), "anonymous, nothing kept yet");
        let mut remote = unmanaged.clone();
        remote.observed.as_mut().unwrap().driver = "nfs".to_owned();
        assert_eq!(
            status(&remote),
            "",
            "the cluster does not track volumes of remote drivers"
        );
    }
}
