//! The table of volumes, with their backups.

use shoal_client::api::Freshness;
use shoal_client::api::backup_target::BackupSeriesRow;
use shoal_client::api::volume::{VolumeRow, VolumeSizes};
use shoal_text::values::format_bytes;

use super::cell::Cell;
use super::table::TableSection;
use crate::model::{LiveCluster, Snapshot};

/// Lists the volumes that the cluster has recorded. The read is stale, so it queries no node.
pub(super) async fn read_volumes(
    live: &LiveCluster,
    snapshot: &Snapshot,
    filters: Vec<String>,
) -> TableSection {
    let key = format!("volumes {filters:?}");
    let volumes = live.cached(&key, async move |client| {
        client
            .single_attempt(Freshness::Stale)
            .volumes(filters, VolumeSizes::Skip)
            .await
    });
    let backups = async {
        if snapshot
            .services
            .iter()
            .all(|row| row.service.settings.backups.is_empty())
        {
            return Ok(Default::default());
        }
        live.cached("backups", async |client| client.backup_series().await)
            .await
    };
    let table = TableSection::new("volumes", "Volumes");
    match futures::join!(volumes, backups) {
        (Ok(volumes), Ok(backups)) => volume_table(table, &volumes.rows, Some(&backups)),
        (Ok(volumes), Err(error)) => {
            volume_table(table, &volumes.rows, None).with_error("the backups", &error)
        }
        (Err(error), _) => table.with_error("the volumes", &error),
    }
}

/// `backups` is `None` if they could not be read.
pub(super) fn volume_table(
    table: TableSection,
    volumes: &[VolumeRow],
    backups: Option<&[BackupSeriesRow]>,
) -> TableSection {
    let rows = volumes.iter().map(|volume| {
        let series = backups.and_then(|all| all.iter().find(|series| series.volume == volume.name));
        // Several nodes can have a volume of this name, and a backup holds the data of only one.
        let success = series
            .and_then(|series| series.last_success.as_ref())
            .filter(|success| {
                let record = volume.record.as_ref().map(|record| record.id);
                success
                    .source
                    .is_none_or(|(id, node)| Some(id) == record || node.to_string() == volume.node_id)
            });
        let last_backup = match success {
            Some(success) => Cell::time(success.ended_at).with_note(&format!(
                "{} in {}",
                format_bytes(success.size_bytes),
                success.target
            )),
            None if volume.host_path().is_some() => Cell::default(),
            None if backups.is_none() => Cell::text("unknown"),
            None if series.is_none() => Cell::text("not configured"),
            None => Cell::text("none"),
        };
        let name = match (volume.anonymous_mount(), volume.host_path()) {
            (Some(mount), _) => Cell::text(volume.short_name()).with_note(&mount),
            (None, Some(_)) => Cell::text(&volume.name).with_note("host path"),
            (None, None) => Cell::text(volume.short_name()),
        };
        let cells = [
            name,
            Cell::object("node", &volume.node),
            Cell::object("service", &volume.service),
            last_backup,
            series
                .map(|series| Cell::health(&series.health))
                .unwrap_or_default(),
            Cell::time(series.and_then(|series| series.next_at)),
        ];
        (format!("{} {}", volume.name, volume.node_id), cells)
    });
    table
        .with_rows(
            [
                "Volume",
                "Node",
                "Service",
                "Last backup",
                "Backup status",
                "Next backup",
            ],
            rows,
        )
        .if_empty("No service keeps a volume here.")
}
