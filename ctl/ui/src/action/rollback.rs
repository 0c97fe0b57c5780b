//! Finds out from the history of a stack or a service what a rollback would bring back.

use shoal_proto::id::RevisionId;
use shoal_proto::object::service::{Revision, Service};
use shoal_proto::object::stack::Stack;
use shoal_proto::object::update::RolloutDirection;

/// Returns the number of the rollback that went back past revision `number`, unless a later one has restored it.
pub(crate) fn undoing_revision(stack: &Stack, number: u64) -> Option<u64> {
    stack
        .revisions
        .iter()
        .rev()
        .take_while(|later| later.number > number && later.restores != Some(number))
        .find(|later| later.restores.is_some_and(|restored| restored < number))
        .map(|rollback| rollback.number)
}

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
