//! Invariant 20, for volumes: a task never starts with an empty volume while another node holds a volume of
//! that name, unless that copy belongs to another slot.
//!
//! This is checked against the volume records that the leader read and those created in the same step.
//!
//! A slot is one replica's position in a service, which successive tasks fill. Each slot may have its own
//! copy of a volume, and records the node that holds it.

use shoal_proto::id::NodeId;
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::task::Task;
use shoal_proto::spec::container::MountKind;

use super::{Transition, newly_placed};

/// Checks the local volumes of each replicated task that a leader step assigns to a node.
pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    let replicated = |task: &&Task| matches!(task.plan.slot, SlotKey::Number(_));
    for task in newly_placed(transition).filter(replicated) {
        let (Some(node), Some(template)) = (task.plan.node, transition.after.template_of(task)) else {
            continue;
        };
        for mount in &template.container.mounts {
            let name = local_volume(&mount.kind);
            if let Some(holder) = name.and_then(|name| other_data_node(transition, task, name, node)) {
                violations.push(format!(
                    "task {} was placed on node {node} without its volume {}, which is on node {holder}",
                    task.id,
                    name.unwrap_or_default()
                ));
            }
        }
    }
}

/// Returns the volume's name if its data is certainly local to the node.
fn local_volume(mount: &MountKind) -> Option<&str> {
    match mount {
        MountKind::Volume {
            name,
            driver,
            driver_options,
            ..
        } if driver.is_empty() && driver_options.is_empty() && !name.is_empty() => Some(name),
        _ => None,
    }
}

/// Returns another node that holds the data that `task` should have used.
fn other_data_node(transition: &Transition<'_>, task: &Task, name: &str, node: NodeId) -> Option<NodeId> {
    let service = task.plan.service;
    let volumes: Vec<_> = transition.before.volumes_named(name).collect();
    // A volume that the same step creates on this node for another service can be shared, as it could be one
    // step later.
    let after_step = transition.after.volumes_named(name);
    let mut shared = after_step.filter(|volume| volume.service != service);
    if volumes.iter().any(|volume| volume.node == node) || shared.any(|volume| volume.node == node) {
        return None;
    }
    let belongs_to_other_slot = |node: NodeId| {
        let slots = [transition.before, transition.after].map(|state| state.slots_of(service));
        let mut slots = slots.into_iter().flatten();
        slots.any(|slot| slot.key != task.plan.slot && slot.volume_node == Some(node))
    };
    // If the service has no volume of this name, it should have used that of another service.
    if !volumes.iter().any(|volume| volume.service == service) {
        return volumes.first().map(|volume| volume.node);
    }
    // Otherwise, only a volume of its own that no other slot uses counts.
    volumes
        .iter()
        .find(|volume| volume.service == service && !belongs_to_other_slot(volume.node))
        .map(|volume| volume.node)
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::service::{SchedulingMode, TaskTemplate};
    use shoal_proto::object::task::TaskState;
    use shoal_proto::object::volume::Volume;

    use crate::fixture::{Fixture, volume_mount};

    #[test]
    fn detects_a_task_placed_away_from_its_volume() {
        let mut fixture = Fixture::new();
        let nodes = [fixture.node(), fixture.node()];
        let mut template = TaskTemplate::default();
        template.container.mounts.push(volume_mount("db"));
        let db = fixture.service_with("db", SchedulingMode::Replicated { replicas: 2 }, template);
        let id = fixture.ids.volume(fixture.now);
        fixture.put(Volume::new(id, "db", nodes[0], db.id));
        fixture.task(db, 1, Some(nodes[0]), TaskState::Assigned);
        assert!(fixture.decision_violations().is_empty());
        // No slot has claimed the volume, so slot 2 must not start elsewhere until slot 1 is pinned to it.
        fixture.task(db, 2, Some(nodes[1]), TaskState::Assigned);
        assert_eq!(fixture.decision_violations(), ["volume"]);
        fixture.pin_slot(db, 1, nodes[0]);
        fixture.task(db, 2, Some(nodes[1]), TaskState::Assigned);
        assert!(
            fixture.decision_violations().is_empty(),
            "each slot has its own volume"
        );
    }

    #[test]
    fn other_services_may_share_a_volume_created_in_the_same_step() {
        let mut fixture = Fixture::new();
        let nodes = [fixture.node(), fixture.node(), fixture.node()];
        let mut template = TaskTemplate::default();
        template.container.mounts.push(volume_mount("db"));
        let owner = fixture.service("owner", 2).id;
        let reader = fixture.service_with("reader", SchedulingMode::Replicated { replicas: 2 }, template);
        let id = fixture.ids.volume(fixture.now);
        fixture.put(Volume::new(id, "db", nodes[0], owner));
        // Each case places a task of `reader` and creates a volume on its node in one step: first for the
        // other service, and then for `reader` itself, which would be an empty copy.
        let cases = [(1, owner, nodes[1]), (2, reader.id, nodes[2])];
        let violations = cases.map(|(slot, service, node)| {
            let waiting = fixture.task(reader, slot, None, TaskState::Pending);
            let mut task = fixture.get_task(waiting);
            (task.plan.node, task.status.state) = (Some(node), TaskState::Assigned);
            let volume = Volume::new(fixture.ids.volume(fixture.now), "db", node, service);
            fixture
                .transaction(|transaction| {
                    transaction.put(task).put(volume);
                })
                .unwrap();
            fixture.decision_violations()
        });
        assert_eq!(violations, [vec![], vec!["volume"]]);
    }
}
