//! Applies the managers' rule of convergence on the client, because managers of the previous release send no verdict.

use shoal_client::api::{ServiceRow, TaskRow};
use shoal_proto::object::convergence::{ServiceProgress, SlotCounts, newest_per_slot};
use shoal_proto::object::task::TaskState;

pub(super) fn progress(row: &ServiceRow, replicas: &[TaskRow]) -> ServiceProgress {
    let counts = SlotCounts {
        desired: row.desired,
        updated: row.status.updated,
        is_monitored: row.monitor_left_ms.is_some() || is_unproven(row, replicas),
    };
    ServiceProgress::of(&row.service, counts, replicas)
}

/// Returns true during the monitor period of a new service, or of one that starts from zero replicas. The local clock
/// times that period.
fn is_unproven(row: &ServiceRow, replicas: &[TaskRow]) -> bool {
    let newest = newest_per_slot(replicas);
    let (service, tasks) = (&row.service, || newest.values().map(|row| &row.task));
    let monitor_ms = service.settings.update.monitor_ms;
    let follows_scale = service.settings_changed_at.get("replicas").is_some_and(|at| {
        service
            .rollout
            .as_ref()
            .is_none_or(|rollout| rollout.started_at < *at)
            && tasks().all(|task| task.meta.created_at >= *at)
    });
    let started_at = tasks().filter_map(|task| task.status.running_since).max();
    let is_recent =
        started_at.is_some_and(|at| at.as_ms().abs_diff(shoal_client::clock::now().as_ms()) < monitor_ms);
    monitor_ms > 0
        && row.desired > 0
        && tasks().all(|task| task.status.state == TaskState::Running)
        && (service.good_revision.is_none() || (follows_scale && is_recent))
}
