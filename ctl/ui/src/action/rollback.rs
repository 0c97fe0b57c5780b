//! Finds out from the history of a service what a rollback would bring back.

use anyhow::Context as _;
use shoal_client::api::ServiceDetail;
use shoal_proto::id::RevisionId;
use shoal_proto::object::service::{Revision, Service, TaskTemplate};
use shoal_proto::object::update::RolloutDirection;

use super::call::ActionCall;

/// Returns the revision that the service's last rollout removed, if that was a rollback.
pub(crate) fn removed_revision(service: &Service) -> Option<RevisionId> {
    let rollout = service.rollout.as_ref()?;
    (rollout.direction == RolloutDirection::Rollback).then_some(rollout.from)
}

/// Returns whether `target` is the revision that the service's last rollback removed, or has the image that it removed.
pub(super) fn brings_back(service: &Service, revisions: &[Revision], target: RevisionId) -> bool {
    let image_of = |id: RevisionId| {
        let revision = revisions.iter().find(|revision| revision.id == id)?;
        Some(revision.template.container.image_reference())
    };
    let Some(removed) = removed_revision(service) else {
        return false;
    };
    let image = image_of(target);
    removed == target
        || (image.is_some() && image == image_of(removed) && image != image_of(service.revision))
}

/// Returns whether two revisions differ by no more than a restart.
pub(super) fn is_same_version(a: &Revision, b: &Revision) -> bool {
    let restarted = TaskTemplate {
        force_update: b.template.force_update,
        ..TaskTemplate::clone(&a.template)
    };
    restarted == *b.template
}

/// Returns the revision to which `call` returns a service: number `to`, or else the managers' default. After a finished
/// restart, a rollback's default is the version before the restarted one. `revisions` are oldest first.
pub(super) fn service_target<'a>(
    detail: &ServiceDetail,
    revisions: &'a [Revision],
    call: ActionCall,
    to: Option<u64>,
) -> anyhow::Result<&'a Revision> {
    let (service, current) = (&detail.row.service, &detail.revision);
    let others = || {
        revisions
            .iter()
            .filter(|revision| revision.digest != current.digest)
    };
    let differs = |id: RevisionId| others().any(|revision| revision.id == id);
    let default = match call {
        ActionCall::AbortRollout => service.abort_target(differs),
        _ => service.default_rollback_target(differs),
    };
    let target = others().find(|revision| match to {
        Some(number) => revision.number == number,
        None => Some(revision.id) == default,
    });
    let name = &service.name;
    let target = target.with_context(|| {
        format!("the revision that {name} would return to is gone or equals its current one: see `shoal service history {name}`")
    })?;
    let skips_restart = to.is_none()
        && matches!(call, ActionCall::RollBack(_))
        && service.good_revision == Some(service.revision)
        && is_same_version(target, current);
    // Any other version after the first revision of the current one has been rolled back.
    let earlier = revisions
        .iter()
        .take_while(|revision| !is_same_version(revision, current));
    Ok(earlier.last().filter(|_| skips_restart).unwrap_or(target))
}
