//! Plans operator actions on an unfinished rollout: pause, resume, continue despite failures, and abort.
//! An interruption overrides the waits of the stop gate, also those of a drain, and the wait for a writer of shared
//! storage.

use std::sync::Arc;

use shoal_proto::id::ServiceId;
use shoal_proto::object::reason::{Reason, StopWait};
use shoal_proto::object::release::ReleaseAction;
use shoal_proto::object::service::{Revision, Service, TaskTemplate};
use shoal_proto::object::task::Task;
use shoal_proto::object::update::{Approval, Rollout, RolloutAction, RolloutDirection, RolloutState};
use shoal_proto::time::Timestamp;

use super::revise::{
    ReviseError, ReviseRequest, RollbackTrigger, differs, finish_plan, live_service, plan_rollback,
};
use super::{ServiceEffect, ServicePlan, release};
use crate::draft::Draft;
use crate::orchestrator::writer;
use crate::ports::PortRollback;
use crate::settings::restrictions;
use crate::state::Transaction;

/// The reason why a rollout action was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RolloutActionError {
    /// The service has no unfinished rollout.
    #[error("service {name:?} has no update in progress to {action}: see `shoal service inspect {name}`")]
    NotInProgress {
        /// The service's name.
        name: String,
        /// The requested action.
        action: RolloutAction,
    },
    #[error("the update of service {name:?} is already paused: {reason}")]
    AlreadyPaused {
        /// The service's name.
        name: String,
        reason: String,
    },
    #[error("the update of service {name:?} is not paused; it is still in progress")]
    NotPaused {
        /// The service's name.
        name: String,
    },
    /// The rollout was paused by failures, so it must be continued or aborted instead of resumed.
    #[error(
        "the update of service {name:?} was paused because {reason}; use --continue to ignore these \
         failures and proceed, or --abort to roll back"
    )]
    PausedByFailures {
        /// The service's name.
        name: String,
        /// A description of the failures.
        reason: String,
    },
    /// A release is at a manual pause, which only a promotion ends.
    #[error("service {name:?} is waiting for promotion: use `shoal service promote {name}`, or `abort`")]
    AwaitsPromotion {
        /// The service's name.
        name: String,
    },
    #[error("no task of service {0:?} is waiting for other replicas: see `shoal why {0}`")]
    NotWaiting(String),
    /// The rollout is a rollback, which cannot be aborted.
    #[error("service {name:?} is already being rolled back: pause the rollback, or start a new update")]
    AlreadyRollingBack {
        /// The service's name.
        name: String,
    },
}

/// Plans an action on the service's rollout.
///
/// Fails if the rollout's state does not allow the action, or if an abort has no revision to roll back to.
pub fn apply_rollout_action(
    request: &mut ReviseRequest<'_>,
    id: ServiceId,
    action: RolloutAction,
) -> Result<ServicePlan, ReviseError> {
    // A removed service may still have a writer.
    if let Some(service) = request
        .state
        .service(id)
        .filter(|_| action == RolloutAction::Interrupt)
    {
        return interrupt(request, service);
    }
    let before = live_service(request.state, id)?;
    let name = || before.name.clone();
    let current = before.rollout.as_ref();
    let rollout = current
        .filter(|rollout| rollout.state != RolloutState::Completed)
        .ok_or_else(|| RolloutActionError::NotInProgress { name: name(), action })?;
    let is_paused = rollout.state == RolloutState::Paused;
    let reason = || {
        rollout
            .reason
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default()
    };
    let updated = match action {
        RolloutAction::Interrupt => return interrupt(request, before),
        RolloutAction::Abort if before.release.is_some() => return abort_release(request, before),
        RolloutAction::Abort => return abort(request, before, rollout),
        RolloutAction::Pause if is_paused => {
            return Err(RolloutActionError::AlreadyPaused {
                name: name(),
                reason: reason(),
            }
            .into());
        }
        RolloutAction::Resume | RolloutAction::Continue if !is_paused => {
            return Err(RolloutActionError::NotPaused { name: name() }.into());
        }
        RolloutAction::Resume | RolloutAction::Continue if before.awaits_promotion() => {
            return Err(RolloutActionError::AwaitsPromotion { name: name() }.into());
        }
        RolloutAction::Resume if matches!(rollout.reason, Some(Reason::TooManyFailures { .. })) => {
            return Err(RolloutActionError::PausedByFailures {
                name: name(),
                reason: reason(),
            }
            .into());
        }
        RolloutAction::Pause => Rollout {
            state: RolloutState::Paused,
            ended_at: Some(request.now),
            reason: Some(Reason::Operator(format!("paused by {}", request.writer))),
            reason_before_pause: rollout.reason.clone(),
            ..rollout.clone()
        },
        RolloutAction::Resume => resumed(rollout, request.now),
        RolloutAction::Continue => resumed_without_failures(rollout, request.now),
    };
    let service = Service {
        rollout: Some(updated),
        ..Service::clone(before)
    };
    Ok(finish_plan(before, service, Transaction::new()))
}

/// Stops the service's tasks that wait at the stop gate. Later stops pass the gate as usual. Also records
/// its unconfirmed writers as ended.
fn interrupt(request: &mut ReviseRequest<'_>, service: &Service) -> Result<ServicePlan, ReviseError> {
    let mut draft = Draft::new(request.state, request.ids, request.now);
    writer::declare_ended(&mut draft, service, request.writer);
    let tasks = request.state.tasks_of_service(service.id);
    let is_at_gate = |task: &&Arc<Task>| {
        let wait = task
            .plan
            .pending
            .as_deref()
            .and_then(|reason| StopWait::of(reason, &service.name));
        wait.is_some() && writer::wait_for(request.state, task, request.now).is_none()
    };
    for task in tasks.filter(is_at_gate) {
        let mut slot = request.state.tasks_of_slot(service.id, task.plan.slot).rev();
        let cause = slot.find_map(|next| next.plan.replaces().filter(|(old, _)| *old == task.id));
        let reason = cause.map_or_else(
            || Reason::Operator(format!("stopped by {}", request.writer)),
            |(_, cause)| cause.clone(),
        );
        draft.interrupt(task, reason);
    }
    let mut transaction = Transaction::new();
    for part in draft.into_transactions() {
        transaction.guards.extend(part.guards);
        transaction.changes.extend(part.changes);
    }
    if transaction.is_empty() {
        return Err(RolloutActionError::NotWaiting(service.name.clone()).into());
    }
    Ok(ServicePlan {
        service: service.clone(),
        transaction,
        effect: ServiceEffect::Rollout,
    })
}

/// Returns the rollout running again, with its reason from before the pause. Grants a pending approval.
fn resumed(rollout: &Rollout, now: Timestamp) -> Rollout {
    Rollout {
        state: RolloutState::Running,
        ended_at: None,
        reason: rollout.reason_before_pause.clone(),
        reason_before_pause: None,
        resumed_at: Some(now),
        approval: match rollout.approval {
            Approval::Pending => Approval::Approved(now),
            other => other,
        },
        ..rollout.clone()
    }
}

/// Resumes a rollout and discards its failures so far. Its source and target revisions are unchanged.
pub(super) fn resumed_without_failures(rollout: &Rollout, now: Timestamp) -> Rollout {
    Rollout {
        // Only failures after `started_at` count against the rollout.
        started_at: now,
        failed_slots: 0,
        ..resumed(rollout, now)
    }
}

/// Aborts a canary or blue-green release, together with the services that switch with it.
fn abort_release(request: &mut ReviseRequest<'_>, before: &Arc<Service>) -> Result<ServicePlan, ReviseError> {
    let transaction = release::control(
        request,
        std::slice::from_ref(before),
        &before.name,
        ReleaseAction::Abort,
    )?;
    let service = transaction.services().find(|service| service.id == before.id);
    Ok(ServicePlan {
        service: Service::clone(service.unwrap_or(before)),
        transaction,
        effect: ServiceEffect::Rollout,
    })
}

/// Plans a rollback to the last good revision, or else to the revision from which the update started. The
/// aborted revision never becomes a rollback target.
fn abort(
    request: &mut ReviseRequest<'_>,
    before: &Arc<Service>,
    rollout: &Rollout,
) -> Result<ServicePlan, ReviseError> {
    let name = || before.name.clone();
    if rollout.direction == RolloutDirection::Rollback {
        return Err(RolloutActionError::AlreadyRollingBack { name: name() }.into());
    }
    let target = before.abort_target(|id| differs(request.state, before, id));
    let target = target.and_then(|id| request.state.revision(id));
    let target: &Arc<Revision> = target.ok_or_else(|| ReviseError::NoPreviousRevision(name()))?;
    let template = TaskTemplate::clone(&target.template);
    let mut service = Service::clone(before);
    PortRollback::new(request.state, before, target.id).apply(
        request.state,
        before,
        &mut service,
        request.now,
    );
    restrictions::keep_in(request.state, std::slice::from_mut(&mut service), request.now);
    plan_rollback(
        request,
        before,
        service,
        (target.id, template),
        RollbackTrigger::Aborted,
    )
}

#[cfg(test)]
mod tests;
