//! Decides when the nodes prune their images, and which images they keep.

use std::collections::BTreeSet;

use shoal_proto::spec::container::MountKind;

use crate::state::State;

/// Extra pruning rounds after a change. They are needed because an image's last container is deleted shortly
/// after its revision.
const PRUNE_ROUNDS: u32 = 3;
/// Number of checks after which pruning runs even without a change, to cover nodes that were down.
const PERIODIC_PRUNE_CHECKS: u32 = 360;

/// The history of the leader's periodic checks.
#[derive(Debug, Default)]
pub struct PruneSchedule {
    keep: BTreeSet<String>,
    unchanged_checks: u32,
}

impl PruneSchedule {
    /// Counts one check. Returns the images to keep if the nodes should prune now.
    pub fn check(&mut self, state: &State) -> Option<&BTreeSet<String>> {
        if !state.cluster_spec().prune_images || state.is_paused() {
            self.unchanged_checks = 0;
            return None;
        }
        let keep = kept_images(state);
        self.unchanged_checks = if keep == self.keep {
            (self.unchanged_checks + 1) % PERIODIC_PRUNE_CHECKS
        } else {
            0
        };
        self.keep = keep;
        (self.unchanged_checks <= PRUNE_ROUNDS).then_some(&self.keep)
    }
}

/// Returns the images that any stored revision refers to, by name and by digest.
fn kept_images(state: &State) -> BTreeSet<String> {
    let mut images = BTreeSet::new();
    for container in state.revisions().map(|revision| &revision.template.container) {
        images.insert(container.image.clone());
        images.extend(
            container
                .image_digest
                .iter()
                .map(|digest| format!("{}@{digest}", container.image)),
        );
        images.extend(container.mounts.iter().filter_map(|mount| match &mount.kind {
            MountKind::Image { image, .. } => Some(image.clone()),
            _ => None,
        }));
    }
    images
}
