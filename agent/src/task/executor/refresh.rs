//! Updates the node's copy of an image tag, for the tasks of a service that was written through the Docker API.

use shoal_proto::spec::container::PullPolicy;

use super::{Executor, ExecutorEvent, JobOutcome};
use crate::engine::{ContainerPlan, with_each_credential};
use crate::task::assignments::AssignedTask;

impl Executor {
    /// Pulls the task's image if the node has a copy that may be outdated. If the pull fails, the task uses that copy.
    pub(super) async fn refresh_image(&self, assigned: &AssignedTask, plan: &ContainerPlan) {
        let image = &plan.image;
        let may_be_outdated =
            assigned.refresh_image && plan.spec.pull == PullPolicy::Missing && !image.contains('@');
        if !may_be_outdated || !self.engine.image_present(image).await.unwrap_or_default() {
            return;
        }
        let progress = |message| {
            self.send(ExecutorEvent::Outcome(
                assigned.task,
                JobOutcome::Progress(message),
            ))
        };
        let pull = |credential| self.engine.pull(image, credential, &progress);
        if let Err(error) = with_each_credential(&assigned.credentials, pull).await {
            tracing::warn!(task = %assigned.task, image, %error, "cannot pull the image; using the node's copy");
        }
    }
}
