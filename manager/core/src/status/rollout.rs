//! The facts about a rollout that clients display, and that no stored field holds.

use std::sync::Arc;

use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::Service;
use shoal_proto::object::task::Task;
use shoal_proto::object::update::RolloutState;

use super::{ServiceStatus, StatusEvaluator};
use crate::orchestrator::context::ServiceContext;
use crate::orchestrator::crash_record;
use crate::orchestrator::release::switch;
use crate::state::predicates::{is_running, lost_since, policy_of, rollout_state};

impl StatusEvaluator<'_> {
    /// Returns the time left in the monitor period, if all slots are up to date and still monitored. That is the case at the
    /// end of a rollout, for a service that has never had a good revision, for a new template that has crashed, and after a
    /// start from zero replicas. Zero means that the period is over, but the leader has not accepted the tasks yet.
    pub fn monitor_left_ms(&self, service: &Arc<Service>, status: &ServiceStatus) -> Option<u64> {
        let monitor_ms = policy_of(service).monitor_ms;
        let has_own_progress = service.job.is_some() || service.unpromoted_release().is_some();
        if monitor_ms == 0 || has_own_progress || status.health.updated < status.desired {
            return None;
        }
        let scope = ServiceContext::new(self.state, service)?;
        let is_monitored = |task: &&Arc<Task>| {
            task.plan.desired.wants_to_run()
                && is_running(self.state, task)
                && service.role_of(&task.plan) == TaskRole::Live
                && scope.is_up_to_date(task)
        };
        let tasks: Vec<_> = self
            .state
            .tasks_of_service(service.id)
            .filter(is_monitored)
            .collect();
        let started_at = tasks.iter().filter_map(|task| task.status.running_since).max()?;
        let promoted_at = service.release.as_ref().map(|release| release.since);
        let left_ms = (started_at.max(promoted_at.unwrap_or_default()) + monitor_ms).ms_since(self.now);
        let is_on_trial = service.good_revision.is_none()
            || (scope.has_new_template()
                && tasks
                    .iter()
                    .any(|task| crash_record::of(self.state, task).is_some()));
        // No revision becomes good while a slot waits for its node.
        let is_lost =
            |task: &Arc<Task>| task.plan.desired.wants_to_run() && lost_since(self.state, task).is_some();
        let is_undecided = match is_on_trial {
            true => left_ms > 0 || !self.state.tasks_of_service(service.id).any(is_lost),
            false => left_ms > 0 && follow_scale(service, &tasks),
        };
        // Slots whose task has completed need no monitoring.
        let is_new = is_undecided && tasks.len() as u64 >= status.desired;
        (is_new || rollout_state(service) == RolloutState::Running).then_some(left_ms)
    }

    /// Returns whether the rollback of a promoted release would be a rolling one, because too few standby tasks serve.
    pub fn lacks_standby(&self, service: &Service) -> bool {
        let is_promoted = service.unpromoted_release().is_none();
        let old = service.old_set_revision().filter(|_| is_promoted);
        old.and_then(|id| self.state.revision(id)).is_some_and(|old| {
            let mut after = service.clone();
            switch::end_for_rollback(self.state, &mut after, old.digest);
            after.live_set == service.live_set
        })
    }
}

/// Returns whether all `tasks` were created after the service's last scale, with no update since.
fn follow_scale(service: &Service, tasks: &[&Arc<Task>]) -> bool {
    service
        .settings_changed_at
        .get("replicas")
        .is_some_and(|scaled_at| {
            let rollout = service.rollout.as_ref();
            rollout.is_none_or(|rollout| rollout.started_at < *scaled_at)
                && tasks.iter().all(|task| task.meta.created_at >= *scaled_at)
        })
}
