//! Decides whether a replacement task may run concurrently with the task that it replaces.

use shoal_proto::container::MountKind;
use shoal_proto::reason::Reason;
use shoal_proto::service::{Service, TaskTemplate};
use shoal_proto::task::Task;
use shoal_proto::update::UpdateOrder;

use super::moves::is_move;
use super::update::order_of;
use crate::state::State;

/// Returns whether `next` may start before its predecessor has stopped. `why` is the reason for the
/// replacement.
#[must_use]
pub fn may_run_beside(state: &State, service: &Service, next: &Task, why: &Reason) -> bool {
    // A task that reuses its predecessor's reservation cannot overlap with it, regardless of the update
    // order. Job tasks never overlap, because duplicate work is worse than late work.
    if next.plan.inherits.is_some() || service.settings.mode.is_job() {
        return false;
    }
    if *why == Reason::Updated {
        return order_of(service) == UpdateOrder::StartFirst;
    }
    let template = state.template_of(next);
    !is_move(why) || template.is_some_and(|template| may_overlap(service, template))
}

/// Returns whether two tasks of this template may run at once during a move. A stop-first update order also
/// forbids overlap in a move if both tasks could write to the same data.
#[must_use]
pub fn may_overlap(service: &Service, template: &TaskTemplate) -> bool {
    order_of(service) == UpdateOrder::StartFirst || !writes_data(template)
}

/// Returns whether the template has a writable mount that outlives the task: a named volume or a bind mount.
/// A bind-mounted directory may be shared between nodes.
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

    /// Returns whether the replacement for a task on a drained node may overlap with that task.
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

    /// Mounts a volume that its driver makes available on every node.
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
