//! The progress deadline of a rollout (a rolling update or rollback).
//!
//! A slot (one replica) counts as failed if its new task is not running in time, so a stalled update triggers
//! the failure action. The deadline is computed from stored timestamps and from the agent's last progress
//! report, which the leader keeps in memory in `draft.seen`. In a slot, `main` is the current task and `next`
//! its replacement.

use shoal_proto::object::service::TaskTemplate;
use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::time::Timestamp;

use super::super::slot::SlotTasks;
use super::super::{blame, depends};
use super::RolloutProgress;
use crate::draft::Draft;
use crate::scheduler::data::TaskData;
use crate::scheduler::volumes::held_volume;
use crate::state::predicates::{awaits_confirmation, is_starting, is_unfinished};
use crate::text::duration;

impl<'a> RolloutProgress<'_, 'a> {
    /// Returns whether the slot has missed its deadline. Records the slot if so, and otherwise records the
    /// deadline for a wake-up.
    pub(super) fn check_deadline(&mut self, slot_tasks: &SlotTasks<'a>, draft: &Draft<'_>) -> bool {
        let Some(at) = self.deadline(slot_tasks, draft) else {
            return false;
        };
        if at <= draft.now {
            self.overdue.push(slot_tasks.key);
            return true;
        }
        self.next_deadline = Some(self.next_deadline.map_or(at, |earlier| earlier.min(at)));
        false
    }

    /// Returns the time by which the slot's new task must be running. Returns `None` if no deadline applies,
    /// or while a dependency, a backup or the stop gate holds the task back.
    fn deadline(&self, slot_tasks: &SlotTasks<'a>, draft: &Draft<'_>) -> Option<Timestamp> {
        let rollout = self.scope.running_rollout()?;
        let deadline_ms = Some(self.scope.policy().progress_deadline_ms).filter(|ms| *ms > 0)?;
        let task = self.starting_task(slot_tasks)?;
        let waits_for_dependency =
            depends::blocks_revision(self.scope.state, self.scope.service.id, task.plan.revision);
        let (state, template) = (self.scope.state, self.scope.state.template_of(task)?);
        let data = TaskData::of_task(state, task, template);
        let waits_for_backup = held_volume(data, task.plan.node).is_some();
        let is_prepared = task.plan.desired == DesiredState::Ready && task.status.state == TaskState::Ready;
        if waits_for_dependency || waits_for_backup || (is_prepared && slot_tasks.is_running()) {
            return None;
        }
        let is_restoring = blame::is_restoring(self.scope, task);
        if is_restoring && blame::waits_for_node_or_registry(task) {
            return None;
        }
        let predecessor = task.plan.replaces();
        let predecessor = predecessor.and_then(|(predecessor, _)| self.scope.state.task(predecessor));
        // The deadline counts from the latest of these times.
        let start_times = [
            Some(task.meta.created_at),
            Some(rollout.started_at),
            rollout.resumed_at,
            is_restoring.then_some(task.status.since),
            task.plan.start_after().map(|(since, delay_ms)| since + delay_ms),
            // The time that the old task takes to stop does not count.
            self.old_task_deadline(slot_tasks),
            predecessor
                .filter(|predecessor| !is_unfinished(predecessor))
                .map(|predecessor| predecessor.status.since),
            last_progress_at(draft, task),
            (task.status.running_since).map(|since| since + task.plan.trial_ms),
            data.volumes()
                .filter_map(|name| state.backup_series(name)?.released_at)
                .max(),
        ];
        Some(start_times.into_iter().flatten().max()? + deadline_ms + declared_start_ms(template))
    }

    /// Returns the slot's up-to-date replacement task if it has yet to start or to be confirmed, and is not on a lost node.
    fn starting_task(&self, slot_tasks: &SlotTasks<'a>) -> Option<&'a Task> {
        let newest = slot_tasks.next.or(slot_tasks.main)?;
        let is_replacement = newest.plan.replaces.is_some() || self.scope.began_empty();
        let is_unproven = is_starting(newest) || awaits_confirmation(self.scope.state, newest);
        let is_new_task = is_replacement && is_unproven && self.scope.is_up_to_date(newest);
        (is_new_task && !self.on_lost_node(newest)).then_some(newest)
    }

    /// Returns an error message for the first slot that missed its deadline.
    pub(super) fn deadline_error(&self, draft: &Draft<'_>) -> Option<String> {
        let slot_tasks = self.slots.get(self.overdue.first()?)?;
        let task = self.starting_task(slot_tasks)?;
        let progress = draft.seen.and_then(|seen| seen.progress(task.id));
        let progress = progress
            .map(|progress| progress.message.clone())
            .filter(|message| !message.is_empty());
        let pending = task.plan.pending.as_deref().map(ToString::to_string);
        let reason = pending
            .or(progress)
            .unwrap_or_else(|| match task.status.message.as_str() {
                "" => format!("the task is {}", task.status.state),
                message => message.to_owned(),
            });
        let start_ms = self
            .scope
            .state
            .template_of(task)
            .map_or(0, |template| declared_start_ms(template));
        let time = duration(self.scope.policy().progress_deadline_ms + start_ms);
        Some(format!("no progress for {time}: {reason}"))
    }
}

/// Returns the time that the health check allows a task to start. The deadline begins after it.
fn declared_start_ms(template: &TaskTemplate) -> u64 {
    let check = template.container.health.as_ref();
    check.map_or(0, |check| check.start_period_ms)
}

/// Returns the time of the agent's last progress report for an assigned task. Reports are kept only in
/// memory, so the result is never earlier than the start of this leader's term.
pub(crate) fn last_progress_at(draft: &Draft<'_>, task: &Task) -> Option<Timestamp> {
    let seen = draft.seen.filter(|_| task.plan.node.is_some())?;
    let progress = seen.progress(task.id).map(|progress| progress.changed_at);
    progress.max(Some(seen.leader_since()))
}
