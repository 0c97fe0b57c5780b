//! Decides whether a replacement task may run concurrently with the task that it replaces.

use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{Service, TaskTemplate};
use shoal_proto::object::task::Task;
use shoal_proto::object::update::UpdateOrder;
use shoal_proto::spec::container::MountKind;

use super::moves::is_move;
use crate::state::State;
use crate::state::predicates::update_order;

/// Returns whether `next` may start before its predecessor has stopped. `reason` is the reason for the
/// replacement.
pub fn may_start_first(state: &State, service: &Service, next: &Task, reason: &Reason) -> bool {
    // A task that reuses its predecessor's reservation cannot overlap with it, regardless of the update
    // order. Job tasks never overlap, because duplicate work is worse than late work.
    if next.plan.inherits_from.is_some() || service.settings.mode.is_job() {
        return false;
    }
    if *reason == Reason::Updated {
        return update_order(service) == UpdateOrder::StartFirst;
    }
    let template = state.template_of(next);
    !is_move(reason) || template.is_some_and(|template| may_overlap(service, template))
}

/// Returns whether two tasks of this template may run at once during a move. A stop-first update order also
/// forbids overlap in a move if both tasks could write to the same data.
pub fn may_overlap(service: &Service, template: &TaskTemplate) -> bool {
    update_order(service) == UpdateOrder::StartFirst || !writes_data(template)
}

/// Returns whether the template has a writable mount that outlives the task: a named volume or a bind mount.
/// A bind-mounted directory may be shared between nodes.
pub fn writes_data(template: &TaskTemplate) -> bool {
    let mut mounts = template.container.mounts.iter();
    mounts.any(|mount| {
        let is_persistent = match &mount.kind {
            MountKind::Volume { name, .. } => !name.is_empty(),
            MountKind::Bind { .. } => true,
            MountKind::Tmpfs { .. } | MountKind::Image { .. } => false,
        };
        is_persistent && !mount.read_only
    })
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
        may_start_first(&fixture.state, service, &fixture.get_task(next), &reason)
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
        assert!(surges(UpdateOrder::StopFirst, |_| {}));
        assert!(!surges(UpdateOrder::StopFirst, mount_shared_volume));
        assert!(surges(UpdateOrder::StartFirst, mount_shared_volume));
        let mount_read_only = |template: &mut TaskTemplate| {
            mount_shared_volume(template);
            template.container.mounts[0].read_only = true;
        };
        assert!(surges(UpdateOrder::StopFirst, mount_read_only));
    }
}
