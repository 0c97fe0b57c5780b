//! Opens and checks the bucket of a backup target.

use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use shoal_core::state::State;
use shoal_proto::object::backup::BackupTarget;
use shoal_remote::bucket::{Bucket, BucketError, parse_credentials};
use tokio::time::timeout;
use tonic::Status;

const CHECKSUM_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const IGNORED_CHECKSUMS: &str = "the bucket's server ignores checksums, so a backup that is damaged on its way succeeds: \
                                 run `shoal backup verify` regularly";

/// An error with the name of the backup target that it concerns.
#[derive(Debug, thiserror::Error)]
#[error("backup target {target}: {cause}")]
pub(crate) struct TargetError {
    target: String,
    cause: Box<dyn Error + Send + Sync>,
}

impl From<TargetError> for Status {
    fn from(error: TargetError) -> Self {
        Self::failed_precondition(error.to_string())
    }
}

pub(crate) fn target_error(
    target: &BackupTarget,
    cause: impl Into<Box<dyn Error + Send + Sync>>,
) -> TargetError {
    TargetError {
        target: target.name.clone(),
        cause: cause.into(),
    }
}

/// Creates a client with the current version of the target's secret. Sends no request.
pub(crate) fn open_bucket(state: &State, target: &BackupTarget) -> Result<Bucket, TargetError> {
    let credentials =
        parse_credentials(state.backup_credentials(target).unwrap_or_default()).map_err(|error| {
            target_error(
                target,
                format!("secret {}: {error}", target.spec.credentials_secret),
            )
        })?;
    Bucket::new(&target.spec.location, credentials).map_err(|error| target_error(target, error))
}

/// Writes, lists and deletes an object, and returns warnings. A failed deletion is one, since a bucket may be append-only.
pub(crate) async fn probe(bucket: &Bucket, key: &str) -> Result<Vec<String>, BucketError> {
    bucket.put(key, Bytes::from_static(b"shoal\n")).await?;
    let mut warnings = Vec::new();
    // No reaction to a wrong checksum makes a server unusable.
    if matches!(
        timeout(CHECKSUM_PROBE_TIMEOUT, bucket.overlooks_damage(key)).await,
        Ok(Ok(true))
    ) {
        warnings.push(IGNORED_CHECKSUMS.to_owned());
    }
    if let Err(error) = bucket.delete(key).await {
        warnings.push(format!("old backups cannot be deleted: {error}"));
    }
    bucket.list(key).await?;
    Ok(warnings)
}
