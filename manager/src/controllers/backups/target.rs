//! Opens and checks the bucket of a backup target.

use std::fmt::Display;

use bytes::Bytes;
use shoal_core::state::State;
use shoal_proto::object::backup::BackupTarget;
use shoal_remote::bucket::{Bucket, BucketError, parse_credentials};

pub(crate) fn target_error(target: &BackupTarget, error: impl Display) -> String {
    format!("backup target {}: {error}", target.name)
}

/// Creates a client with the current version of the target's secret. Sends no request.
pub(crate) fn open_bucket(state: &State, target: &BackupTarget) -> Result<Bucket, String> {
    let credentials =
        parse_credentials(state.backup_credentials(target).unwrap_or_default()).map_err(|error| {
            target_error(
                target,
                format!("secret {}: {error}", target.spec.credentials_secret),
            )
        })?;
    Bucket::new(&target.spec.location, credentials).map_err(|error| target_error(target, error))
}

/// Writes, lists and deletes an object. A failed deletion is only a warning, since a bucket may be append-only.
pub(crate) async fn probe(bucket: &Bucket, key: &str) -> Result<Option<String>, BucketError> {
    bucket.put(key, Bytes::from_static(b"shoal\n")).await?;
    let deleted = bucket.delete(key).await;
    bucket.list(key).await?;
    Ok(deleted
        .err()
        .map(|error| format!("old backups cannot be deleted: {error}")))
}
