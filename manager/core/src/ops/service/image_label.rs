//! Keeps the label `com.docker.stack.image` in step with the image that a rollback restores.

use shoal_proto::object::service::{Service, TaskTemplate};
use shoal_proto::object::stack::IMAGE_LABEL;

use super::revise::ReviseRequest;
use crate::settings::{self, AUTOMATIC_WRITER};

/// Sets the label to the image of `template`, as the stack's file wrote it. A service without the label gets none.
pub(super) fn follow(request: &ReviseRequest<'_>, service: &mut Service, template: &TaskTemplate) {
    let (state, image) = (request.state, &template.container.image);
    let has_image = |id| {
        state
            .revision(id)
            .is_some_and(|it| it.template.container.image == *image)
    };
    if has_image(service.revision) {
        return;
    }
    let stack = service.stack.and_then(|id| state.stack(id));
    let deploys = stack.into_iter().flat_map(|stack| &stack.revisions);
    // The record of a rollback keeps the settings of the deploy that it undoes.
    let written = deploys
        .filter(|deploy| deploy.restores.is_none())
        .filter(|deploy| deploy.services.get(&service.id).is_some_and(|id| has_image(*id)))
        .find_map(|deploy| deploy.settings.get(&service.id)?.labels.get(IMAGE_LABEL));
    let without_digest = image.split_once('@').map_or(image.as_str(), |(name, _)| name);
    let mut settings = service.settings.clone();
    if let Some(label) = settings.labels.get_mut(IMAGE_LABEL) {
        written.map_or(without_digest, String::as_str).clone_into(label);
        settings::replace(service, settings, AUTOMATIC_WRITER, request.now);
    }
}
