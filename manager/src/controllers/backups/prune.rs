//! Carries out the decisions of [`History`] in a bucket.

use std::time::Duration;

use shoal_core::controllers::backup::run::{self, BackupAttempt};
use shoal_remote::bucket::{Bucket, BucketError};
use shoal_remote::history::{History, Mark, MarkedBackup};
use shoal_remote::layout::BackupName;
use tokio::time::timeout;

use super::commit;
use crate::commit::Store;
use crate::old_data::last_backup;

const PRUNE_TIMEOUT: Duration = Duration::from_secs(120);

/// The retention steps around the completion of the backup `name`.
pub(super) struct Pruner<'a> {
    pub(super) store: &'a Store,
    pub(super) attempt: &'a BackupAttempt,
    pub(super) bucket: &'a Bucket,
    pub(super) name: &'a BackupName,
}

impl Pruner<'_> {
    fn prefix(&self) -> &str {
        &self.attempt.target.spec.location.prefix
    }

    /// Records the copy that the backup read, and whether it has a warning. The backup must not appear without its marks.
    pub(super) async fn write_marks(&self, warnings: &[String]) -> Result<(), BucketError> {
        if !warnings.is_empty() {
            Mark::Unproved
                .write(self.bucket, self.prefix(), self.name)
                .await?;
        }
        let Some(origin) = self.attempt.volume().map(run::origin) else {
            return Ok(());
        };
        let previous = last_backup(&self.store.state(), &self.attempt.series, self.prefix());
        if let Some((name, copy)) = previous.filter(|(_, copy)| copy.id != origin.id) {
            Mark::Copy(copy).write(self.bucket, self.prefix(), &name).await?;
        }
        Mark::Copy(origin)
            .write(self.bucket, self.prefix(), self.name)
            .await
    }

    /// Deletes the expired backups. Returns the reason if some remain.
    pub(super) async fn prune(&self) -> Option<String> {
        let error = match timeout(PRUNE_TIMEOUT, self.apply_retention()).await {
            Ok(result) => result.err()?.to_string(),
            Err(_) => self
                .bucket
                .retry_cause
                .append_to("the bucket is too slow; the next backup continues".to_owned()),
        };
        tracing::warn!(name = self.attempt.series, error, "cannot delete old backups");
        Some(error)
    }

    async fn apply_retention(&self) -> Result<(), BucketError> {
        let (attempt, written) = (self.attempt, self.name.created_at);
        let volume = attempt.volume().map(|volume| volume.name.as_str());
        let history = History::read(self.bucket, self.prefix(), self.name.cluster, volume).await?;
        let state = self.store.state();
        let protected = history.protection(&attempt.target.name, written);
        commit(self.store, |state| {
            run::record_protection(state, &attempt.series, &attempt.target.name, protected.as_ref())
        })
        .await;

        // One locked object must not keep the others.
        let mut result = Ok(());
        for backup in history.expired(written, attempt.retention_rule(&state)) {
            result = result.and(self.delete(backup).await);
        }
        // A newer mark may belong to a backup that the listing does not show yet.
        let oldest = history
            .backups
            .first()
            .map(|backup| backup.name.created_at.min(written));
        for (at, key) in &history.orphans {
            if Some(*at) < oldest {
                result = result.and(self.bucket.delete(key).await);
            }
        }
        result
    }

    async fn delete(&self, backup: &MarkedBackup) -> Result<(), BucketError> {
        self.bucket.delete(&backup.key).await?;
        for key in &backup.mark_keys {
            self.bucket.delete(key).await?;
        }
        Ok(())
    }
}
