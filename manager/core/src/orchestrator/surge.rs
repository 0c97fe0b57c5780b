//! Decides whether a replacement task may run concurrently with the task that it replaces.

use shoal_proto::object::overlap::lasting_mount;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{Service, TaskTemplate};
use shoal_proto::object::task::Task;

use super::moves::is_move;
use crate::state::State;
use crate::state::predicates::handover;

/// Returns whether `next` may start before `old` has stopped. `reason` is the reason for the replacement.
pub fn may_start_first(
    state: &State,
    service: &Service,
    (old, next): (&Task, &Task),
    reason: &Reason,
) -> bool {
    // A task that reuses its predecessor's reservation cannot overlap with it, regardless of the update
    // order. Job tasks never overlap, because duplicate work is worse than late work.
    if next.plan.inherits_from.is_some() || service.settings.mode.is_job() {
        return false;
    }
    let handover = state
        .template_of(next)
        .map(|new| handover(state, service, old, new));
    if *reason == Reason::Updated {
        return handover.is_some_and(|handover| handover.update_obstacle().is_none());
    }
    !is_move(reason) || handover.is_some_and(|handover| handover.move_obstacle().is_none())
}

/// Returns whether the template has a writable mount that outlives the task. A bind-mounted directory may be shared
/// between nodes.
pub fn writes_data(template: &TaskTemplate) -> bool {
    lasting_mount(template).is_some()
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::reason::Reason;
    use shoal_proto::object::service::{SchedulingMode, TaskTemplate};
    use shoal_proto::object::task::{Task, TaskState};
    use shoal_proto::object::update::UpdateOrder;
    use shoal_proto::spec::container::MountKind;

    use super::may_start_first;
    use crate::fixture::{Fixture, volume_mount};

    /// Returns whether the replacement for a task on a drained node may overlap with that task.
    fn surges(order: UpdateOrder, change: impl FnOnce(&mut TaskTemplate)) -> bool {
        let mut fixture = Fixture::new();
        let (from, to) = (fixture.node(), fixture.node());
        let mut template = TaskTemplate::default();
        change(&mut template);
        let db = fixture.service_with("db", SchedulingMode::Replicated { replicas: 1 }, template);
        fixture.edit_service(db.id, |db| db.settings.update.order = order);
        let old = fixture.task(db, 1, Some(from), TaskState::Running);
        let reason = Reason::NodeDrained(from);
        let next = fixture.task_with(db, 1, Some(to), |next: &mut Task| {
            next.plan.replaces = Some(Box::new((old, reason.clone())));
        });
        let service = fixture.state.service(db.id).unwrap();
        may_start_first(
            &fixture.state,
            service,
            (&fixture.get_task(old), &fixture.get_task(next)),
            &reason,
        )
    }

    /// Mounts a volume that its driver makes available on every node.
    fn mount_shared_volume(template: &mut TaskTemplate) {
        let mut mount = volume_mount("data");
        if let MountKind::Volume { driver, .. } = &mut mount.kind {
            "nas".clone_into(driver);
        }
        template.container.mounts.push(mount);
    }

    #[test]
    fn drain_overlaps_writers_only_with_start_first() {
        assert!(surges(UpdateOrder::StopFirstInUpdates, |_| {}));
        assert!(!surges(UpdateOrder::StopFirstInUpdates, mount_shared_volume));
        assert!(surges(UpdateOrder::StartFirst, mount_shared_volume));
        let mount_read_only = |template: &mut TaskTemplate| {
            mount_shared_volume(template);
            template.container.mounts[0].read_only = true;
        };
        assert!(surges(UpdateOrder::StopFirstInUpdates, mount_read_only));
    }
}
