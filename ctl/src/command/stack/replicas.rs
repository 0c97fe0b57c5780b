//! Adds replica counts to the result of a stack request, for its notes.
//!
//! The counts come from service listings before and after the request, which managers of every release serve.

use shoal_proto::object::service::ServiceSpec;

use super::deploy::stack_services;
use crate::client::{ClusterClient, DeployResult, ServiceRow};

/// Sends `request`, and records the replica counts that it changed.
pub(super) async fn track_changes(
    cluster: &mut ClusterClient,
    stack: &str,
    request: impl AsyncFnOnce(&mut ClusterClient) -> anyhow::Result<DeployResult>,
) -> anyhow::Result<DeployResult> {
    let before = stack_services(cluster, stack).await?;
    let mut result = request(cluster).await?;
    // The request is committed, so its result is printed even if this listing fails.
    let after = stack_services(cluster, stack).await.unwrap_or_default();
    record_changes(&mut result, &before, &after);
    Ok(result)
}

/// Records the old and the new count of each service that the request scaled.
pub(super) fn record_changes(result: &mut DeployResult, before: &[ServiceRow], after: &[ServiceRow]) {
    for change in &mut result.changes {
        let counts = count(before, &change.id).zip(count(after, &change.id));
        change.replicas = counts.filter(|(old, new)| old != new && change.action != "unchanged");
    }
}

/// Records the current count and the file's count of each service that keeps a manually set count.
pub(super) fn record_kept(result: &mut DeployResult, current: &[ServiceRow], file: &[ServiceSpec]) {
    for change in result
        .changes
        .iter_mut()
        .filter(|change| change.scaled_by.is_some())
    {
        let declared = file
            .iter()
            .find(|spec| spec.name.eq_ignore_ascii_case(&change.name));
        let declared = declared.and_then(|spec| spec.settings.mode.scale());
        change.kept_replicas = count(current, &change.id).zip(declared);
    }
}

fn count(rows: &[ServiceRow], id: &str) -> Option<u64> {
    let row = rows.iter().find(|row| row.service.id.text() == *id)?;
    row.service.settings.mode.scale()
}
