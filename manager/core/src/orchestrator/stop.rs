//! The stop gate, which guarantees that Shoal does not stop a service's last serving replica.
//!
//! A task stops only with a [`Permit`], which `Draft::admit` grants. The caller repeats `Draft::stop` in each reconcile
//! pass until the task has an [`Exemption`], or has passed these stages:
//!
//! ```text
//! turn ──► witnesses ──► roll call ──► connection drain ──► roll call ──► permit
//! ```
//!
//! | stage | waits until |
//! | --- | --- |
//! | turn | the tasks that leave a node earlier have moved |
//! | witnesses | enough other replicas serve: one, or `min_available` |
//! | roll call | their nodes have proved to be alive |
//!
//! Each pass starts at the first stage, so a draining task returns to service if a witness fails. A task that waits
//! stores the reason in `pending`.

mod exemption;
mod turn;
mod witnesses;

use shoal_proto::id::TaskId;
use shoal_proto::level;
use shoal_proto::object::reason::{Reason, StopWait};
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::Service;
use shoal_proto::object::task::{DesiredState, Task, TaskState};

use self::exemption::Exemption;
use super::presence::Presence;
use super::{crash_record, restart};
use crate::draft::{Draft, set_terminal_state};
use crate::seen::{RollCallSubject, Witnesses};

/// The time by which a witness's periodic heartbeat may be late before the wait gets a reason.
const HEARTBEAT_SLACK_MS: u64 = 1_000;

/// The right to stop one task in this step.
struct Permit(TaskId);

impl Draft<'_> {
    /// Advances a task through the gate, and finally raises its desired state to `desired`, which is `Shutdown` or
    /// `Remove`. A task without a node becomes terminal immediately.
    pub(crate) fn stop(&mut self, id: TaskId, desired: DesiredState, reason: Reason) {
        // Desired states are in lifecycle order and only move forward.
        let Some(task) = self
            .shared_task(id)
            .filter(|task| task.plan.desired < desired)
            .cloned()
        else {
            return;
        };
        if let Some(permit) = self.admit(&task, &reason, Exemption::of(self, &task)) {
            self.apply(permit, desired, reason);
        }
    }

    /// Stops a task that waits at the gate, on an operator's word.
    pub(crate) fn interrupt(&mut self, task: &Task, reason: Reason) {
        if let Some(permit) = self.admit(task, &reason, Some(Exemption::Interrupted)) {
            self.apply(permit, DesiredState::Shutdown, reason);
        }
    }

    /// Grants the permit to stop a task, or else records what the task waits for.
    fn admit(&mut self, task: &Task, reason: &Reason, exemption: Option<Exemption>) -> Option<Permit> {
        if let Some(exemption) = exemption {
            return (exemption.skips_drain() || self.advance_drain(task.id)).then_some(Permit(task.id));
        }
        let service = self.state.service(task.plan.service)?;
        match self.pass_gate(service, task, reason) {
            Ok(true) => {
                if service.role_of(&task.plan) == TaskRole::Live && task.status.running_since.is_some() {
                    self.reopen_slot(task);
                }
                return Some(Permit(task.id));
            }
            Ok(false) => {}
            Err(wait) => {
                self.set_pending(task.id, Some(wait));
                self.cancel_drain(task.id);
            }
        }
        if self.presence(task) == Presence::MaybeStarted {
            self.await_report();
        }
        None
    }

    fn apply(&mut self, Permit(id): Permit, desired: DesiredState, reason: Reason) {
        let (now, state) = (self.now, self.state);
        let Some(before) = self.shared_task(id).cloned() else {
            return;
        };
        if before.plan.desired.wants_to_run() {
            self.stopped.extend(before.plan.node.map(|node| (id, node)));
            if desired == DesiredState::Shutdown {
                crash_record::note_end(self, &before);
            }
        }
        let task = self.task_mut_from(before);
        task.plan.stopped_unstarted |=
            task.plan.desired == DesiredState::Ready && state.level() >= level::FIFTH;
        task.plan.desired = desired;
        task.plan.pending = None;
        task.plan.stop_reason.get_or_insert_with(|| Box::new(reason));
        task.plan.stop_since.get_or_insert(now);
        // No agent will report the end of a task without a node.
        if task.plan.node.is_none() && !task.status.state.is_terminal() {
            set_terminal_state(task, TaskState::Shutdown, now);
        }
    }

    /// Gives a stopped task's slot new attempts if its failed replacements used them up. It would otherwise stay empty after
    /// a backup or a drain.
    fn reopen_slot(&mut self, task: &Task) {
        let plan = &task.plan;
        if self
            .slot(plan.service, plan.slot)
            .is_some_and(|slot| slot.exhausted.is_some())
        {
            restart::reset_attempts(
                self.slot_mut(plan.service, plan.slot, plan.revision),
                plan.revision,
            );
        }
    }

    /// Returns whether a serving task has passed all stages. Fails with the reason if it must stay in service.
    fn pass_gate(&mut self, service: &Service, task: &Task, reason: &Reason) -> Result<bool, Reason> {
        turn::check(self, service, task, reason).map_err(|wait| wait.reason(&service.name))?;
        let witnesses = witnesses::find(self, service, task, reason)?;
        if task.plan.connection_drain.is_none() && !self.have_responded(service, task, &witnesses)? {
            return Ok(false);
        }
        self.set_pending(task.id, None);
        if !self.advance_drain(task.id) {
            return Ok(false);
        }
        let have_responded = self.have_responded(service, task, &witnesses)?;
        if !have_responded {
            self.draining.insert(task.id);
        }
        Ok(have_responded)
    }

    /// Returns whether the witnesses have responded to a roll call. Fails once they have missed a heartbeat.
    fn have_responded(
        &mut self,
        service: &Service,
        task: &Task,
        witnesses: &Witnesses,
    ) -> Result<bool, Reason> {
        let Some(since) = self.roll_call(service.id, RollCallSubject::Stop(task.id), witnesses) else {
            return Ok(true);
        };
        let periods = witnesses
            .nodes
            .iter()
            .filter_map(|node| self.seen?.node(*node)?.period_ms);
        let period_ms = periods
            .max()
            .unwrap_or(self.state.cluster_spec().heartbeat_period_ms);
        if self.is_due(since + period_ms + HEARTBEAT_SLACK_MS) {
            return Err(StopWait::SilentWitnesses.reason(&service.name));
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests;
