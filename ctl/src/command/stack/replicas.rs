//! Adds replica counts to the result of a stack request, for its notes, and warnings about interrupted services.
//!
//! The counts come from service listings before and after the request, which managers of every release serve.

use shoal_client::api::{ClusterClient, DeployResult, ServiceRow};
use shoal_client::plan::interruption;
use shoal_proto::object::service::ServiceSpec;

/// Sends `request`, which receives the stack's current services, and records the replica counts that it changed.
pub(super) async fn track_changes(
    cluster: &mut ClusterClient,
    stack: &str,
    request: impl AsyncFnOnce(&mut ClusterClient, &[ServiceRow]) -> anyhow::Result<DeployResult>,
) -> anyhow::Result<DeployResult> {
    let before = cluster.stack_services(stack).await?;
    let mut result = request(cluster, &before).await?;
    // The request is committed, so its result is printed even if this listing fails.
    let after = cluster.stack_services(stack).await.unwrap_or_default();
    record_changes(&mut result, &before, &after);
    record_interruptions(cluster, &mut result, &before).await;
    Ok(result)
}

/// Adds a warning for each running service that the committed request interrupts.
pub(super) async fn record_interruptions(
    cluster: &mut ClusterClient,
    result: &mut DeployResult,
    before: &[ServiceRow],
) {
    let rolling = result
        .changes
        .iter()
        .filter(|change| matches!(change.action.as_str(), "updated" | "rolled back" | "restarted"));
    let rows = Vec::from_iter(rolling.filter_map(|change| running(before, &change.id)));
    let details = cluster.service_details(&rows).await.unwrap_or_default();
    for (old, new) in rows.into_iter().zip(&details) {
        result.warnings.extend(interruption::for_started(old, new));
    }
}

/// Adds a warning for each running service that the plan of a dry run would interrupt.
pub(super) fn record_planned_interruptions(result: &mut DeployResult, current: &[ServiceRow]) {
    let changes = result
        .changes
        .iter()
        .filter(|change| running(current, &change.id).is_some());
    result
        .warnings
        .extend(changes.filter_map(interruption::for_planned));
}

fn running<'r>(rows: &'r [ServiceRow], id: &str) -> Option<&'r ServiceRow> {
    rows.iter()
        .find(|row| row.running > 0 && row.service.id.text() == *id)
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
