//! Builds a backup of the cluster's state. See [`shoal_proto::cluster_backup`] for the format.

use std::io::Write as _;
use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use shoal_core::state::State;
use shoal_proto::cluster_backup::{Encryption, Manifest};
use shoal_proto::id::ClusterId;
use shoal_proto::level;
use shoal_proto::time::Timestamp;

/// Returns the file that `shoal-manager restore` reads.
pub(super) async fn encrypt(
    state: Arc<State>,
    created_at: Timestamp,
    recipients: Vec<String>,
) -> anyhow::Result<Bytes> {
    let build = move || -> anyhow::Result<Bytes> {
        let cluster = state.cluster().context("the cluster is not initialized")?.id;
        let mut writer = Encryption::to_recipients(&recipients)?.start(Vec::new())?;
        writer.write_all(&manifest(&state, cluster, created_at).to_line())?;
        writer.write_all(&state.to_snapshot()?)?;
        Ok(writer.finish()?.into())
    };
    let built = tokio::task::spawn_blocking(build)
        .await
        .unwrap_or_else(|error| Err(error.into()));
    built.map_err(|error| anyhow!("cannot encode the cluster's state: {error}"))
}

/// Builds the backup's header: its origin, its time, and the number of objects of each kind.
pub(crate) fn manifest(state: &State, cluster: ClusterId, created_at: Timestamp) -> Manifest {
    let stacks = state.stacks().filter(|stack| stack.removed_at.is_none());
    let stacks: Vec<String> = stacks.map(|stack| stack.name.clone()).collect();
    let services = state.services().filter(|service| service.removed_at.is_none());
    let contents = [
        ("nodes", state.node_count()),
        ("stacks", stacks.len()),
        ("services", services.count()),
        ("tasks", state.tasks().count()),
        ("networks", state.networks().count()),
        ("secrets", state.secrets().count()),
        ("configs", state.configs().count()),
        ("registries", state.registries().count()),
        ("volume records", state.volumes().count()),
    ];
    Manifest {
        version: level::VERSION.to_owned(),
        level: state.level(),
        cluster,
        created_at,
        index: state.index(),
        contents: contents
            .map(|(kind, count)| (kind.to_owned(), count as u64))
            .into(),
        stacks,
    }
}
