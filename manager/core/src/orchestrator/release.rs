//! Canary and blue-green releases. Runs a new replica set beside the live one, analyses it, and then promotes
//! or aborts it.
//!
//! A release advances in *steps*, each with a *weight*: the percentage of new connections that the new set
//! gets. The tasks of the new set have the role `Preview`. The optional *check* is a one-shot task that tests
//! them. After promotion, the old set is on *standby*: it runs without new connections, so that a rollback is
//! instant.
//!
//! ```text
//!            ┌── next step ───┐
//!            ▼                │
//! update ► starting ────► observing          (for each step)
//!            │
//!            └─► ready ────► promoted ────► the old set is stopped
//!
//! a failure, until the monitor period after promotion has passed ► rollback to the old set
//! ```
//!
//! | phase | waits for |
//! | --- | --- |
//! | starting | enough new tasks for the step; after the last step, for all of them |
//! | observing | the step's pause or an operator, a passed check, and the monitor period of the new tasks |
//! | ready | the stack's other blue-green services, which switch in the same log entry |
//! | promoted | the monitor period, which completes the rollout, and then for the end of the standby |
//!
//! If the new set becomes too small, because of a lost node or a scale-up, the step starts again. All progress is
//! stored in the service, so a new leader continues where the old one stopped.
//!
//! Until promotion, the slot reconciler maintains the live set at the old revision. This module changes only the
//! service; `sets` and `check` create and stop the other tasks.

mod check;
mod sets;
pub mod switch;

use std::sync::Arc;

use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::{Release, ReleasePhase, Strategy, TaskRole};
use shoal_proto::object::service::{Service, SlotKey};
use shoal_proto::object::task::{Fault, Task};
use shoal_proto::object::update::{Approval, Rollout, RolloutState};

use super::context::ServiceContext;
use super::update::deadline::last_progress_at;
use super::{depends, restart};
use crate::draft::Draft;
use crate::seen::{RollCallSubject, Witnesses};
use crate::state::predicates::{is_serving, is_starting, is_unfinished, rollout_state};
use crate::text;
pub use sets::is_new_set_up;

/// Advances the service's release, if it has one, and reconciles its tasks outside the live set. `slots` are the
/// sorted desired slots, and `tasks` are all tasks of the service.
///
/// Returns whether the service changed or is about to. The live set must then wait for the next reconcile pass.
pub(super) fn reconcile(
    draft: &mut Draft<'_>,
    scope: &ServiceContext<'_>,
    slots: &[SlotKey],
    tasks: &[&Arc<Task>],
) -> bool {
    let service = scope.service;
    if let (Some(release), Some(rollout)) = (&service.release, &service.rollout) {
        let mut progress = ReleaseProgress {
            draft,
            scope,
            tasks,
            release: Release::clone(release),
            rollout: rollout.clone(),
        };
        match progress.advance() {
            Ok(Next::Continue) => progress.save(),
            Ok(Next::Promote) => switch::promote(draft, service),
            Ok(Next::End) => {
                let rollout = Some(progress.rollout);
                draft.put_service(Service {
                    rollout,
                    release: None,
                    ..Service::clone(service)
                });
            }
            // The live set waits too, because a restart of its failed task would hide the failure.
            Err(_) if switch::awaits_standby(draft, service) => return true,
            Err(ReleaseFailure(failure)) => switch::abort(draft, service, &Reason::ReleaseFailed(failure)),
        }
        if draft.services.contains_key(&service.id) {
            draft.wake_by(draft.now);
            return true;
        }
    }
    if switch::fall_back(draft, service) {
        draft.wake_by(draft.now);
        return true;
    }
    sets::reconcile(draft, scope, slots, tasks);
    false
}

/// Returns whether a release controls the service's rollout, so that no rolling update may run.
pub fn is_in_progress(service: &Service) -> bool {
    service.release.is_some() && rollout_state(service) != RolloutState::Completed
}

/// The change that a release needs after one evaluation.
enum Next {
    /// Store the progress, if there is any.
    Continue,
    /// Make the new set live.
    Promote,
    /// Stop the old set.
    End,
}

/// The next change of a release, or the failure that aborts it.
type Evaluation<T = Next> = Result<T, ReleaseFailure>;

/// The description of a failure that aborts a release.
struct ReleaseFailure(String);

/// One evaluation of a release. `release` and `rollout` are working copies.
struct ReleaseProgress<'r, 'd, 'a> {
    draft: &'r mut Draft<'d>,
    scope: &'r ServiceContext<'a>,
    tasks: &'r [&'r Arc<Task>],
    release: Release,
    rollout: Rollout,
}

impl<'r> ReleaseProgress<'r, '_, '_> {
    fn advance(&mut self) -> Evaluation {
        if let Some(failure) = self
            .draft
            .seen
            .and_then(|seen| seen.responses.failure(self.scope.service))
        {
            return Err(ReleaseFailure(failure));
        }
        if self.release.is_promoted() {
            return self.monitor_promotion();
        }
        let (state, service) = (self.scope.state, self.scope.service);
        if service.settings.mode.scale() == Some(0) {
            return Err(ReleaseFailure(format!("{} was scaled to zero", service.name)));
        }
        self.find_failure(TaskRole::Preview)?;
        // The members are the services that switch together. Wait until the new sets of all of them run.
        let members = switch::members(state, service);
        let starting = members.iter().find(|member| !is_new_set_up(state, member));
        if let Some(starting) = starting {
            self.wait_for_tasks(starting)?;
            return Ok(Next::Continue);
        }
        if self.release.phase != ReleasePhase::Starting {
            self.collect_check()?;
        }
        // An operator's pause holds the release, but does not suspend its analysis.
        if self.rollout.state != RolloutState::Running {
            return Ok(Next::Continue);
        }
        self.rollout.reason = None;
        match self.release.phase {
            ReleasePhase::Starting => self.begin_step(),
            ReleasePhase::Observing => self.observe(),
            ReleasePhase::Ready | ReleasePhase::Promoted => return Ok(self.wait_for_members(&members)),
        }
        Ok(Next::Continue)
    }

    /// Writes the working copies to the draft if they have changed.
    fn save(self) {
        let service = self.scope.service;
        if service.release.as_deref() != Some(&self.release)
            || service.rollout.as_ref() != Some(&self.rollout)
        {
            self.draft.put_service(Service {
                release: Some(Box::new(self.release)),
                rollout: Some(self.rollout),
                ..Service::clone(service)
            });
        }
    }

    /// Returns the tasks in this role that should run.
    fn active(&self, role: TaskRole) -> impl Iterator<Item = &'r Task> + use<'r> {
        let service = Arc::clone(self.scope.service);
        let tasks = self.tasks.iter().map(|task| &***task);
        tasks.filter(move |task| task.plan.desired.wants_to_run() && service.role_of(&task.plan) == role)
    }

    fn enter(&mut self, phase: ReleasePhase) {
        self.release.phase = phase;
        self.release.since = self.draft.now;
    }

    /// Fails if a task in this role has exited or failed its health check. The loss of its node is not a failure.
    fn find_failure(&self, role: TaskRole) -> Evaluation<()> {
        let state = self.scope.state;
        for task in self.active(role) {
            let name = || text::task_name(state, task);
            if is_unfinished(task)
                && task.status.running_since.is_some()
                && task.status.healthy == Some(false)
            {
                return Err(ReleaseFailure(format!("{} failed its health check", name())));
            }
            if !is_unfinished(task) && task.status.fault == Fault::Own {
                return Err(ReleaseFailure(format!(
                    "{}: {}",
                    name(),
                    restart::end_reason(task)
                )));
            }
        }
        Ok(())
    }

    /// Waits for the new set of `starting`, which is this service or one that switches with it. Fails if a task of
    /// this service misses the progress deadline.
    fn wait_for_tasks(&mut self, starting: &Service) -> Evaluation<()> {
        let (state, service) = (self.scope.state, self.scope.service);
        if self.release.phase != ReleasePhase::Starting {
            self.enter(ReleasePhase::Starting);
        }
        // The step starts again, so withdraw its request for promotion.
        if self.rollout.approval == Approval::Pending {
            self.rollout.approval = Approval::NotRequested;
            self.rollout.state = RolloutState::Running;
            self.rollout.ended_at = None;
        }
        if self.rollout.state != RolloutState::Running {
            return Ok(());
        }
        let waiting: Vec<&Task> = self
            .active(TaskRole::Preview)
            .filter(|task| is_starting(task))
            .collect();
        let pending = waiting.iter().find_map(|task| task.plan.pending.as_deref());
        let other_member = (starting.id != service.id && waiting.is_empty())
            .then(|| Reason::Other(format!("waiting for the new tasks of {}", starting.name)));
        self.rollout.reason = depends::reason(state, service)
            .or(pending.cloned())
            .or(other_member);
        waiting.into_iter().try_for_each(|task| self.check_deadline(task))
    }

    /// Fails if a task has made no progress towards running within the progress deadline.
    fn check_deadline(&mut self, task: &Task) -> Evaluation<()> {
        let deadline_ms = self.scope.policy().progress_deadline_ms;
        let restarted_at = self.rollout.resumed_at.max(last_progress_at(self.draft, task));
        let due_at = task.meta.created_at.max(restarted_at.unwrap_or_default()) + deadline_ms;
        if deadline_ms == 0 || !self.draft.is_due(due_at) {
            return Ok(());
        }
        let (name, time) = (
            text::task_name(self.scope.state, task),
            text::duration(deadline_ms),
        );
        let reason = text::because(self.scope.state, task.plan.pending.as_deref());
        Err(ReleaseFailure(format!(
            "{name} made no progress for {time}{reason}"
        )))
    }

    /// Applies the weight of the step, now that its tasks run.
    fn begin_step(&mut self) {
        let Some(step) = self.release.current_step() else {
            return self.enter(ReleasePhase::Ready);
        };
        self.release.weight = step.weight;
        self.release.check_passed_at = None;
        self.enter(ReleasePhase::Observing);
    }

    /// Ends the step once the new tasks have passed the check and the monitor period, and the pause is over.
    fn observe(&mut self) {
        if !(self.has_passed_check() && self.has_passed_monitoring(TaskRole::Preview)) {
            return;
        }
        let is_approved = matches!(self.rollout.approval, Approval::Approved(_));
        // The deadline ends a timed pause, and is `None` for a manual one. Its argument matters only after
        // promotion.
        match self.release.deadline(0) {
            None if !is_approved => self.pause_for_promotion(),
            Some(until) if !is_approved && !self.draft.is_due(until) => {}
            _ => {
                self.release.step += 1;
                self.rollout.approval = Approval::NotRequested;
                self.enter(match self.release.policy.strategy {
                    Strategy::Canary => ReleasePhase::Starting,
                    Strategy::BlueGreen => ReleasePhase::Ready,
                });
            }
        }
    }

    /// Returns whether all running tasks in this role have run for the monitor period.
    fn has_passed_monitoring(&mut self, role: TaskRole) -> bool {
        let newest = self
            .active(role)
            .filter_map(|task| task.status.running_since)
            .max();
        let monitor_ms = self.scope.policy().monitor_ms;
        newest.is_none_or(|since| self.draft.is_due(since + monitor_ms))
    }

    fn pause_for_promotion(&mut self) {
        let name = &self.scope.service.name;
        let message = format!(
            "waiting for promotion: run `shoal service promote {name}` or `shoal service abort {name}`"
        );
        self.rollout.reason = Some(Reason::Operator(message));
        self.rollout.state = RolloutState::Paused;
        self.rollout.approval = Approval::Pending;
        self.rollout.ended_at = Some(self.draft.now);
    }

    /// Promotes the release once all services that switch with it are ready.
    fn wait_for_members(&mut self, members: &[Arc<Service>]) -> Next {
        let is_ready = |member: &Service| {
            let phase = member.release.as_ref().map(|release| release.phase);
            phase == Some(ReleasePhase::Ready) && rollout_state(member) == RolloutState::Running
        };
        // This reconcile pass may already have changed a member.
        let mut latest = members.iter().filter_map(|member| self.draft.service(member.id));
        let Some(member) = latest.find(|member| !is_ready(member)) else {
            return self.promote_if_alive(members);
        };
        let message = format!("waiting for {}, which switches at the same time", member.name);
        self.rollout.reason = Some(Reason::Other(message));
        Next::Continue
    }

    /// Promotes the release once the nodes of all new tasks have responded to a roll call.
    fn promote_if_alive(&mut self, members: &[Arc<Service>]) -> Next {
        let state = self.scope.state;
        let new_tasks = members.iter().flat_map(|member| {
            let tasks = state.tasks_of_service(member.id);
            tasks.filter(|task| member.role_of(&task.plan) == TaskRole::Preview && is_serving(state, task))
        });
        let nodes: Vec<_> = new_tasks.filter_map(|task| task.plan.node).collect();
        let witnesses = Witnesses {
            needed: nodes.len(),
            nodes,
        };
        match self
            .draft
            .roll_call(self.scope.service.id, RollCallSubject::Switch, &witnesses)
        {
            Some(_) => Next::Continue,
            None => Next::Promote,
        }
    }

    /// Completes the rollout after the monitor period, and ends the release after the old set's standby.
    fn monitor_promotion(&mut self) -> Evaluation {
        let monitor_ms = self.scope.policy().monitor_ms;
        if self.rollout.state != RolloutState::Completed {
            self.find_failure(TaskRole::Live)?;
            let is_monitored = self.draft.is_due(self.release.since + monitor_ms)
                && self.has_passed_monitoring(TaskRole::Live);
            if !is_monitored || self.rollout.state == RolloutState::Paused {
                return Ok(Next::Continue);
            }
            self.rollout.state = RolloutState::Completed;
            self.rollout.ended_at = Some(self.draft.now);
        }
        let until = self.release.deadline(monitor_ms);
        let is_over = until.is_none_or(|until| self.draft.is_due(until));
        // While only the old set serves, a rollback to it is the quickest way out of the outage.
        let serves = |role| sets::count_serving(self.scope.state, self.scope.service, role) > 0;
        Ok(
            match is_over && (serves(TaskRole::Live) || !serves(TaskRole::Standby)) {
                true => Next::End,
                false => Next::Continue,
            },
        )
    }
}
