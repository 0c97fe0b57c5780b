//! Pulls the images that a task needs: its own image and any mounted images. If the task's own image cannot be
//! pulled, another node may have it.

use shoal_proto::object::image::ImagePin;
use shoal_proto::object::registry::{demands_login, registry_of};
use shoal_proto::spec::container::{Mount, MountKind, PullPolicy};

use super::{Executor, ExecutorEvent, ImageCopyError, JobOutcome};
use crate::engine::{ContainerPlan, EngineError, ImageHold, with_each_credential};
use crate::task::assignments::AssignedTask;

impl Executor {
    /// Protects the task's images from pruning until the result is dropped.
    pub(super) async fn hold_images(&self, plan: &ContainerPlan) -> Vec<ImageHold> {
        let mut holds = vec![self.engine.hold_image(&plan.image).await];
        for mount in &plan.spec.mounts {
            if let MountKind::Image { image, .. } = &mount.kind {
                holds.push(self.engine.hold_image(image).await);
            }
        }
        holds
    }

    /// Makes `plan` run the image that the task's version has run, and returns whether the node has it. Fails if the
    /// task must run no other.
    pub(super) async fn use_pinned_image(
        &self,
        assigned: &AssignedTask,
        plan: &mut ContainerPlan,
    ) -> Result<bool, JobOutcome> {
        let Some(pin) = &assigned.image_pin else {
            return Ok(false);
        };
        let mut found = self.first_present(pin).await?;
        if found.is_none() && pin.is_required && !self.engine.image_present(&plan.image).await? {
            // The registry's tag may not have moved.
            self.pull_images(assigned, plan).await?;
            found = self.first_present(pin).await?;
        }
        let Some(id) = found else {
            return if pin.is_required {
                Err(EngineError::Rejected(moved_tag_message(assigned, &plan.image)).into())
            } else {
                Ok(false)
            };
        };
        // The tag stays where possible, because `docker ps` shows it.
        let is_always_pulled = plan.spec.pull == PullPolicy::Always;
        if is_always_pulled || self.engine.image_id(&plan.image).await?.as_ref() != Some(id) {
            plan.image.clone_from(id);
        }
        Ok(true)
    }

    async fn first_present<'p>(&self, pin: &'p ImagePin) -> Result<Option<&'p String>, EngineError> {
        for id in &pin.ids {
            if self.engine.image_present(id).await? {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }

    /// Pulls the task's images according to its pull policy.
    pub(super) async fn pull_images(
        &self,
        assigned: &AssignedTask,
        plan: &ContainerPlan,
    ) -> Result<(), JobOutcome> {
        let policy = plan.spec.pull;
        let progress = |message: String| {
            self.send(ExecutorEvent::Outcome(
                assigned.task,
                JobOutcome::Progress(message),
            ))
        };
        let credentials = Some(assigned.credentials.as_slice());
        for (image, credentials) in required_images(&plan.image, &plan.spec.mounts, credentials) {
            // A pull cannot change the content of a digest or an ID.
            let may_be_outdated =
                policy == PullPolicy::Always && !image.contains('@') && !image.starts_with("sha256:");
            if !may_be_outdated && self.engine.image_present(image).await? {
                continue;
            }
            let pull = |credential| self.engine.pull(image, credential, &progress);
            let pulled = match policy {
                PullPolicy::Never if plan.spec.is_uploaded() && image == plan.image => Err(
                    EngineError::Rejected(format!("the uploaded image {image} is not on this node")),
                ),
                PullPolicy::Never => Err(EngineError::Rejected(format!(
                    "image {image} is not on this node and its pull policy is never"
                ))),
                _ => with_each_credential(credentials.unwrap_or_default(), pull)
                    .await
                    .map_err(|error| with_login_advice(error, image)),
            };
            match pulled {
                Err(error)
                    if !error.is_unreachable() && image == plan.image && plan.spec.has_fixed_image() =>
                {
                    progress(format!("copying {image} from another node"));
                    self.copy_image(assigned, error).await?;
                }
                pulled => pulled?,
            }
        }
        Ok(())
    }

    /// Has the task's image copied from another node. If that fails too, the result has both causes.
    async fn copy_image(&self, assigned: &AssignedTask, pull_error: EngineError) -> Result<(), JobOutcome> {
        self.content
            .copy_image(assigned.task)
            .await
            .map_err(|error| match error {
                ImageCopyError::Unsupported => pull_error.into(),
                ImageCopyError::Failed(cause) => {
                    EngineError::Rejected(format!("{pull_error}; {cause}")).into()
                }
                ImageCopyError::Interrupted(cause) => {
                    JobOutcome::Deferred(format!("waiting for a copy of the image: {cause}"))
                }
            })
    }
}

fn moved_tag_message(assigned: &AssignedTask, tag: &str) -> String {
    format!(
        "the tag {tag} now names another image, and the one that this version ran is not on this node: load that image \
         again, or release the tag's current one with `shoal service update --force {}`",
        assigned.service_name
    )
}

/// Adds the remedy to the error of a registry that demands a credential.
fn with_login_advice(mut error: EngineError, image: &str) -> EngineError {
    if let EngineError::Rejected(message) | EngineError::NotFound(message) = &mut error
        && demands_login(message)
    {
        message.push_str(&format!(
            "; if the image is private, run `shoal registry login --username USER {}`",
            registry_of(image)
        ));
    }
    error
}

/// Returns each required image with the credential for it. The credential is sent only to the registry of the
/// task's own image.
fn required_images<'a, C: Copy>(
    task_image: &'a str,
    mounts: &'a [Mount],
    credential: Option<C>,
) -> Vec<(&'a str, Option<C>)> {
    let mounted = mounts.iter().filter_map(|mount| match &mount.kind {
        MountKind::Image { image, .. } => Some(image.as_str()),
        _ => None,
    });
    let credential_for = |image| credential.filter(|_| registry_of(image) == registry_of(task_image));
    [task_image]
        .into_iter()
        .chain(mounted)
        .map(|image| (image, credential_for(image)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::{Mount, MountKind, required_images};

    #[test]
    fn mounted_images_get_credentials_only_for_the_same_registry() {
        let mounts = ["private.example/data", "other.example/data"].map(|image| Mount {
            destination: "/data".to_owned(),
            read_only: true,
            kind: MountKind::Image {
                image: image.to_owned(),
                subpath: String::new(),
            },
        });
        let expected = [
            ("private.example/web", Some("password")),
            ("private.example/data", Some("password")),
            ("other.example/data", None),
        ];
        assert_eq!(
            required_images("private.example/web", &mounts, Some("password")),
            expected
        );
    }
}
