//! Evaluates whether a stack deployment has converged, has failed or is still in progress.
//!
//! Problems that predate the deployment, in services that it did not change, neither fail nor delay it. This
//! module only reads; the leader stores the result.

use std::sync::Arc;

use shoal_proto::dependency::Condition;
use shoal_proto::object::Actor;
use shoal_proto::reason::Reason;
use shoal_proto::service::{Mode, Service, Slot};
use shoal_proto::stack::{ROLLED_BACK_BY, StackRevision};
use shoal_proto::task::{Task, TaskState};
use shoal_proto::time::Timestamp;
use shoal_proto::update::{Approval, Direction, Rollout, RolloutState};

use super::depends::{self, fill_slots, given_up, is_as_asked, is_so};
use super::evict::lost_since;
use super::scope::Scope;
use super::slot::is_open;
use super::{crash_loop, restart};
use crate::state::State;
use crate::status::Status;

/// The status of a stack deployment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// At least one service has not converged yet.
    Going,
    /// All services match their specs and have passed the monitoring period.
    Converged,
    /// The named service failed, for the given reason.
    Failed(String, Reason),
}

/// The condition under which a running, up-to-date service counts as converged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Good {
    /// The service has passed its update monitoring period.
    Watched,
    /// No monitoring period is required, provided that the desired template has not crashed.
    AtOnce,
}

/// Evaluates the newest revision of a stack. Services that were removed since the deployment are ignored.
#[must_use]
pub fn judge(state: &State, revision: &StackRevision, now: Timestamp) -> Verdict {
    judge_all(state, revision, now, Good::Watched)
}

/// Returns whether all services of a revision have converged, without requiring the monitoring period.
///
/// Used when a newer deployment supersedes this one: monitoring cannot continue, and the operator has already
/// seen the services run.
#[must_use]
pub fn stands(state: &State, revision: &StackRevision, now: Timestamp) -> bool {
    judge_all(state, revision, now, Good::AtOnce) == Verdict::Converged
}

fn judge_all(state: &State, revision: &StackRevision, now: Timestamp, good: Good) -> Verdict {
    let services = revision.services.keys().filter_map(|id| state.service(*id));
    let mut whole = Verdict::Converged;
    for service in services.filter(|service| service.removed_at.is_none()) {
        match judge_one((state, revision), service, now, good) {
            Verdict::Converged => {}
            Verdict::Going => whole = Verdict::Going,
            failed @ Verdict::Failed(..) => return failed,
        }
    }
    whole
}

fn judge_one(
    (state, revision): (&State, &StackRevision),
    service: &Arc<Service>,
    now: Timestamp,
    good: Good,
) -> Verdict {
    let failed = |why: Reason| Verdict::Failed(service.name.clone(), why);
    if let Some(operator) = rolled_back_by(state, revision, service) {
        return failed(Reason::Operator(format!("{ROLLED_BACK_BY}{operator}")));
    }
    if let Some(rollout) = &service.rollout {
        // A failure with the same timestamp as a stack rollback caused that rollback, so it must not count
        // against it.
        let from = revision.created_at + u64::from(revision.restores.is_some());
        let of_this = in_trouble_since(rollout).is_some_and(|since| since >= from);
        if let Some(why @ Reason::TooManyFailures { .. }) = rollout.reason.as_ref().filter(|_| of_this) {
            return failed(why.clone());
        }
        match rollout.state {
            RolloutState::Completed => {}
            RolloutState::Paused if !of_this && rollout.approval != Approval::Awaited => {
                return Verdict::Converged;
            }
            RolloutState::Running | RolloutState::Paused => return Verdict::Going,
        }
    }
    let Some(scope) = Scope::of(state, service) else {
        return Verdict::Going;
    };
    let found = Found {
        scope: &scope,
        revision,
    };
    if !service.waits_for.is_empty() {
        return good_or_going(found.waits_in_vain());
    }
    if is_as_asked(&scope, Condition::Completed) {
        return Verdict::Converged;
    }
    let last = given_up(&scope);
    if let Some(last) = last.filter(|last| last.status.state != TaskState::Complete) {
        // A slot that exhausted its restarts before the deployment does not fail the deployment.
        return if last.status.since < revision.created_at {
            Verdict::Converged
        } else {
            failed(restart::end_reason(last))
        };
    }
    // A global service gets no good revision while one of its nodes is down, so its other slots decide.
    let lacks_node = service.settings.mode == Mode::Global
        && state
            .tasks_of_service(service.id)
            .any(|task| lost_since(state, task).is_some());
    if (last.is_some() || lacks_node) && is_done_or_watched(&scope, now) {
        return Verdict::Converged;
    }
    let watched = service
        .good_revision
        .is_some_and(|good| scope.is_content_wanted(good));
    let crashed = |slot: &Arc<Slot>| slot.crashes.is_some() && scope.is_content_wanted(slot.revision);
    let at_once = good == Good::AtOnce && !state.slots_of(service.id).any(crashed);
    if (watched || at_once) && Status::new(state, now).is_converged(service) {
        return Verdict::Converged;
    }
    if let Some(why) = stuck(&found, now) {
        return failed(why);
    }
    good_or_going(found.is_all_that_lacks())
}

/// Returns the operator who rolled the service back from the template in the stack revision, if any.
fn rolled_back_by<'s>(state: &'s State, revision: &StackRevision, service: &Service) -> Option<&'s str> {
    service
        .rollout
        .as_ref()
        .filter(|rollout| rollout.direction == Direction::Rollback)?;
    let (deployed, wanted) = (
        state.revision(*revision.services.get(&service.id)?)?,
        state.revision(service.revision)?,
    );
    match &wanted.meta.cause.actor {
        Actor::Operator(name) if wanted.digest != deployed.digest => Some(name),
        _ => None,
    }
}

/// Returns whether every slot has either completed without a restart, or is healthy and past the monitoring
/// period.
fn is_done_or_watched(scope: &Scope<'_>, now: Timestamp) -> bool {
    let settings = &scope.service.settings;
    let fits = |task: &Task| {
        let slot = scope.state.slot(task.plan.service, task.plan.slot);
        let is_over = slot.is_some_and(|slot| restart::is_spent(&settings.restart, slot));
        let watched = task
            .status
            .running_since
            .is_some_and(|since| since + settings.update.monitor_ms <= now);
        (is_over && is_so(scope, task, Condition::Completed))
            || (watched && is_so(scope, task, Condition::Healthy))
    };
    fill_slots(scope, fits)
}

const fn good_or_going(good: bool) -> Verdict {
    if good { Verdict::Converged } else { Verdict::Going }
}

/// Returns the time when a rollout was paused or started to roll back.
fn in_trouble_since(rollout: &Rollout) -> Option<Timestamp> {
    match (rollout.state, rollout.direction) {
        (RolloutState::Paused, _) => rollout.ended_at.or(Some(rollout.started_at)),
        (_, Direction::Rollback) => Some(rollout.started_at),
        (_, Direction::Update) => None,
    }
}

/// Detects problems that predate a deployment, in a service that the deployment did not change. They neither
/// fail nor delay the deployment.
struct Found<'f, 'a> {
    scope: &'f Scope<'a>,
    revision: &'f StackRevision,
}

impl Found<'_, '_> {
    fn is_older(&self, since: Timestamp) -> bool {
        let made_at = self.scope.wanted.meta.created_at;
        made_at < self.revision.created_at && since < self.revision.created_at
    }

    /// Returns whether the unchanged service waits for a dependency that cannot be met without an operator.
    fn waits_in_vain(&self) -> bool {
        let waits = depends::reason(self.scope.state, self.scope.service);
        let in_vain = matches!(
            waits,
            Some(Reason::WaitsFor {
                obstacle: Some(_),
                ..
            })
        );
        in_vain && self.is_older(self.scope.wanted.meta.created_at)
    }

    fn loops(&self, slot: &Slot) -> bool {
        crash_loop::of(slot).is_some_and(|crashes| self.is_older(crashes.since))
    }

    /// Returns whether a task was already pending, in a crash loop or on a lost node when the deployment
    /// began.
    fn is_ill(&self, task: &Task) -> bool {
        let slot = self.scope.state.slot(task.plan.service, task.plan.slot);
        let lost = lost_since(self.scope.state, task).filter(|_| task.plan.desired.wants_to_run());
        slot.is_some_and(|slot| self.loops(slot))
            || lost.is_some_and(|since| self.is_older(since))
            || (comes(task) && self.is_older(task.meta.created_at))
    }

    /// Returns whether at least one slot has a pre-existing problem and all other slots are healthy.
    fn is_all_that_lacks(&self) -> bool {
        let mut tasks = self.scope.state.tasks_of_service(self.scope.service.id);
        let fits = |task: &Task| self.is_ill(task) || is_so(self.scope, task, Condition::Healthy);
        tasks.any(|task| self.is_ill(task)) && fill_slots(self.scope, fits)
    }
}

/// Returns whether a task has neither started running nor ended.
fn comes(task: &Task) -> bool {
    is_open(task) && task.status.running_since.is_none()
}

/// Returns the reason why a service is stuck, if a slot has been crashing or not running for longer than the
/// progress deadline.
fn stuck(found: &Found<'_, '_>, now: Timestamp) -> Option<Reason> {
    let scope = found.scope;
    let (state, service) = (scope.state, scope.service);
    let time_ms = Some(service.settings.update.progress_deadline_ms).filter(|ms| *ms > 0)?;
    let late = |since: Timestamp| since.max(found.revision.created_at) + time_ms <= now;
    let loops = |slot: &&Arc<Slot>| {
        crash_loop::of(slot).is_some_and(|crashes| late(crashes.since)) && !found.loops(slot)
    };
    if let Some(slot) = state.slots_of(service.id).find(loops) {
        let mut ended = state
            .tasks_of_slot(service.id, slot.key)
            .filter(|task| !is_open(task));
        return ended.next_back().map(|last| restart::end_reason(last));
    }
    let waits = |task: &&Arc<Task>| {
        comes(task) && scope.is_current(task) && late(task.meta.created_at) && !found.is_ill(task)
    };
    let waiting = state.tasks_of_service(service.id).filter(waits);
    let waiting = waiting.min_by_key(|task| task.id)?;
    let why = || Reason::Other(format!("a task is {} for too long", waiting.status.state));
    Some(waiting.plan.pending.as_deref().cloned().unwrap_or_else(why))
}

#[cfg(test)]
#[path = "outcome_test.rs"]
mod tests;
