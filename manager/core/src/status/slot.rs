//! The health of one task and of one slot (one replica of a service).

use std::sync::Arc;

use shoal_proto::object::health::Health;
use shoal_proto::object::health::HealthState::{Down, Healthy, Unknown, Updating};
use shoal_proto::object::reason::{Obstacle, Reason};
use shoal_proto::object::task::{Task, TaskState, is_failed_run};
use shoal_proto::object::volume::{CopyProblem, describe_data};
use shoal_proto::time::Timestamp;

use super::StatusEvaluator;
use crate::orchestrator::context::ServiceContext;
use crate::orchestrator::moves::is_move;
use crate::orchestrator::{crash_loop, restart};
use crate::scheduler::volumes::task_copies;
use crate::state::predicates::{is_lost, is_unfinished};
use crate::text;

/// The time without a serving task after which a planned start or replacement counts as down.
pub(super) const INTERRUPTION_MAX_MS: u64 = 60_000;

impl StatusEvaluator<'_> {
    /// Returns `unknown`, with the reason, for an unfinished task whose node is down or removed. Returns
    /// `None` if the task's reported state is valid.
    pub(crate) fn unknown_task(&self, task: &Task) -> Option<Health> {
        let id = task.plan.node.filter(|_| is_unfinished(task))?;
        let node = self.state.node(id);
        let since = match node {
            Some(node) if is_lost(node) => node.status.since,
            Some(_) => return None,
            None => task.meta.updated_at,
        };
        let service = self.state.service(task.plan.service);
        let volume =
            service.and_then(|service| ServiceContext::new(self.state, service)?.pinning_volume(task));
        let reason = match (volume, node.map(|node| node.name())) {
            (Some(volume), Some(node)) => {
                format!("its {} is on node {node}, which is down", describe_data(volume))
            }
            (Some(volume), None) => format!("its {} is on a removed node", describe_data(volume)),
            (None, Some(node)) => format!("node {node} is down"),
            (None, None) => "its node was removed".to_owned(),
        };
        Some(Unknown.with_reason(reason, since))
    }

    /// Returns the health that a task's reported state implies.
    fn reported_health(&self, scope: &ServiceContext<'_>, task: &Task) -> Health {
        let status = &task.status;
        match status.state {
            TaskState::Running if status.healthy == Some(false) => {
                Down.with_reason(text::unhealthy_reason(task), status.since)
            }
            TaskState::Running if let Some(health) = self.wrong_copy(task) => health,
            TaskState::Complete if scope.service.settings.is_down_after_exit() => Down.with_reason(
                "its program exited with code 0, and is not restarted",
                status.since,
            ),
            TaskState::Complete if is_failed_run(task) => {
                Down.with_reason("its program exited with code 0 before it was ready", status.since)
            }
            TaskState::Running | TaskState::Complete | TaskState::Shutdown => {
                Healthy.with_reason("", status.since)
            }
            TaskState::Failed | TaskState::Rejected | TaskState::Orphaned => {
                Down.with_reason(text::reason(self.state, &restart::end_reason(task)), status.since)
            }
            _ => self
                .wrong_copy(task)
                .unwrap_or_else(|| self.starting_health(scope, task)),
        }
    }

    /// Returns `down` for a task that cannot start until an operator chooses a copy of its volume, or that runs on a
    /// stale one. A running task disproves any other problem.
    fn wrong_copy(&self, task: &Task) -> Option<Health> {
        task_copies(self.state, task, task.plan.node?).find_map(|volume| {
            let (problem, node) = (volume.problem()?, text::node_name(self.state, volume.node));
            if task.status.state == TaskState::Running && problem != CopyProblem::Stale {
                return None;
            }
            Some(Down.with_reason(
                format!("its volume {} {problem} on node {node}", volume.name),
                task.meta.created_at,
            ))
        })
    }

    /// Returns the health of a task that is not running yet.
    fn starting_health(&self, scope: &ServiceContext<'_>, task: &Task) -> Health {
        let since = task.meta.created_at;
        let explain = |reason: &Reason| text::reason(self.state, reason);
        let deadline_ms = scope.policy().progress_deadline_ms;
        let replaced_for = task.plan.replaces().map(|(_, reason)| reason);
        let predecessor = task.plan.replaces().and_then(|(id, _)| self.state.task(id));
        let follows_failure = predecessor.is_some_and(|old| is_failed_run(old));
        // A move gives a task that never ran no clean record, and no new deadline.
        let (first_attempt, earlier_failure) = self.unsuccessful_attempts(task);
        // The duration of a backup does not count against the deadline.
        let waiting_since = match replaced_for {
            Some(Reason::VolumeBackup(_)) => task.meta.updated_at,
            _ => first_attempt,
        };
        // Waiting for a dependency that can still be met, a volume move or a backup is normal. Any other pending
        // reason means that the task is stuck.
        match (task.plan.pending.as_deref(), replaced_for) {
            (Some(reason @ Reason::WaitsFor { obstacle: None, .. }), _) => {
                Updating.with_reason(explain(reason), since)
            }
            (_, Some(reason @ Reason::VolumeMoving(_))) => Updating.with_reason(explain(reason), since),
            (Some(Reason::NoSuitableNode(obstacles)), _) if let Some(volume) = awaited_backup(obstacles) => {
                Updating.with_reason(explain(&Reason::VolumeBackup(volume.clone())), since)
            }
            (Some(reason @ Reason::Displacing { .. }), _) if !replaced_for.is_some_and(is_failure) => {
                Updating.with_reason(explain(reason), since)
            }
            (Some(reason), _) => Down.with_reason(explain(reason), since),
            // A task that exits 0 and restarts after a delay is a periodic job.
            (
                None,
                Some(Reason::TaskEnded {
                    exit_code: Some(0), ..
                }),
            ) if !follows_failure => Healthy.with_reason("", since),
            // The stored reason would state that the node is still down.
            (None, Some(Reason::NodeDown(id))) if self.state.node(*id).is_some_and(|node| !is_lost(node)) => {
                let node = text::node_name(self.state, *id);
                Down.with_reason(
                    format!("a task is starting in place of one that was lost while node {node} was down"),
                    since,
                )
            }
            (None, Some(reason)) if is_failure(reason) => Down.with_reason(explain(reason), since),
            _ if let Some(failed) = earlier_failure => {
                Down.with_reason(explain(&restart::end_reason(failed)), failed.status.since)
            }
            _ if deadline_ms > 0 && waiting_since + deadline_ms <= self.now => {
                let reason = format!(
                    "a task has not started in {}; {}",
                    text::since(self.now, first_attempt),
                    task.status.message
                );
                Down.with_reason(reason.trim_end_matches("; "), since)
            }
            (None, Some(Reason::Updated)) if let Some(health) = self.interruption(task, predecessor) => {
                health
            }
            _ => Updating.with_reason("tasks are starting", since),
        }
    }

    /// Returns `down` if an update has stopped `old`, and `task` takes longer to start than an interruption should.
    fn interruption(&self, task: &Task, old: Option<&Arc<Task>>) -> Option<Health> {
        let old = old.filter(|old| old.status.running_since.is_some() && !is_unfinished(old))?;
        (old.status.since + INTERRUPTION_MAX_MS <= self.now).then(|| {
            let name = text::task_name(self.state, task);
            Down.with_reason(
                format!("the old task has stopped, and the new {name} is not ready"),
                old.status.since,
            )
        })
    }

    /// Follows the moves that led to `task`, as long as the moved tasks never ran. Returns the creation time of the first,
    /// and the failed task that it replaced, if any.
    fn unsuccessful_attempts<'t>(&'t self, task: &'t Task) -> (Timestamp, Option<&'t Task>) {
        let mut first = task;
        while let Some((id, reason)) = first.plan.replaces()
            && let Some(old) = self.state.task(id)
            && old.plan.revision == task.plan.revision
        {
            if matches!(old.status.state, TaskState::Failed | TaskState::Rejected) {
                return (first.meta.created_at, Some(old.as_ref()));
            }
            if !is_move(reason) || old.status.running_since.is_some() {
                break;
            }
            first = old;
        }
        (first.meta.created_at, None)
    }

    /// Returns the health of the slot that holds `tasks`, which are ordered oldest first. `None` if the slot
    /// holds only history.
    pub(super) fn slot_health(&self, scope: &ServiceContext<'_>, tasks: &[&Arc<Task>]) -> Option<Health> {
        let last = tasks.last()?;
        let active_tasks = || tasks.iter().filter(|task| task.plan.desired.wants_to_run());
        if active_tasks().next().is_none() {
            // A slot without an active task counts only if it has exhausted its restarts.
            let record = self.state.slot(last.plan.service, last.plan.slot)?;
            return restart::is_exhausted(&scope.service.settings.effective_restart(), record).then(|| {
                self.unknown_task(last)
                    .unwrap_or_else(|| match last.status.state {
                        TaskState::Shutdown => Down.with_reason(
                            "a task was stopped, and the restart policy allows no other",
                            last.status.since,
                        ),
                        _ => self.reported_health(scope, last),
                    })
            });
        }
        // An old task that still runs keeps the slot available. Otherwise the newest task explains it best.
        let task_health = active_tasks().rev().map(|task| self.task_health(scope, task));
        task_health.min_by_key(|health| health.state != Healthy)
    }

    /// Returns the health of a task that should run.
    fn task_health(&self, scope: &ServiceContext<'_>, task: &Task) -> Health {
        if let Some(unknown) = self.unknown_task(task) {
            return unknown;
        }
        let Some(crashes) = self.crash_loop(task) else {
            return self.reported_health(scope, task);
        };
        let own_end = (!is_unfinished(task)).then(|| restart::end_reason(task));
        let last_failure = own_end
            .as_ref()
            .or(task.plan.replaces().map(|(_, reason)| reason));
        // Without an exit code, the container may never have started, as after a failed pull.
        let verb = match last_failure {
            Some(Reason::TaskEnded { exit_code: None, .. }) => "failed",
            Some(_) if crash_loop::outside_streak_of(self.state, task).is_some() => "failed",
            _ => "crashed",
        };
        let detail = last_failure.map(|reason| format!(" ({})", text::reason(self.state, reason)));
        Down.with_reason(
            format!("{verb} {} times{}", crashes.count, detail.unwrap_or_default()),
            crashes.since,
        )
    }
}

/// Returns the volume whose backup keeps a task pending.
fn awaited_backup(obstacles: &[(Obstacle, u32)]) -> Option<&String> {
    obstacles.iter().find_map(|(obstacle, _)| match obstacle {
        Obstacle::VolumeBackup(volume) => Some(volume),
        _ => None,
    })
}

/// Returns whether a task was replaced because of a failure rather than a request.
const fn is_failure(reason: &Reason) -> bool {
    matches!(
        reason,
        Reason::TaskEnded { .. }
            | Reason::NodeDown(_)
            | Reason::NodeRemoved(_)
            | Reason::HostRebooted
            | Reason::EngineRestarted
            | Reason::ContainerGone
    )
}
