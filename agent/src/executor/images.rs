//! Pulls the images that a task needs: its own image and any mounted images.

use shoal_proto::container::{Mount, MountKind, PullPolicy};
use shoal_proto::registry::registry_of;

use super::{Executor, News, Outcome};
use crate::assignments::Assigned;
use crate::engine::{ContainerPlan, EngineError, EngineResult};

impl Executor {
    /// Pulls the task's images according to its pull policy.
    pub(super) async fn images(&self, assigned: &Assigned, plan: &ContainerPlan) -> EngineResult<()> {
        let policy = plan.spec.pull;
        let progress = |words: String| self.tell(News::Outcome(assigned.task, Outcome::Progress(words)));
        for (image, credential) in needed(&plan.image, &plan.spec.mounts, assigned.credential.as_ref()) {
            if policy != PullPolicy::Always && self.engine.image_present(image).await? {
                continue;
            }
            if policy == PullPolicy::Never {
                let words = format!("image {image} is not on this node and its pull policy is never");
                return Err(EngineError::Refused(words));
            }
            self.engine.pull(image, credential, &progress).await?;
        }
        Ok(())
    }
}

/// Returns each required image with the credential for it. The credential is sent only to the registry of the
/// task's own image.
fn needed<'a, C: Copy>(
    own: &'a str,
    mounts: &'a [Mount],
    credential: Option<C>,
) -> Vec<(&'a str, Option<C>)> {
    let mounted = mounts.iter().filter_map(|mount| match &mount.kind {
        MountKind::Image { image, .. } => Some(image.as_str()),
        _ => None,
    });
    let shown = |image| credential.filter(|_| registry_of(image) == registry_of(own));
    [own]
        .into_iter()
        .chain(mounted)
        .map(|image| (image, shown(image)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::{Mount, MountKind, needed};

    #[test]
    fn mounted_images_are_needed_too_and_another_registry_is_shown_no_credential() {
        let mounts = ["ours.example/data", "theirs.example/data"].map(|image| Mount {
            destination: "/data".to_owned(),
            read_only: true,
            kind: MountKind::Image {
                image: image.to_owned(),
                subpath: String::new(),
            },
        });
        let wanted = [
            ("ours.example/web", Some("password")),
            ("ours.example/data", Some("password")),
            ("theirs.example/data", None),
        ];
        assert_eq!(needed("ours.example/web", &mounts, Some("password")), wanted);
    }
}
