//! Whether the new task of a slot may run beside the old one, or only when that has stopped. Looks only.

use shoal_proto::container::MountKind;
use shoal_proto::reason::Reason;
use shoal_proto::service::{Service, TaskTemplate};
use shoal_proto::task::Task;
use shoal_proto::update::UpdateOrder;

use super::moves::is_move;
use super::update::order_of;
use crate::state::State;

/// Whether a task may run before the one has stopped that it replaces for this reason.
#[must_use]
pub fn may_run_beside(state: &State, service: &Service, next: &Task, why: &Reason) -> bool {
    // A task that shares its predecessor's place cannot run beside it, whatever the order asked for. And work that is
    // done twice at once is worse than work that is done later.
    if next.plan.inherits.is_some() || service.settings.mode.is_job() {
        return false;
    }
    if *why == Reason::Updated {
        return order_of(service) == UpdateOrder::StartFirst;
    }
    let template = state.template_of(next);
    !is_move(why) || template.is_some_and(|template| may_overlap(service, template))
}

/// Whether two tasks of this content may run at once while one leaves its node. A service that stops first in an
/// update is taken at its word where both would write to the same data.
#[must_use]
pub fn may_overlap(service: &Service, template: &TaskTemplate) -> bool {
    order_of(service) == UpdateOrder::StartFirst || !writes_data(template)
}

/// Whether tasks of this content write to something that outlives them: a volume with a name, or a folder of the
/// host, which may well be the same one on every node.
#[must_use]
pub fn writes_data(template: &TaskTemplate) -> bool {
    let mut mounts = template.container.mounts.iter();
    mounts.any(|mount| {
        let kept = match &mount.kind {
            MountKind::Volume { name, .. } => !name.is_empty(),
            MountKind::Bind { .. } => true,
            MountKind::Tmpfs { .. } | MountKind::Image { .. } => false,
        };
        kept && !mount.read_only
    })
}

#[cfg(test)]
mod tests {
    use shoal_proto::container::MountKind;
    use shoal_proto::reason::Reason;
    use shoal_proto::service::{Mode, TaskTemplate};
    use shoal_proto::task::{Task, TaskState};
    use shoal_proto::update::UpdateOrder;

    use super::may_run_beside;
    use crate::fixture::{Fixture, data};

    /// Whether the task that is made for a drain may run beside the one that it replaces.
    fn surges(order: UpdateOrder, change: impl FnOnce(&mut TaskTemplate)) -> bool {
        let mut fixture = Fixture::new();
        let (from, to) = (fixture.node(), fixture.node());
        let mut template = TaskTemplate::default();
        change(&mut template);
        let db = fixture.service_with("db", Mode::Replicated { replicas: 1 }, template);
        fixture.edit_service(db.0, |db| db.settings.update.order = order);
        let old = fixture.task(db, 1, Some(from), TaskState::Running);
        let why = Reason::NodeDrained(from);
        let next = fixture.task_with(db, 1, Some(to), |next: &mut Task| {
            next.plan.replaces = Some(Box::new((old, why.clone())));
        });
        let service = fixture.state.service(db.0).unwrap();
        may_run_beside(&fixture.state, service, &fixture.read(next), &why)
    }

    /// Data of a driver that brings it to every node.
    fn shared(template: &mut TaskTemplate) {
        let mut mount = data("data");
        if let MountKind::Volume { driver, .. } = &mut mount.kind {
            "nas".clone_into(driver);
        }
        template.container.mounts.push(mount);
    }

    #[test]
    fn a_drain_lets_no_two_tasks_write_to_the_same_data_unless_the_order_says_so() {
        assert!(surges(UpdateOrder::StopFirst, |_| {}));
        assert!(!surges(UpdateOrder::StopFirst, shared));
        assert!(surges(UpdateOrder::StartFirst, shared));
        let reads = |template: &mut TaskTemplate| {
            shared(template);
            template.container.mounts[0].read_only = true;
        };
        assert!(surges(UpdateOrder::StopFirst, reads));
    }
}
