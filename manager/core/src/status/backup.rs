//! The health of a backup series.

use shoal_proto::object::backup::BackupSeries;
use shoal_proto::object::health::Health;
use shoal_proto::object::health::HealthState::{Degraded, Healthy};

use super::StatusEvaluator;
use crate::text;

/// The time that a run may wait for its turn, in addition to its timeout.
const OVERDUE_GRACE_MS: u64 = 3_600_000;

impl StatusEvaluator<'_> {
    /// Returns the health of a series' runs or, if they work, of its pruning.
    pub fn backup(&self, series: &BackupSeries) -> Health {
        let runs = self.backup_runs(series);
        self.pruning_problem(series)
            .filter(|_| runs.state == Healthy)
            .unwrap_or(runs)
    }

    /// Returns a problem if the last successful run could not delete the expired backups.
    pub(crate) fn pruning_problem(&self, series: &BackupSeries) -> Option<Health> {
        self.state.backup_policy(&series.subject)?;
        let success = series.last_success.as_ref()?;
        let reason = format!("old backups were not deleted: {}", success.prune_error.as_ref()?);
        Some(Degraded.with_reason(reason, success.ended_at))
    }

    /// Runs are degraded from a failure until the next success, and while one is overdue.
    fn backup_runs(&self, series: &BackupSeries) -> Health {
        let last_at = series.last_success.as_ref().map(|success| success.ended_at);
        let healthy = Healthy.with_reason("", last_at.unwrap_or(series.meta.created_at));
        let Some(policy) = self.state.backup_policy(&series.subject) else {
            return healthy;
        };
        let due_at = series.run.as_ref().map(|run| run.queued_at).or(series.due_at);
        let allowed_ms = policy.timeout_ms + OVERDUE_GRACE_MS;
        self.unknown_if_stale(match (series.current_failure(), due_at) {
            (Some(failure), _) => Degraded.with_reason(
                format!("the last backup failed: {}", failure.error),
                failure.ended_at,
            ),
            (None, Some(at)) if at + allowed_ms < self.now && !self.state.is_paused() => {
                let delay = text::since(self.now, at);
                Degraded.with_reason(
                    format!("a backup is overdue by {delay}: see `shoal backup status`"),
                    at + allowed_ms,
                )
            }
            (None, _) => healthy,
        })
    }
}
