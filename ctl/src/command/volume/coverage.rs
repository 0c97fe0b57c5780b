//! Fails a volume's backup that is known to lack data, because anonymous volumes below its mount hold files.

use std::path::Path;

use anyhow::{Context as _, ensure};
use shoal_client::api::ClusterClient;
use shoal_client::api::volume::{VolumeRow, VolumeSizes};

use super::copies::describe;

/// An empty `node` matches any node.
pub(super) async fn check(cluster: &mut ClusterClient, volume: &str, node: &str) -> anyhow::Result<()> {
    let filters = Vec::from_iter((!node.is_empty()).then(|| format!("node={node}")));
    let listing = cluster.volumes(filters, VolumeSizes::Compute).await;
    let rows = listing
        .context("the backup was saved, but cannot be checked for missing data")?
        .rows;
    let outer = Vec::from_iter(rows.iter().filter(|row| row.name == volume).flat_map(mounts));
    let is_below = |(container, path): &(String, String)| {
        let mut own = outer.iter().filter(|(other, _)| other == container);
        own.any(|(_, root)| !root.is_empty() && path != root && Path::new(path).starts_with(root))
    };
    let missing = rows
        .iter()
        .filter(|row| holds_anonymous_data(row) && mounts(row).any(is_below));
    let missing = describe(&Vec::from_iter(missing));
    ensure!(
        missing.is_empty(),
        "the backup of volume {volume} lacks the files in {missing}: back that up too, with `shoal volume backup`"
    );
    Ok(())
}

/// Returns each container that mounts the volume, with the path.
fn mounts(row: &VolumeRow) -> impl Iterator<Item = &(String, String)> {
    row.observed.iter().flat_map(|volume| &volume.mounts)
}

fn holds_anonymous_data(row: &VolumeRow) -> bool {
    let size = row.observed.as_ref().and_then(|volume| volume.size_bytes);
    row.anonymous_mount().is_some() || (row.has_generated_name() && size.is_some_and(|bytes| bytes > 0))
}
