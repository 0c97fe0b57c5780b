//! Version history of a secret or config. Adds numbered versions that refer to uploaded blobs, and prunes old
//! versions.

use std::collections::BTreeSet;

use shoal_proto::digest::Digest;
use shoal_proto::id::VersionId;
use shoal_proto::object::content::ContentVersion;
use shoal_proto::object::stack::ContentSpec;

use super::id::ContentId;
use crate::ops::{ErrorKind, PlanContext, PlanError};
use crate::state::{Guard, State, Transaction};

/// Whether a new version's blob must already be uploaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlobCheck {
    /// The blob must be uploaded.
    Required,
    /// For a dry run: the blob is not uploaded, and its size is unknown.
    Skipped,
}

/// Returns the version list with the requested data last. An existing version with the same data is moved to
/// the end and keeps its id, so the tasks that still use it are not replaced. Otherwise a new version is
/// added.
pub(super) fn changed_versions<I: ContentId>(
    transaction: &mut Transaction,
    plan: &mut PlanContext<'_>,
    stored: &[ContentVersion],
    spec: &ContentSpec,
    blob_check: BlobCheck,
) -> Result<Vec<ContentVersion>, PlanError> {
    let mut versions = stored.to_vec();
    let is_requested = |version: &ContentVersion| (version.digest, version.form) == (spec.digest, spec.form);
    if let Some(index) = versions.iter().rposition(is_requested) {
        let existing = versions.remove(index);
        versions.push(existing);
        return Ok(versions);
    }
    let size_bytes = match blob_check {
        BlobCheck::Required => {
            transaction.guard(Guard::HasBlob(spec.digest));
            uploaded_size::<I>(plan.state, spec.digest)?
        }
        BlobCheck::Skipped => 0,
    };
    let highest = stored.iter().map(|version| version.number).max();
    let version = ContentVersion {
        id: plan.ids.version(plan.now),
        number: highest.unwrap_or(0) + 1,
        digest: spec.digest,
        size_bytes,
        created_at: plan.now,
        form: spec.form,
    };
    add_version(plan.state, &mut versions, version);
    Ok(versions)
}

/// Returns the size of the uploaded blob with this digest. Fails if the blob is missing, incomplete or too
/// large.
fn uploaded_size<I: ContentId>(state: &State, digest: Digest) -> Result<u64, PlanError> {
    let kind = I::NAME;
    let blob = state.blob(&digest).filter(|blob| blob.is_complete());
    let blob = blob.ok_or_else(|| not_uploaded(digest))?;
    if blob.total_bytes > I::BYTES_MAX as u64 {
        let text = format!(
            "the {kind} is {} bytes; the limit is {}",
            blob.total_bytes,
            I::BYTES_MAX
        );
        return Err(ErrorKind::LimitExceeded.error(text));
    }
    Ok(blob.total_bytes)
}

/// Returns the error for a secret or config whose data has not been uploaded.
pub fn not_uploaded(digest: Digest) -> PlanError {
    ErrorKind::FailedPrecondition.error(format!("content {digest} has not been uploaded: upload it first"))
}

/// Appends a version and prunes the list to the cluster's history limit, least recently requested first.
/// Never prunes the new version or one that a revision references.
fn add_version(state: &State, versions: &mut Vec<ContentVersion>, version: ContentVersion) {
    versions.push(version);
    let surplus = versions
        .len()
        .saturating_sub(state.cluster_spec().content_history_limit as usize);
    if surplus == 0 {
        return;
    }
    let referenced = referenced_versions(state);
    let mut to_prune = surplus;
    let newest = versions.last().map(|version| version.id);
    versions.retain(|version| {
        let prune = to_prune > 0 && Some(version.id) != newest && !referenced.contains(&version.id);
        to_prune -= usize::from(prune);
        !prune
    });
}

fn referenced_versions(state: &State) -> BTreeSet<VersionId> {
    let containers = state.revisions().map(|revision| &revision.template.container);
    containers
        .flat_map(|container| {
            let secrets = container.secrets.iter().filter_map(|used| used.version);
            secrets.chain(container.configs.iter().filter_map(|used| used.version))
        })
        .collect()
}
