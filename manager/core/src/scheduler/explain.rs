//! Explains why no node can run a task, by aggregating the obstacles of all nodes. An *obstacle* is the
//! reason why a placement filter rejects a node, such as a failed constraint or missing memory. The result is
//! informational and never affects placement.

use std::collections::BTreeMap;

use shoal_proto::id::TaskId;
use shoal_proto::object::reason::{Obstacle, Reason};

use super::filter::{PlacementRequest, VolumeBinding};
use super::node_view::NodeView;

/// Maximum number of distinct obstacles stored on a pending task.
pub const OBSTACLES_MAX: usize = 16;

/// Returns the pending reason for a task, built from the first obstacle on each node in `views`. The
/// reservation of the task `inherits`, which this task replaces, counts as free.
pub fn no_suitable_node<'v>(
    request: &PlacementRequest<'_>,
    binding: &VolumeBinding,
    inherits: Option<TaskId>,
    views: impl Iterator<Item = &'v NodeView>,
) -> Reason {
    let obstacles = views.filter_map(|view| request.obstacle(view, binding, inherits));
    Reason::NoSuitableNode(tally(obstacles))
}

/// Counts the obstacles of each kind, most frequent first. For a resource shortage, reports the smallest
/// missing amount.
pub fn tally(obstacles: impl Iterator<Item = Obstacle>) -> Vec<(Obstacle, u32)> {
    tally_counted(obstacles.map(|obstacle| (obstacle, 1)))
}

/// Like [`tally`], for obstacles that each represent a number of nodes.
pub(super) fn tally_counted(obstacles: impl Iterator<Item = (Obstacle, u32)>) -> Vec<(Obstacle, u32)> {
    let mut kinds: BTreeMap<(u8, String), (Obstacle, u32)> = BTreeMap::new();
    for (obstacle, count) in obstacles {
        let entry = kinds.entry(grouping_key(&obstacle));
        let (kept, nodes) = entry.or_insert_with(|| (obstacle.clone(), 0));
        *nodes += count;
        merge_obstacle(kept, obstacle);
    }
    let mut counts: Vec<(Obstacle, u32)> = kinds.into_values().collect();
    counts.sort_by_key(|(_, nodes)| std::cmp::Reverse(*nodes));
    counts.truncate(OBSTACLES_MAX);
    counts
}

/// Returns the key under which obstacles are counted together. The number identifies the kind of obstacle,
/// and orders obstacles with equal counts.
fn grouping_key(obstacle: &Obstacle) -> (u8, String) {
    match obstacle {
        Obstacle::NotReady => (0, String::new()),
        Obstacle::Paused => (1, String::new()),
        Obstacle::Drained => (2, String::new()),
        Obstacle::NoAgent => (3, String::new()),
        Obstacle::Constraint(text) => (4, text.clone()),
        Obstacle::Platform(text) => (5, text.clone()),
        Obstacle::Plugin(name) => (6, name.clone()),
        Obstacle::VolumeElsewhere { volume, .. } => (7, volume.clone()),
        Obstacle::Cpu { .. } => (8, String::new()),
        Obstacle::Memory { .. } => (9, String::new()),
        Obstacle::Pids { .. } => (10, String::new()),
        Obstacle::HostPort { port, .. } => (11, port.to_string()),
        Obstacle::MaxReplicas { .. } => (12, String::new()),
        Obstacle::GenericResources { kind, .. } => (13, kind.clone()),
        Obstacle::NamedResource { kind, name, holder } => {
            (if holder.is_some() { 14 } else { 15 }, format!("{kind} {name}"))
        }
        Obstacle::Skew { value, .. } => (16, value.clone()),
        Obstacle::AgentTooOld { .. } => (17, String::new()),
        Obstacle::VolumeMoving(volume) => (18, volume.clone()),
        Obstacle::VolumeBackup(volume) => (19, volume.clone()),
        Obstacle::ApartFrom { service, across } => (20, format!("{service} {across}")),
        Obstacle::KeptFor(service) => (21, service.clone()),
    }
}

/// Merges `other` into `kept`, keeping the smaller shortage.
fn merge_obstacle(kept: &mut Obstacle, other: Obstacle) {
    match (kept, other) {
        (
            Obstacle::Cpu {
                missing_nano_cpus: merged,
            },
            Obstacle::Cpu {
                missing_nano_cpus: other,
            },
        ) => *merged = (*merged).min(other),
        (
            Obstacle::Memory {
                missing_bytes: merged,
            },
            Obstacle::Memory { missing_bytes: other },
        )
        | (Obstacle::Pids { missing: merged }, Obstacle::Pids { missing: other })
        | (
            Obstacle::GenericResources { missing: merged, .. },
            Obstacle::GenericResources { missing: other, .. },
        ) => {
            *merged = (*merged).min(other);
        }
        // If different tasks hold the port on different nodes, report only the port.
        (Obstacle::HostPort { holder: merged, .. }, Obstacle::HostPort { holder: other, .. }) => {
            *merged = merged.filter(|task| Some(*task) == other);
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests;
