//! The stop gate, which guarantees that Shoal does not stop a service's last serving replica.
//!
//! Every graceful stop of a live task calls `Draft::stop`, and repeats the call in each reconcile pass until the task
//! has passed these stages:
//!
//! ```text
//! turn ──► witnesses ──► roll call ──► connection drain ──► roll call ──► stop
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

mod turn;
mod witnesses;

use shoal_proto::id::TaskId;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::Service;
use shoal_proto::object::task::{DesiredState, Task, TaskState};

use super::restart;
use crate::draft::Draft;
use crate::seen::{RollCallSubject, Witnesses};
use crate::state::predicates::{is_reachable, is_serving};

/// The time by which a witness's periodic heartbeat may be late before the wait gets a reason.
const HEARTBEAT_SLACK_MS: u64 = 1_000;

/// A wait at the gate that `service update --interrupt` ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopWait {
    LastReplica,
    SilentWitnesses,
    EarlierMove,
    OtherServices,
}

impl StopWait {
    /// Returns the wait that is stored on a task.
    pub(crate) fn of(service: &Service, task: &Task) -> Option<Self> {
        let pending = task.plan.pending.as_deref()?;
        let all = [
            Self::LastReplica,
            Self::SilentWitnesses,
            Self::EarlierMove,
            Self::OtherServices,
        ];
        all.into_iter().find(|wait| wait.reason(service) == *pending)
    }

    /// Returns the stored form. It is text, because the gate must also work during an upgrade, at any level.
    fn reason(self, service: &Service) -> Reason {
        let cause = match self {
            Self::LastReplica => "the last serving replica keeps running until another one serves",
            Self::SilentWitnesses => "the task keeps running until the nodes of the other replicas respond",
            Self::EarlierMove => "the task moves once the other replicas serve",
            Self::OtherServices => "a global task keeps running until the node's other tasks have moved",
        };
        let name = &service.name;
        Reason::Other(format!(
            "{cause}; see `shoal why {name}`, or risk an outage with `shoal service update --interrupt {name}`"
        ))
    }
}

impl Draft<'_> {
    /// Advances a task through the gate, and finally raises its desired state to `desired`, which is `Shutdown` or
    /// `Remove`. A task without a node becomes terminal immediately.
    pub(super) fn stop(&mut self, id: TaskId, desired: DesiredState, reason: Reason) {
        let state = self.state;
        let serving = self.shared_task(id).filter(|task| is_serving(state, task));
        let guarded = serving.and_then(|task| Some((state.service(task.plan.service)?, task.clone())));
        let Some((service, task)) = guarded.filter(|(service, _)| !service.settings.mode.is_job()) else {
            if self.advance_drain(id) {
                self.stop_immediately(id, desired, reason);
            }
            return;
        };
        match self.pass_gate(service, &task, &reason) {
            Ok(true) => {
                self.stop_immediately(id, desired, reason);
                self.reopen_slot(&task);
            }
            Ok(false) => {}
            Err(wait) => {
                self.set_pending(id, Some(wait));
                self.cancel_drain(id);
            }
        }
    }

    /// Returns whether a task is known not to run yet, so that it needs no handover.
    pub(super) fn is_unstarted(&self, task: &Task) -> bool {
        task.status.state < TaskState::Starting && !self.may_serve_unreported(task)
    }

    /// Returns whether a task may run although its status does not show that. After an election, only its node's report
    /// rules that out.
    pub(super) fn may_serve_unreported(&self, task: &Task) -> bool {
        let is_promoted = task.plan.desired != DesiredState::Ready && is_reachable(self.state, task);
        let source = self.seen.zip(task.plan.node).filter(|_| is_promoted);
        source.is_some_and(|(seen, node)| seen.may_have_started(task.id, node))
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
        turn::check(self, service, task, reason).map_err(|wait| wait.reason(service))?;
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
            return Err(StopWait::SilentWitnesses.reason(service));
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests;
