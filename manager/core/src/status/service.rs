//! Derives a service's task counts and health from its slots (replicas) and its rollout.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_proto::object::health::HealthState::{Degraded, Down, Healthy, Paused, Stopped, Unknown, Updating};
use shoal_proto::object::health::{Health, ServiceHealth};
use shoal_proto::object::reason::Obstacle;
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::{SchedulingMode, Service, SlotKey};
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::object::update::RolloutState;

use super::StatusEvaluator;
use super::slot::INTERRUPTION_MAX_MS;
use crate::orchestrator::context::ServiceContext;
use crate::orchestrator::job;
use crate::orchestrator::slot::{live_tasks, tasks_by_slot};
use crate::scheduler::needs_node;
use crate::state::predicates::{accepts_connections, is_running, running_traits};
use crate::text;

/// The task counts and the health of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceStatus {
    /// Tasks that should run. For a global service, nodes that are down do not count.
    pub desired: u64,
    /// Tasks that run on nodes that are up.
    pub running: u64,
    /// Tasks that exited 0. For a job, the completed slots of its newest run.
    pub completed: u64,
    /// The health, and the slot counts behind it.
    pub health: ServiceHealth,
}

impl StatusEvaluator<'_> {
    /// Returns the task counts and the health of a service.
    pub fn service(&self, service: &Arc<Service>) -> ServiceStatus {
        let mut status = self.service_without_routes(service);
        if status.health.health.state == Healthy
            && status.desired > 0
            && let Some(problem) = self.route_problem(service)
        {
            status.health.health = problem;
        }
        status
    }

    /// Like [`Self::service`], for callers that report each route by itself.
    pub(crate) fn service_without_routes(&self, service: &Arc<Service>) -> ServiceStatus {
        let Some(scope) = ServiceContext::new(self.state, service) else {
            return ServiceStatus::default();
        };
        let tasks = live_tasks(service, &tasks_by_slot(self.state, service.id));
        // Group the tasks by slot. The extra tasks of a canary or blue-green release are left out.
        let slots = || tasks.chunk_by(|task, next| task.plan.slot == next.plan.slot);
        let count =
            |predicate: &dyn Fn(&Task) -> bool| tasks.iter().filter(|task| predicate(task)).count() as u64;
        let count_slots = |predicate: &dyn Fn(&Task) -> bool| {
            slots()
                .filter(|slot| slot.iter().any(|task| predicate(task)))
                .count() as u64
        };
        let is_active_and_current =
            |task: &Task| task.plan.desired.wants_to_run() && scope.is_up_to_date(task);
        let desired = match service.settings.mode {
            SchedulingMode::Replicated { replicas } => replicas,
            SchedulingMode::ReplicatedJob {
                max_concurrent: 0,
                total_completions,
            } => total_completions,
            SchedulingMode::ReplicatedJob { max_concurrent, .. } => max_concurrent,
            SchedulingMode::Global if service.is_stopped() => 0,
            SchedulingMode::Global => self.count_global_slots(&scope, &tasks),
            SchedulingMode::GlobalJob => count_slots(&|task| task.plan.desired.wants_to_run()),
        };
        let mut slot_health: Vec<Health> = Vec::with_capacity(tasks.len());
        let mut updated = 0;
        for slot in slots() {
            let health = self.slot_health(&scope, slot);
            updated += u64::from(self.is_slot_updated(&scope, slot, health.as_ref()));
            slot_health.extend(health);
        }
        let available = slot_health.iter().filter(|slot| slot.state == Healthy).count() as u64;
        let canaries = self.serving_canaries(service);
        let health = match (&service.job, &service.runs) {
            _ if service.is_stopped() => Stopped.with_reason("", service.meta.updated_at),
            (Some(job), Some(runs)) => self.scheduled_health(job, runs, &slot_health),
            (Some(job), None) => self.job_health(job, &slot_health),
            (None, _) => {
                let health = self.combined_health(&scope, &slot_health, (available, canaries), desired);
                let health = match health.state {
                    Updating if available + canaries == 0 => self.overdue_start(&tasks).unwrap_or(health),
                    _ => health,
                };
                self.unless_together(&scope, self.unless_unproven(health, &tasks), &tasks)
            }
        };
        let with_canaries = |live: u64| live + canaries.min(desired.saturating_sub(live));
        ServiceStatus {
            desired,
            running: with_canaries(count(&|task| is_running(self.state, task))),
            completed: if service.settings.mode.is_job() {
                count_slots(&|task| job::is_completion_record(self.state, task))
            } else {
                count(&|task| task.status.state == TaskState::Complete)
            },
            health: ServiceHealth {
                health: self.unknown_if_stale(self.unless_writing(service, health)),
                available: with_canaries(available),
                updated,
                crashing: count_slots(&|task| is_active_and_current(task) && self.crash_loop(task).is_some()),
                traits: running_traits(self.state, service),
            },
        }
    }

    /// Returns `down` if a task has been starting for a minute longer than its `start_period`. The time of an image pull
    /// does not count. Only the leader knows when a task began to start.
    fn overdue_start(&self, tasks: &[&Arc<Task>]) -> Option<Health> {
        tasks.iter().find_map(|task| {
            let progress = self.seen?.progress(task.id)?;
            let check = self.state.template_of(task)?.container.health.as_ref();
            let due_at = progress.since + check.map_or(0, |check| check.start_period_ms);
            let is_starting = progress.state == TaskState::Starting && task.plan.desired.wants_to_run();
            (is_starting && due_at + INTERRUPTION_MAX_MS <= self.now).then(|| {
                let name = text::task_name(self.state, task);
                Down.with_reason(
                    format!("no task serves, and {name} has started but is not ready"),
                    due_at,
                )
            })
        })
    }

    /// Replaces `healthy` with `updating` while a task has yet to outlast a crashed one.
    fn unless_unproven(&self, health: Health, tasks: &[&Arc<Task>]) -> Health {
        let unproven = tasks
            .iter()
            .find(|task| health.state == Healthy && self.is_unproven(task));
        unproven.map_or(health, |task| {
            let name = text::task_name(self.state, task);
            Updating.with_reason(
                format!("{name} crashed, and its new task has yet to run for longer"),
                task.status.since,
            )
        })
    }

    /// Replaces `healthy` while a task breaks an `apart_from` rule: with `updating` if it can move, and else with `degraded`.
    fn unless_together(&self, scope: &ServiceContext<'_>, health: Health, tasks: &[&Arc<Task>]) -> Health {
        let broken = tasks
            .iter()
            .find_map(|task| Some((task, scope.broken_rule(task)?)));
        let Some((task, Obstacle::ApartFrom { service, .. })) = broken.filter(|_| health.state == Healthy)
        else {
            return health;
        };
        let slot = || self.state.tasks_of_slot(task.plan.service, task.plan.slot);
        let is_stuck = scope.pinning_volume(task).is_some() || slot().any(|next| needs_node(next));
        let since = slot().map(|task| task.meta.created_at).max().unwrap_or_default();
        let reason = format!(
            "{} is not yet apart from {service}",
            text::task_name(self.state, task)
        );
        if is_stuck { Degraded } else { Updating }.with_reason(reason, since)
    }

    /// Counts the new tasks of a release that receive connections. They stand in for missing live tasks.
    fn serving_canaries(&self, service: &Service) -> u64 {
        if service
            .unpromoted_release()
            .is_none_or(|release| release.weight == 0)
        {
            return 0;
        }
        let is_serving = |task: &&Arc<Task>| {
            service.role_of(&task.plan) == TaskRole::Preview
                && accepts_connections(task)
                && is_running(self.state, task)
        };
        self.state.tasks_of_service(service.id).filter(is_serving).count() as u64
    }

    /// Returns the time left in the timed pause of the service's release, or in the standby of its old set.
    pub fn release_left_ms(&self, service: &Service) -> Option<u64> {
        let deadline = service
            .release
            .as_ref()?
            .deadline(service.settings.update.monitor_ms)?;
        Some(deadline.ms_since(self.now))
    }

    /// Describes the service's release, such as `canary step 1/2, 5% of connections, 1m30s left`.
    pub fn describe_release(&self, service: &Service) -> Option<String> {
        Some(service.release.as_ref()?.describe(self.release_left_ms(service)))
    }

    /// Returns whether the service has the desired number of healthy tasks of its desired revision.
    pub fn is_converged(&self, service: &Arc<Service>) -> bool {
        let status = self.service_without_routes(service);
        // A slot that a scale-down is removing has lost the record of its crashes, and must not stand in for another.
        let is_on_trial = |task: &Arc<Task>| task.plan.revision == service.revision && self.is_unproven(task);
        status.health.updated >= status.desired
            && (status.running <= status.desired || !self.state.tasks_of_service(service.id).any(is_on_trial))
    }

    /// Returns whether a slot would be available without the tasks of other revisions. `health` is the slot's
    /// health with all of its tasks.
    fn is_slot_updated(
        &self,
        scope: &ServiceContext<'_>,
        tasks: &[&Arc<Task>],
        health: Option<&Health>,
    ) -> bool {
        let must_move =
            |task: &Task| scope.broken_rule(task).is_some() && scope.pinning_volume(task).is_none();
        if tasks
            .iter()
            .any(|task| must_move(task) || (scope.is_up_to_date(task) && self.is_unproven(task)))
        {
            return false;
        }
        if tasks.iter().all(|task| scope.is_up_to_date(task)) {
            return health.is_some_and(|health| health.state == Healthy);
        }
        let mut current = tasks.to_vec();
        current.retain(|task| scope.is_up_to_date(task));
        self.slot_health(scope, &current)
            .is_some_and(|health| health.state == Healthy)
    }

    /// Counts the desired slots of a global service. Includes slots that the leader has yet to fill, so that
    /// a new service does not look complete.
    fn count_global_slots(&self, scope: &ServiceContext<'_>, tasks: &[&Arc<Task>]) -> u64 {
        let wanted = tasks
            .iter()
            .filter(|task| task.plan.desired.wants_to_run() && self.unknown_task(task).is_none());
        let mut slots: BTreeSet<SlotKey> = wanted.map(|task| task.plan.slot).collect();
        slots.extend(job::eligible_nodes(scope).map(|node| SlotKey::Node(node.id)));
        slots.len() as u64
    }

    /// Returns the health of a service that is not a job, from the health of its slots and its rollout.
    fn combined_health(
        &self,
        scope: &ServiceContext<'_>,
        slots: &[Health],
        (available, canaries): (u64, u64),
        desired: u64,
    ) -> Health {
        let lacks_replicas = available < desired || (scope.is_global() && available == 0);
        // For a global service, a slot on a lost node counts against the node, unless no other slot is left.
        let is_broken = |slot: &&Health| {
            slot.state == Down || (slot.state == Unknown && (!scope.is_global() || desired == 0))
        };
        let broken = slots.iter().filter(|slot| lacks_replicas && is_broken(slot));
        let first_broken = broken.clone().min_by_key(|slot| slot.since);
        // A failed update may be the reason why a global service has no node.
        let update = (self.rollout_health(scope))
            .filter(|update| desired > 0 || (scope.is_global() && update.state == Paused));
        // In order of precedence: down, paused rollout, degraded, running rollout, starting, healthy.
        match (first_broken, update) {
            (Some(slot), _) if canaries > 0 => Degraded.with_reason(
                format!(
                    "the canary serves, and {available} of {desired} old tasks are available: {}",
                    slot.reason
                ),
                slot.since,
            ),
            (Some(slot), _) if available == 0 => {
                // The service was only degraded until its last slot broke.
                let since = broken.map(|slot| slot.since).fold(slot.since, Ord::max);
                Down.with_reason(&slot.reason, since)
            }
            (_, Some(update)) if update.state == Paused => update,
            (Some(slot), _) => Degraded.with_reason(
                format!("{available} of {desired} tasks are available: {}", slot.reason),
                slot.since,
            ),
            (None, Some(update)) => update,
            (None, None) if available < desired => {
                let starting = slots.iter().find(|slot| slot.state == Updating).cloned();
                starting.unwrap_or_else(|| {
                    Updating.with_reason("tasks are starting", scope.service.meta.updated_at)
                })
            }
            (None, None) if scope.is_global() && desired == 0 && available == 0 => {
                Down.with_reason("no node is eligible", scope.service.meta.updated_at)
            }
            (None, None) => {
                let since = slots.iter().map(|slot| slot.since).max();
                Healthy.with_reason("", since.unwrap_or(scope.service.meta.updated_at))
            }
        }
    }

    /// Returns the health implied by an unfinished update or rollback.
    fn rollout_health(&self, scope: &ServiceContext<'_>) -> Option<Health> {
        let rollout = scope.service.rollout.as_ref()?;
        let (state, verb, since) = match rollout.state {
            RolloutState::Completed => return None,
            RolloutState::Running => (Updating, "is in progress", None),
            // A manual pause is a planned part of a release.
            RolloutState::Paused if scope.service.awaits_promotion() => (Updating, "is in progress", None),
            RolloutState::Paused => (Paused, "has stopped", rollout.ended_at),
        };
        let (kind, revision) = (text::rollout_kind(rollout.direction), scope.desired.number);
        let cause = text::because(self.state, rollout.reason.as_ref());
        let reason = match self.describe_release(scope.service) {
            Some(release) => format!("service revision {revision}: {release}{cause}"),
            None => format!("the {kind} to service revision {revision} {verb}{cause}"),
        };
        Some(state.with_reason(reason, since.unwrap_or(rollout.started_at)))
    }
}
