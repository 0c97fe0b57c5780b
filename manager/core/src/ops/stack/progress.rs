//! Evaluates whether a stack deployment has converged, has failed or is still in progress.
//!
//! Problems that predate the deployment, in services that it did not change, neither fail nor delay its record, which
//! decides about rollbacks. The command that waits also judges those services, by their health. This module only reads;
//! the leader stores the result.
//!
//! A slot is one replica's position in a service. It is *exhausted* once the restart policy allows it no more
//! tasks. A `ServiceContext` is a service with its desired revision and the state.

use std::sync::Arc;

use shoal_proto::object::Actor;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{SchedulingMode, Service, Slot};
use shoal_proto::object::stack::{DeployState, ROLLED_BACK_BY, Stack, StackRevision};
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::object::update::{Approval, Rollout, RolloutDirection, RolloutState};
use shoal_proto::spec::dependency::Condition;
use shoal_proto::time::Timestamp;

use crate::orchestrator::context::ServiceContext;
use crate::orchestrator::depends::{
    self, all_slots_match, is_condition_met, is_current_and_meets, last_exhausted_task,
};
use crate::orchestrator::{crash_loop, job, restart, run_once};
use crate::scheduler::explain::tally;
use crate::seen::Seen;
use crate::state::State;
use crate::state::predicates::{is_lost, is_starting, is_unfinished, lost_since};
use crate::status::StatusEvaluator;

/// The status of a stack deployment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DeployProgress {
    /// At least one service has not converged yet.
    InProgress,
    /// All services match their specs and have passed the monitoring period.
    Converged,
    /// The named service failed, for the given reason.
    Failed(String, Reason),
}

/// The condition under which a running, up-to-date service counts as converged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConvergenceRule {
    /// The service has passed its update monitoring period.
    Monitored,
    /// No monitoring period is required, provided that the desired template has not crashed.
    Immediate,
}

/// Evaluates the newest revision of a stack. Services that were removed since the deployment are ignored.
pub(crate) fn evaluate(state: &State, revision: &StackRevision, now: Timestamp) -> DeployProgress {
    evaluate_stack(state, revision, now, ConvergenceRule::Monitored)
}

/// Evaluates the proxies' reports on the services that changed since the deployment began. A service whose tasks refuse
/// the connections of all its routes delays the deployment, and fails it at the progress deadline.
pub(crate) fn evaluate_routes(
    state: &State,
    seen: Option<&Seen>,
    revision: &StackRevision,
    now: Timestamp,
) -> DeployProgress {
    let status = StatusEvaluator::new(state, now).with_sessions(seen);
    let services = revision.services.keys().filter_map(|id| state.service(*id));
    let mut changed = services.filter(|service| service.meta.updated_at >= revision.created_at);
    let Some((service, reason)) =
        changed.find_map(|service| Some((service, status.refusal_of_all_routes(service)?)))
    else {
        return DeployProgress::Converged;
    };
    let deadline_ms = service.settings.update.progress_deadline_ms;
    if deadline_ms > 0 && service.meta.updated_at + deadline_ms <= now {
        return DeployProgress::Failed(service.name.clone(), Reason::Other(reason));
    }
    DeployProgress::InProgress
}

/// Returns whether all services of a revision have converged, without requiring the monitoring period.
///
/// Used when a newer deployment supersedes this one: monitoring cannot continue, and the operator has already
/// seen the services run.
pub(crate) fn is_converged_unmonitored(state: &State, revision: &StackRevision, now: Timestamp) -> bool {
    evaluate_stack(state, revision, now, ConvergenceRule::Immediate) == DeployProgress::Converged
}

/// Combines the results of all services. The first failure decides; otherwise all must have converged.
fn evaluate_stack(
    state: &State,
    revision: &StackRevision,
    now: Timestamp,
    rule: ConvergenceRule,
) -> DeployProgress {
    let services = revision.services.keys().filter_map(|id| state.service(*id));
    let mut overall = DeployProgress::Converged;
    for service in services.filter(|service| service.removed_at.is_none()) {
        match evaluate_service(state, revision, service, now, rule) {
            DeployProgress::Converged => {}
            DeployProgress::InProgress => overall = DeployProgress::InProgress,
            failed @ DeployProgress::Failed(..) => return failed,
        }
    }
    overall
}

/// Evaluates one service of the deployment `revision`. The first check that applies decides: a rollback by an
/// operator, the rollout, a stop, unmet dependencies, exhausted slots, convergence, and then the progress deadline.
fn evaluate_service(
    state: &State,
    revision: &StackRevision,
    service: &Arc<Service>,
    now: Timestamp,
    rule: ConvergenceRule,
) -> DeployProgress {
    // A deployment neither starts a run of a scheduled job nor waits for one. Nor does a rollback answer for the jobs
    // that it leaves as they are.
    if service.runs.is_some() || run_once::is_left_by_rollback(state, service) {
        return DeployProgress::Converged;
    }
    let failed = |reason: Reason| DeployProgress::Failed(service.name.clone(), reason);
    if let Some(operator) = rolled_back_by(state, revision, service) {
        return failed(Reason::Operator(format!("{ROLLED_BACK_BY}{operator}")));
    }
    let is_affected = is_undone(state, service, revision) || changes_settings(service, revision);
    if let Some(rollout) = &service.rollout {
        // A failure with the same timestamp as a stack rollback caused that rollback, so it must not count
        // against it.
        let counts_from = revision.created_at + u64::from(revision.restores.is_some());
        let caused_by_deploy = paused_or_rolled_back_at(rollout).is_some_and(|since| since >= counts_from);
        // A deployment that changes only the settings of a failed update still requests its template.
        let keeps_failed_update = rollout.state == RolloutState::Paused && is_affected;
        if let Some(reason) = rollout
            .reason
            .as_ref()
            .filter(|reason| (caused_by_deploy || keeps_failed_update) && reason.is_rollout_failure())
        {
            return failed(reason.clone());
        }
        match rollout.state {
            RolloutState::Completed => {}
            // The rollout was paused before this deployment, so the deployment does not wait for it.
            RolloutState::Paused if !caused_by_deploy && rollout.approval != Approval::Pending => {
                return DeployProgress::Converged;
            }
            RolloutState::Running | RolloutState::Paused => return DeployProgress::InProgress,
        }
    }
    let Some(ctx) = ServiceContext::new(state, service) else {
        return DeployProgress::InProgress;
    };
    let preexisting = PreexistingProblems { ctx: &ctx, revision };
    if let Some(reason) = failure_without_tasks(&preexisting) {
        return failed(reason);
    }
    // The service is waiting for its dependencies.
    if !service.waits_for.is_empty() {
        return converged_if(preexisting.has_stuck_dependency());
    }
    if awaits_any_node(&ctx) && !preexisting.predates_deploy(ctx.desired.meta.created_at) {
        return DeployProgress::InProgress;
    }
    let may_complete = !service.settings.is_down_after_exit();
    if may_complete && is_condition_met(&ctx, Condition::Completed) {
        return DeployProgress::Converged;
    }
    let exhausted_task = last_exhausted_task(&ctx);
    if let Some(exhausted_task) = exhausted_task
        .filter(|exhausted_task| exhausted_task.status.state != TaskState::Complete || !may_complete)
    {
        // A slot that exhausted its restarts before the deployment does not fail the deployment.
        return if exhausted_task.status.since < revision.created_at && !is_affected {
            DeployProgress::Converged
        } else {
            failed(restart::end_reason(exhausted_task))
        };
    }
    // A global service gets no good revision while one of its nodes is down, so its other slots decide.
    let has_lost_node = is_global_with_lost_task(state, service);
    let is_converged = StatusEvaluator::new(state, now).is_converged(service);
    if (exhausted_task.is_some() || has_lost_node) && is_converged && is_complete_or_monitored(&ctx, now) {
        return DeployProgress::Converged;
    }
    // A revision becomes the good one once all its tasks have passed the monitoring period.
    let is_monitored = has_good_template(&ctx);
    let has_crashed = |slot: &Arc<Slot>| slot.crashes.is_some() && ctx.has_desired_template(slot.revision);
    let skips_monitoring = rule == ConvergenceRule::Immediate && !state.slots_of(service.id).any(has_crashed);
    if (is_monitored || skips_monitoring) && is_converged {
        return DeployProgress::Converged;
    }
    if let Some(reason) = stuck_reason(&preexisting, now) {
        return failed(reason);
    }
    converged_if(preexisting.are_the_only_problems())
}

/// Returns why the deployment has failed although the service has no task that could fail.
fn failure_without_tasks(preexisting: &PreexistingProblems<'_, '_>) -> Option<Reason> {
    if was_emptied_unproven(preexisting) {
        let text = "stopped or scaled to zero before the deploy converged";
        return Some(Reason::Operator(text.to_owned()));
    }
    let ctx = preexisting.ctx;
    lack_of_nodes(ctx).filter(|_| !preexisting.predates_deploy(ctx.desired.meta.created_at))
}

/// Returns the obstacles if a global service suits no node.
fn lack_of_nodes(ctx: &ServiceContext<'_>) -> Option<Reason> {
    if ctx.service.settings.mode != SchedulingMode::Global || ctx.service.is_stopped() {
        return None;
    }
    let request = ctx.request(ctx.desired.id)?;
    let obstacles = ctx.state.nodes().map(|node| request.suitability_obstacle(node));
    let obstacles: Vec<_> = obstacles.collect::<Option<_>>()?;
    (!obstacles.is_empty()).then(|| Reason::NoSuitableNode(tally(obstacles.into_iter())))
}

/// Returns whether a global service has no available node, so that nothing can show that it works.
fn awaits_any_node(ctx: &ServiceContext<'_>) -> bool {
    ctx.service.settings.mode == SchedulingMode::Global
        && !ctx.service.is_stopped()
        && ctx.state.nodes().any(|node| is_lost(node))
        && job::eligible_nodes(ctx).next().is_none()
}

fn is_global_with_lost_task(state: &State, service: &Service) -> bool {
    let mut tasks = state.tasks_of_service(service.id);
    service.settings.mode == SchedulingMode::Global && tasks.any(|task| lost_since(state, task).is_some())
}

fn has_good_template(ctx: &ServiceContext<'_>) -> bool {
    let good = ctx.service.good_revision;
    good.is_some_and(|good| ctx.has_desired_template(good))
}

/// Returns whether the service was scaled to zero after it had failed the deployment, or before its new template had
/// proved itself. It then has no task that could fail, which is no evidence that the deployment works.
fn was_emptied_unproven(preexisting: &PreexistingProblems<'_, '_>) -> bool {
    let PreexistingProblems { ctx, revision } = *preexisting;
    let service = ctx.service;
    let failure = revision
        .outcome
        .as_ref()
        .and_then(|outcome| outcome.failure.as_ref());
    let has_failed = failure.is_some_and(|(name, _)| *name == service.name);
    let is_untested = !has_good_template(ctx) && !preexisting.predates_deploy(ctx.desired.meta.created_at);
    service.is_emptied_since(revision.created_at) && (has_failed || is_untested)
}

/// Returns whether the service has a rollback for which the deployment answers.
fn is_undone(state: &State, service: &Service, revision: &StackRevision) -> bool {
    service.rollout.as_ref().is_some_and(|rollout| {
        rollout.direction == RolloutDirection::Rollback
            && rollout.started_at >= answers_since(state, service, revision)
    })
}

/// Returns the time from which a deployment answers for changes of a service. A stack's rollback also answers for the
/// services that the failed deployment changed, which may have rolled back by themselves.
fn answers_since(state: &State, service: &Service, revision: &StackRevision) -> Timestamp {
    let stack = service.stack.and_then(|stack| state.stack(stack));
    let mut revisions = stack.into_iter().flat_map(|stack| &stack.revisions);
    let undone =
        revisions.find(|earlier| revision.restores.is_some() && earlier.number + 1 == revision.number);
    undone.unwrap_or(revision).created_at
}

/// Returns whether a deploy changed the settings of a service that should run. It then answers for the service's problems.
fn changes_settings(service: &Service, revision: &StackRevision) -> bool {
    revision.restores.is_none()
        && !service.wants_no_replicas()
        && service
            .settings_changed_at
            .values()
            .any(|at| *at == revision.created_at)
}

/// Returns the operator who rolled the service back from the template in the stack revision, if any.
pub(crate) fn rolled_back_by<'s>(
    state: &'s State,
    revision: &StackRevision,
    service: &Service,
) -> Option<&'s str> {
    if service.rollout.as_ref()?.direction != RolloutDirection::Rollback {
        return None;
    }
    let deployed = state.revision(*revision.services.get(&service.id)?)?;
    let desired = state.revision(service.revision)?;
    match &desired.meta.cause.actor {
        Actor::Operator(name) if desired.digest != deployed.digest => Some(name),
        _ => None,
    }
}

/// Returns whether every slot has either completed without a restart, or is healthy and past the monitoring
/// period.
fn is_complete_or_monitored(ctx: &ServiceContext<'_>, now: Timestamp) -> bool {
    let settings = &ctx.service.settings;
    let is_acceptable = |task: &Task| {
        let is_exhausted = ctx.exhausted_slot(task.plan.slot).is_some();
        let monitored = task
            .status
            .running_since
            .is_some_and(|since| since + settings.update.monitor_ms <= now);
        (is_exhausted && is_current_and_meets(ctx, task, Condition::Completed))
            || (monitored && is_current_and_meets(ctx, task, Condition::Healthy))
    };
    all_slots_match(ctx, is_acceptable)
}

const fn converged_if(converged: bool) -> DeployProgress {
    if converged {
        DeployProgress::Converged
    } else {
        DeployProgress::InProgress
    }
}

/// Returns the time when a rollout was paused or started to roll back.
fn paused_or_rolled_back_at(rollout: &Rollout) -> Option<Timestamp> {
    match (rollout.state, rollout.direction) {
        (RolloutState::Paused, _) => rollout.ended_at.or(Some(rollout.started_at)),
        (_, RolloutDirection::Rollback) => Some(rollout.started_at),
        (_, RolloutDirection::Update) => None,
    }
}

/// Detects problems that predate a deployment, in a service that the deployment did not change. They neither
/// fail nor delay the deployment.
struct PreexistingProblems<'f, 'a> {
    ctx: &'f ServiceContext<'a>,
    revision: &'f StackRevision,
}

impl PreexistingProblems<'_, '_> {
    /// Returns whether both `since` and the service's desired revision are older than the deployment.
    fn predates_deploy(&self, since: Timestamp) -> bool {
        let rollout = self.ctx.service.rollout.as_ref();
        let is_retried = rollout.is_some_and(|rollout| rollout.started_at >= self.revision.created_at);
        !is_retried
            && self.ctx.desired.meta.created_at
                < answers_since(self.ctx.state, self.ctx.service, self.revision)
            && since < self.revision.created_at
            && !changes_settings(self.ctx.service, self.revision)
    }

    /// Returns whether the unchanged service waits for a dependency that cannot be met without an operator.
    fn has_stuck_dependency(&self) -> bool {
        let wait_reason = depends::reason(self.ctx.state, self.ctx.service);
        let is_stuck = matches!(
            wait_reason,
            Some(Reason::WaitsFor {
                obstacle: Some(_),
                ..
            })
        );
        is_stuck && self.predates_deploy(self.ctx.desired.meta.created_at)
    }

    fn is_crash_looping(&self, slot: &Slot) -> bool {
        crash_loop::detect(slot).is_some_and(|crashes| self.predates_deploy(crashes.since))
    }

    /// Returns whether a task was already pending, in a crash loop or on a lost node when the deployment
    /// began.
    fn affects_task(&self, task: &Task) -> bool {
        let slot = self.ctx.state.slot(task.plan.service, task.plan.slot);
        let lost = lost_since(self.ctx.state, task).filter(|_| task.plan.desired.wants_to_run());
        slot.is_some_and(|slot| self.is_crash_looping(slot))
            || lost.is_some_and(|since| self.predates_deploy(since))
            || (is_starting(task) && self.predates_deploy(task.meta.created_at))
    }

    /// Returns whether at least one slot has a pre-existing problem and all other slots are healthy.
    fn are_the_only_problems(&self) -> bool {
        let mut tasks = self.ctx.state.tasks_of_service(self.ctx.service.id);
        let is_acceptable =
            |task: &Task| self.affects_task(task) || is_current_and_meets(self.ctx, task, Condition::Healthy);
        tasks.any(|task| self.affects_task(task)) && all_slots_match(self.ctx, is_acceptable)
    }
}

/// Returns the reason why a service is stuck, if a slot has been crashing or not running for longer than the
/// progress deadline.
fn stuck_reason(preexisting: &PreexistingProblems<'_, '_>, now: Timestamp) -> Option<Reason> {
    let ctx = preexisting.ctx;
    let (state, service) = (ctx.state, ctx.service);
    let deadline_ms = Some(service.settings.update.progress_deadline_ms).filter(|ms| *ms > 0)?;
    let is_overdue = |since: Timestamp| since.max(preexisting.revision.created_at) + deadline_ms <= now;
    let is_crash_looping = |slot: &&Arc<Slot>| {
        crash_loop::detect(slot).is_some_and(|crashes| is_overdue(crashes.since))
            && !preexisting.is_crash_looping(slot)
    };
    if let Some(slot) = state.slots_of(service.id).find(is_crash_looping) {
        let mut ended = state
            .tasks_of_slot(service.id, slot.key)
            .filter(|task| !is_unfinished(task));
        return ended.next_back().map(|last| restart::end_reason(last));
    }
    let is_stalled = |task: &&Arc<Task>| {
        is_starting(task)
            && ctx.is_up_to_date(task)
            && is_overdue(task.meta.created_at)
            && !preexisting.affects_task(task)
    };
    let waiting = state.tasks_of_service(service.id).filter(is_stalled);
    let waiting = waiting.min_by_key(|task| task.id)?;
    let default_reason = || Reason::Other(format!("a task has been {} for too long", waiting.status.state));
    let pending = waiting.plan.pending.as_deref().cloned();
    Some(pending.unwrap_or_else(default_reason))
}

/// Marks the newest revision as converged if it is still in progress but all of its services match it. Called
/// just before another revision supersedes it.
pub(super) fn finalize_newest(stack: &mut Stack, state: &State, now: Timestamp) {
    let newest = stack.revisions.last_mut();
    let Some(newest) = newest.filter(|newest| is_converged_unmonitored(state, newest, now)) else {
        return;
    };
    if let Some(in_progress) = newest
        .outcome
        .as_mut()
        .filter(|outcome| outcome.state == DeployState::InProgress)
    {
        in_progress.state = DeployState::Converged;
        in_progress.since = now;
    }
}

#[cfg(test)]
mod tests;
