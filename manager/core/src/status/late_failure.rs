//! Traces crashes to the update that preceded them, after the monitor period has let that update complete.
//!
//! ```text
//! update ends ── under 15 min ──► crash ── under 15 min ──► crash ──► a task outlasts the crashed ones
//!                                 └───────────────── late failure ──┘
//! ```
//!
//! Nothing is rolled back for a late failure, because the new version may have changed its data by then.

use shoal_proto::object::service::{Service, Slot, TaskTemplate};
use shoal_proto::object::task::Task;
use shoal_proto::object::update::{RolloutDirection, RolloutState};

use super::StatusEvaluator;
use super::crash::{LOOP_RECOVERY_MIN_MS, was_killed};
use crate::orchestrator::crash_loop::{outlasting_ms, run_ms};
use crate::state::predicates::{has_crashed, has_started};

/// The longest time without a crash after which the update is still the suspect. It exceeds the longest backoff.
const QUIET_MAX_MS: u64 = 15 * 60_000;

impl<'a> StatusEvaluator<'a> {
    /// Returns the latest crashed task if the service has been crashing since its last update, which has completed.
    pub(crate) fn late_failure(&self, service: &Service) -> Option<&'a Task> {
        let rollout = service.rollout.as_ref().filter(|rollout| {
            rollout.direction == RolloutDirection::Update && rollout.state == RolloutState::Completed
        })?;
        let completed_at = rollout.ended_at.filter(|_| !service.settings.mode.is_job())?;
        let began_with_update = |slot: &Slot, last: &Task| {
            let ends = slot.attempts.iter().copied().chain([last.status.since]);
            let starts = [completed_at].into_iter().chain(ends.clone());
            starts
                .zip(ends)
                .all(|(start, end)| end.ms_since(start) <= QUIET_MAX_MS)
        };
        // A slot keeps only its latest attempts, so the stack's record stands in for the first ones.
        let is_recorded = || {
            let stack = service.stack.and_then(|id| self.state.stack(id));
            stack.is_some_and(|stack| stack.revisions.iter().any(|it| it.has_left_crashing(service)))
        };
        let slots = self.state.slots_of(service.id);
        let crashes = slots.filter_map(|slot| {
            let last = self.unrecovered_crash(service, slot)?;
            (began_with_update(slot, last) || is_recorded()).then_some(last)
        });
        let last = crashes.max_by_key(|task| task.status.since)?;
        // A restart is no new version.
        let version = |id| {
            let template = TaskTemplate::clone(&self.state.revision(id)?.template);
            Some(TaskTemplate {
                force_update: 0,
                ..template
            })
        };
        (version(rollout.from)? != version(service.revision)?).then_some(last)
    }

    /// Returns a task that failed soon after the service was created, and that the restart policy does not replace.
    pub(crate) fn failure_after_creation(&self, service: &Service) -> Option<&'a Task> {
        if service.rollout.is_some() || service.settings.mode.is_job() {
            return None;
        }
        let given_up = self
            .state
            .slots_of(service.id)
            .filter(|slot| slot.exhausted.is_some());
        let mut crashed = given_up.filter_map(|slot| self.unrecovered_crash(service, slot));
        crashed.find(|task| task.status.since.ms_since(service.meta.created_at) <= QUIET_MAX_MS)
    }

    /// Returns the slot's last crashed task of the desired revision, until a later task has outlasted all that crashed.
    fn unrecovered_crash(&self, service: &Service, slot: &Slot) -> Option<&'a Task> {
        let has_given_up = slot.exhausted.is_some();
        if slot.revision != service.revision || (slot.attempts_total == 0 && !has_given_up) {
            return None;
        }
        let tasks = || {
            let all = self.state.tasks_of_slot(service.id, slot.key);
            all.filter(|task| task.plan.revision == service.revision)
        };
        // One kill is no evidence against the program, but a series may be the kernel's, for lack of memory.
        let is_crash = |task: &Task| {
            has_crashed(task)
                && has_started(task)
                && (!was_killed(task) || slot.attempts_total > 1 || has_given_up)
        };
        let crashed = || tasks().filter(|task| is_crash(task));
        let last = crashed().next_back()?;
        let proof_ms = outlasting_ms(crashed().map(|task| run_ms(task)).max()?);
        let proof_ms = proof_ms.clamp(LOOP_RECOVERY_MIN_MS, QUIET_MAX_MS);
        let mut later = tasks().filter(|task| task.id > last.id);
        let has_recovered = later.any(|task| self.has_run_for(task, proof_ms) || run_ms(task) >= proof_ms);
        (!has_recovered).then_some(last.as_ref())
    }
}
