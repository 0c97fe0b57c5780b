//! Names a container's anonymous volumes, so that they can outlive it, and mounts those of earlier tasks.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use shoal_proto::id::ID_LEN;
use shoal_proto::object::stack::NAMESPACE_LABEL;
use shoal_proto::spec::container::{Mount, MountKind};

use crate::engine::ContainerPlan;
use crate::engine::data::{
    LABEL_ANONYMOUS, LABEL_KEPT_VOLUMES, LABEL_NEW_VOLUMES, is_same_path, is_scratch, kept_volume_at,
};
use crate::task::assignments::AssignedTask;

/// The number of characters of the path, and of the task's id, in a volume's name.
const PATH_CHARS_MAX: usize = 64;
const ID_CHARS: usize = 8;

/// Names the volumes in `plan`, given the `paths` that get one even without a mount. Returns the volumes of earlier tasks
/// that the container then mounts. As in Compose, a volume passes to the one with the same destination.
pub(crate) fn name_anonymous_volumes(
    plan: &mut ContainerPlan,
    assigned: &AssignedTask,
    paths: &[String],
) -> Vec<String> {
    let kept = &assigned.kept_data;
    let needs_name =
        |path: &str| kept_volume_at(kept, path).is_some() || (kept.outlives_task && !is_scratch(kept, path));
    for path in paths {
        let destination = PathBuf::from_iter(Path::new("/").join(path).components())
            .display()
            .to_string();
        let mounted = plan.spec.mounts.iter().map(|mount| &mount.destination);
        let mut mounted = mounted.chain(plan.files.iter().map(|file| &file.destination));
        if needs_name(&destination) && !mounted.any(|other| is_same_path(other, &destination)) {
            plan.spec.mounts.push(Mount {
                destination,
                read_only: false,
                kind: MountKind::volume(""),
            });
        }
    }
    let (mut new, mut inherited) = (Vec::new(), Vec::new());
    for mount in &mut plan.spec.mounts {
        let MountKind::Volume { name, labels, .. } = &mut mount.kind else {
            continue;
        };
        if !name.is_empty() || mount.read_only || !needs_name(&mount.destination) {
            continue;
        }
        if let Some(stack) = &assigned.stack {
            labels
                .entry(NAMESPACE_LABEL.to_owned())
                .or_insert_with(|| stack.clone());
        }
        if let Some(earlier) = kept_volume_at(kept, &mount.destination) {
            name.clone_from(&earlier.source);
            inherited.push(name.clone());
        } else {
            labels.insert(LABEL_ANONYMOUS.to_owned(), mount.destination.clone());
            *name = volume_name(assigned, &mount.destination, &new);
            new.push(name.clone());
        }
    }
    for (label, names) in [(LABEL_NEW_VOLUMES, &new), (LABEL_KEPT_VOLUMES, &inherited)] {
        if !names.is_empty() {
            Arc::make_mut(&mut plan.labels).insert(label.to_owned(), names.join(","));
        }
    }
    inherited
}

/// Returns a name such as `shop_db_var-lib-postgresql_k3x90a1z` that is not `taken`.
fn volume_name(assigned: &AssignedTask, destination: &str, taken: &[String]) -> String {
    let path = destination.trim_matches('/').chars().take(PATH_CHARS_MAX);
    let path = String::from_iter(path.map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }));
    let id = assigned.task.to_string();
    let name = format!("{}_{path}_{}", assigned.service_name, &id[ID_LEN - ID_CHARS..]);
    if taken.contains(&name) {
        return format!("{name}-{}", taken.len());
    }
    name
}
