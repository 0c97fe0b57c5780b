//! The steps of one run.

use std::sync::Arc;

use shoal_proto::object::backup::{
    BackupFailure, BackupSeries, BackupSuccess, BackupTarget, OpenUpload, ProtectedBackups,
};
use shoal_proto::object::cluster::Cluster;
use shoal_proto::object::volume::Volume;
use shoal_proto::retention::{CopyOrigin, RetentionRule};
use shoal_proto::spec::backup::BackupMethod;
use shoal_proto::time::Timestamp;

use super::source::{self, SETTING_REMOVED};
use crate::ops::backup::request::find_target;
use crate::ops::{ErrorKind, PlanError};
use crate::state::{State, Transaction};
use crate::text;

/// Limits the stops of a service while leaders keep changing.
const ATTEMPTS_MAX: u32 = 2;
/// Maximum number of uploads that a series remembers to abort.
const UPLOADS_MAX: usize = 8;

/// The inputs of one attempt, which stay fixed while the settings change.
#[derive(Debug, Clone)]
pub struct BackupAttempt {
    pub series: String,
    pub target: Arc<BackupTarget>,
    /// `None` for the cluster's state.
    pub source: Option<(Arc<Volume>, BackupMethod)>,
    pub started_at: Timestamp,
    pub deadline: Timestamp,
}

impl BackupAttempt {
    /// Plans the next attempt of a queued run. An error is the result of the run.
    pub fn plan(state: &State, name: &str, now: Timestamp) -> Result<Self, PlanError> {
        let removed = || ErrorKind::FailedPrecondition.error(SETTING_REMOVED.to_owned());
        let series = state.backup_series(name).ok_or_else(removed)?;
        let (run, policy) = series
            .run
            .as_ref()
            .zip(state.backup_policy(&series.subject))
            .ok_or_else(removed)?;
        if run.attempts >= ATTEMPTS_MAX {
            return Err(ErrorKind::FailedPrecondition.error(format!(
                "the leader changed during each of {ATTEMPTS_MAX} attempts: see `shoal cluster status`"
            )));
        }
        let volume = policy
            .service
            .map(|service| source::locate(state, service, series))
            .transpose()?;
        Ok(Self {
            series: name.to_owned(),
            target: find_target(state, &run.target)?.clone(),
            source: volume.zip(policy.method.cloned()),
            started_at: now,
            deadline: now + policy.timeout_ms,
        })
    }

    pub fn volume(&self) -> Option<&Volume> {
        self.source.as_ref().map(|(volume, _)| &**volume)
    }

    /// Returns the volume if its tasks must stop for the copy.
    pub fn volume_to_hold(&self) -> Option<&Volume> {
        self.volume()
            .filter(|_| matches!(self.source, Some((_, BackupMethod::Stop))))
    }

    /// Returns the current rule, because an operator may have tightened it during the upload.
    pub fn retention_rule(&self, state: &State) -> RetentionRule {
        let policy = state
            .backup_series(&self.series)
            .and_then(|series| state.backup_policy(&series.subject));
        let target = state.backup_target(&self.target.name).unwrap_or(&self.target);
        RetentionRule {
            keep: policy.map_or(u32::MAX, |policy| policy.keep),
            min_age_ms: target.spec.min_age_ms,
        }
    }

    /// Returns the error of an attempt that reached its deadline in `step`.
    pub fn timeout_error(&self, step: &str) -> String {
        let timeout = text::duration(self.deadline.ms_since(self.started_at));
        format!("the backup reached its timeout of {timeout} while {step}")
    }

    /// Stores the deadline and the upload, before the upload receives any data.
    pub fn begin(&self, state: &State, upload: &OpenUpload) -> Transaction {
        let mut transaction = Transaction::new();
        edit(state, &mut transaction, &self.series, |series| {
            let Some(run) = series.run.as_mut().filter(|run| run.deadline.is_none()) else {
                return;
            };
            run.attempts += 1;
            run.deadline = Some(self.deadline);
            if series.uploads.len() >= UPLOADS_MAX {
                series.uploads.remove(0);
            }
            series.uploads.push(upload.clone());
        });
        transaction
    }
}

/// Adds the edited series to the transaction, unless it is unchanged.
fn edit(state: &State, transaction: &mut Transaction, name: &str, change: impl FnOnce(&mut BackupSeries)) {
    let Some(stored) = state.backup_series(name) else {
        return;
    };
    let mut series = BackupSeries::clone(stored);
    change(&mut series);
    if series != **stored {
        transaction.put(series);
    }
}

/// Stops the tasks that mount the volumes.
pub fn hold(state: &State, volumes: &[&Volume]) -> Transaction {
    let mut transaction = Transaction::new();
    for volume in volumes {
        edit(state, &mut transaction, &volume.name, |series| {
            if let Some(run) = &mut series.run {
                run.hold = Some(volume.node);
            }
        });
    }
    transaction
}

pub fn release(state: &State, volumes: &[&Volume], now: Timestamp) -> Transaction {
    let mut transaction = Transaction::new();
    for volume in volumes {
        edit(state, &mut transaction, &volume.name, |series| {
            series.release(now)
        });
    }
    transaction
}

/// Ends a run, and forgets the uploads in `closed`. Sets the number and the end time of the result.
pub fn finish(
    state: &State,
    name: &str,
    result: &Result<BackupSuccess, BackupFailure>,
    closed: &[OpenUpload],
    ended_at: Timestamp,
) -> Transaction {
    let mut transaction = Transaction::new();
    edit(state, &mut transaction, name, |series| {
        series.run = None;
        series.uploads.retain(|upload| !closed.contains(upload));
        let run = series.runs;
        match result.clone() {
            Ok(success) => {
                series.last_success = Some(BackupSuccess {
                    run,
                    ended_at,
                    ..success
                })
            }
            Err(failure) => {
                series.last_failure = Some(BackupFailure {
                    run,
                    ended_at,
                    ..failure
                })
            }
        }
    });
    transaction
}

/// Records the wall-clock time of a backup of the cluster's state.
pub fn record_cluster_backup(state: &State, created_at: Timestamp) -> Transaction {
    let mut transaction = Transaction::new();
    if let Some(cluster) = state.cluster() {
        transaction.put(Cluster {
            last_backup_at: Some(created_at),
            ..Cluster::clone(cluster)
        });
    }
    transaction
}

/// Drops the runs, holds and uploads of a restored state. They belong to the original cluster, which may still run.
pub fn forget_runs(state: &State, transaction: &mut Transaction) {
    for stored in state.all_backup_series() {
        edit(state, transaction, &stored.name, |series| {
            series.run = None;
            series.uploads.clear();
        });
    }
}

/// Returns the identity that a backup of this copy records.
pub fn origin(volume: &Volume) -> CopyOrigin {
    CopyOrigin {
        id: volume.identity().data,
        restored_at: volume.restored_at,
    }
}

/// Stores which backups are protected in `target`. A target without any leaves the record of another target.
pub fn record_protection(
    state: &State,
    name: &str,
    target: &str,
    protected: Option<&ProtectedBackups>,
) -> Transaction {
    let mut transaction = Transaction::new();
    edit(state, &mut transaction, name, |series| {
        let other = series.protected.take().filter(|stored| stored.target != target);
        series.protected = protected.cloned().or(other);
    });
    transaction
}
