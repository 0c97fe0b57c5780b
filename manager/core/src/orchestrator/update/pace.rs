//! The default pace of an update, which lets a new version prove itself before the old one is given up.
//!
//! A task has *outlasted* the monitor period once it has run that long, and its agent has confirmed that it still
//! serves. With three replicas and a health check:
//!
//! ```text
//! web.1  old ────────────────────┤
//!        new   ├─ monitor period ─────────────────────────
//! web.2  old ─────────────────────────┤
//!        new                      ├───────────────────────
//! web.3  old ──────────────────────────────┤
//!        new                           ├─ monitor period ─ complete
//! ```
//!
//! Without a health check, every old task stays as long as that of `web.1`. A rollback has this pace too, unless it
//! returns to the good template, as an automatic one does.

use std::sync::Arc;

use shoal_proto::object::task::Task;
use shoal_proto::object::update::UpdateOrder;
use shoal_proto::spec::resources::Resources;
use shoal_proto::time::Timestamp;

use super::RolloutProgress;
use crate::draft::Draft;
use crate::orchestrator::context::ServiceContext;
use crate::orchestrator::slot::SlotTasks;
use crate::state::predicates::{is_serving, update_order};

/// Returns whether `old` keeps serving beside its replacement `new`, which serves too. Requests a reconcile for the end of that time.
pub(in crate::orchestrator) fn keeps_old_task(
    draft: &mut Draft<'_>,
    scope: &ServiceContext<'_>,
    old: &Task,
    new: &Task,
) -> bool {
    if update_order(scope.service) != UpdateOrder::Auto
        || !is_on_trial(scope)
        || !is_serving(scope.state, old)
    {
        return false;
    }
    let Some(until) = monitored_until(scope, new) else {
        return false;
    };
    let now = draft.now;
    let mut tasks = scope.state.tasks_of_service(scope.service.id);
    let is_proven = has_outlasted(scope, new, now)
        || (new.status.healthy.is_some() && tasks.any(|task| has_outlasted(scope, task, now)));
    if !is_proven && until > now {
        draft.wake_by(until);
    }
    !is_proven
}

fn has_outlasted(scope: &ServiceContext<'_>, task: &Task, now: Timestamp) -> bool {
    !task.status.is_unconfirmed && monitored_until(scope, task).is_some_and(|until| until <= now)
}

fn is_on_trial(scope: &ServiceContext<'_>) -> bool {
    scope.risky_rollout().is_some() && scope.has_new_template()
}

/// Returns the end of the monitor period of a task that serves with the desired template.
fn monitored_until(scope: &ServiceContext<'_>, task: &Task) -> Option<Timestamp> {
    let is_new = scope.has_desired_template(task.plan.revision) && is_serving(scope.state, task);
    Some(task.status.running_since.filter(|_| is_new)? + scope.policy().monitor_ms)
}

impl RolloutProgress<'_, '_> {
    /// Returns whether a slot's new task has taken over, so that the next slot need not wait for the old task to drain and
    /// stop. It does wait if it may need that task's place.
    pub(super) fn has_handed_over(&self, slot: &SlotTasks<'_>) -> bool {
        let (scope, template) = (self.scope, &self.scope.desired.template);
        let needs_place = template.resources.reservations != Resources::default()
            || !template.generic.is_empty()
            || template.placement.max_replicas_per_node > 0
            || template.placement.max_skew > 0;
        let is_new = |task: &Arc<Task>| monitored_until(scope, task).is_some();
        update_order(scope.service) == UpdateOrder::Auto
            && !needs_place
            && slot.live().any(is_new)
            && slot
                .live()
                .all(|task| is_new(task) || task.plan.connection_drain.is_some())
    }

    /// Returns whether the next batch must wait for the first one to outlast the monitor period. A task that has failed or is
    /// lost holds up nothing here, because the failure budget decides about those.
    pub(super) fn awaits_first_batch(&self, draft: &mut Draft<'_>) -> bool {
        let (scope, policy) = (self.scope, self.scope.policy());
        if !policy.watches_first_batch || !self.begun || !is_on_trial(scope) {
            return false;
        }
        let tasks = self.slots.values().flat_map(|slot| slot.live());
        let (now, serving) = (
            draft.now,
            tasks.filter(|task| monitored_until(scope, task).is_some()),
        );
        let (outlasted, monitored): (Vec<_>, Vec<_>) =
            serving.partition(|task| has_outlasted(scope, task, now));
        if outlasted.len() as u64 >= policy.parallelism {
            return false;
        }
        let ends = monitored.iter().filter_map(|task| monitored_until(scope, task));
        if let Some(end) = ends.filter(|end| *end > now).min() {
            draft.wake_by(end);
        }
        self.in_progress > 0 || !monitored.is_empty()
    }
}
