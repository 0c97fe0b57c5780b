//! Creates and updates secrets and configs. The same rules apply to both kinds, whether they are standalone
//! or part of a stack.

mod id;
mod versions;

use std::sync::Arc;

use shoal_proto::id::StackId;
use shoal_proto::object::Meta;
use shoal_proto::object::content::Content;
use shoal_proto::object::stack::ContentSpec;

use crate::ops::{ChangeKind, PlanContext, PlanError};
use crate::state::Transaction;
pub use id::ContentId;
use versions::changed_versions;
pub use versions::{BlobCheck, not_uploaded};

/// Adds a new secret or config with its first version to `transaction`.
///
/// Fails if the data was not uploaded or is too large.
pub fn put_new<I: ContentId>(
    transaction: &mut Transaction,
    plan: &mut PlanContext<'_>,
    (spec, blob_check): (&ContentSpec, BlobCheck),
    stack: Option<StackId>,
) -> Result<I, PlanError> {
    let versions = changed_versions::<I>(transaction, plan, &[], spec, blob_check)?;
    let id = I::new(plan.ids, plan.now);
    transaction.put(I::object(Arc::new(Content {
        id,
        meta: Meta::default(),
        stack,
        name: spec.name.clone(),
        labels: spec.labels.clone(),
        versions,
    })));
    Ok(id)
}

/// Updates a secret or config to match `spec`. Changed data becomes the current version.
pub(crate) fn put_changed<I: ContentId>(
    transaction: &mut Transaction,
    plan: &mut PlanContext<'_>,
    stored: &Content<I>,
    (spec, blob_check): (&ContentSpec, BlobCheck),
) -> Result<ChangeKind, PlanError> {
    let versions = changed_versions::<I>(transaction, plan, &stored.versions, spec, blob_check)?;
    let data_changed = versions != stored.versions;
    let content = Content {
        labels: spec.labels.clone(),
        versions,
        ..stored.clone()
    };
    if content == *stored {
        return Ok(ChangeKind::Unchanged);
    }
    transaction.put(I::object(Arc::new(content)));
    Ok(if data_changed {
        ChangeKind::Updated
    } else {
        ChangeKind::Relabelled
    })
}
