//! Invariant 20, for volumes: a task never starts with an empty volume while another node holds a volume of
//! that name, unless that copy belongs to another slot.
//!
//! This is checked against the volume records that the leader read and those created in the same step.

use shoal_proto::container::MountKind;
use shoal_proto::id::NodeId;
use shoal_proto::service::SlotKey;
use shoal_proto::task::Task;

use super::{Transition, newly_placed};

pub(super) fn check(transition: &Transition<'_>, found: &mut Vec<String>) {
    let replicated = |task: &&Task| matches!(task.plan.slot, SlotKey::Number(_));
    for task in newly_placed(transition).filter(replicated) {
        let (Some(node), Some(template)) = (task.plan.node, transition.after.template_of(task)) else {
            continue;
        };
        for mount in &template.container.mounts {
            let name = local_volume(&mount.kind);
            if let Some(holder) = name.and_then(|name| held_elsewhere(transition, task, (name, node))) {
                found.push(format!(
                    "task {} begins on node {node} without its volume {}, which is on node {holder}",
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
fn held_elsewhere(transition: &Transition<'_>, task: &Task, (name, node): (&str, NodeId)) -> Option<NodeId> {
    let service = task.plan.service;
    let volumes: Vec<_> = transition.before.volumes_named(name).collect();
    // A volume that the same step creates on this node for another service can be shared, as it could be one
    // step later.
    let begins = transition.after.volumes_named(name);
    let mut shared = begins.filter(|volume| volume.service != service);
    if volumes.iter().any(|volume| volume.node == node) || shared.any(|volume| volume.node == node) {
        return None;
    }
    let is_anothers = |node: NodeId| {
        let slots = [transition.before, transition.after].map(|state| state.slots_of(service));
        let mut slots = slots.into_iter().flatten();
        slots.any(|slot| slot.key != task.plan.slot && slot.home == Some(node))
    };
    let mut own = volumes.iter().filter(|volume| volume.service == service);
    let free = own.clone().find(|volume| !is_anothers(volume.node));
    match own.next() {
        Some(_) => free.map(|volume| volume.node),
        None => volumes.first().map(|volume| volume.node),
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::service::{Mode, TaskTemplate};
    use shoal_proto::task::TaskState;
    use shoal_proto::volume::Volume;

    use crate::fixture::{Fixture, data};

    #[test]
    fn a_task_that_begins_empty_beside_its_data_is_found() {
        let mut fixture = Fixture::new();
        let nodes = [fixture.node(), fixture.node()];
        let mut template = TaskTemplate::default();
        template.container.mounts.push(data("db"));
        let db = fixture.service_with("db", Mode::Replicated { replicas: 2 }, template);
        let id = fixture.ids.volume(fixture.now);
        fixture.put(Volume::new(id, "db", nodes[0], db.0));
        fixture.task(db, 1, Some(nodes[0]), TaskState::Assigned);
        assert!(fixture.chosen_badly().is_empty());
        fixture.task(db, 2, Some(nodes[1]), TaskState::Assigned);
        assert_eq!(fixture.chosen_badly(), ["volume"]);
        fixture.home(db, 1, nodes[0]);
        fixture.task(db, 2, Some(nodes[1]), TaskState::Assigned);
        assert!(fixture.chosen_badly().is_empty(), "each slot has its own");
    }

    #[test]
    fn a_volume_that_begins_in_the_same_step_is_there_for_other_services() {
        let mut fixture = Fixture::new();
        let nodes = [fixture.node(), fixture.node(), fixture.node()];
        let mut template = TaskTemplate::default();
        template.container.mounts.push(data("db"));
        let (owner, _) = fixture.service("owner", 2);
        let reader = fixture.service_with("reader", Mode::Replicated { replicas: 2 }, template);
        let id = fixture.ids.volume(fixture.now);
        fixture.put(Volume::new(id, "db", nodes[0], owner));
        let begins = [(1, owner, nodes[1]), (2, reader.0, nodes[2])];
        let found = begins.map(|(slot, whose, node)| {
            let waiting = fixture.task(reader, slot, None, TaskState::Pending);
            let mut task = fixture.read(waiting);
            (task.plan.node, task.status.state) = (Some(node), TaskState::Assigned);
            let volume = Volume::new(fixture.ids.volume(fixture.now), "db", node, whose);
            fixture
                .group(|group| {
                    group.put(task).put(volume);
                })
                .unwrap();
            fixture.chosen_badly()
        });
        assert_eq!(found, [vec![], vec!["volume"]]);
    }
}
