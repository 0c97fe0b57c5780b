//! Plans operator actions on an unfinished rollout: pause, resume, continue despite failures, and abort.

use std::sync::Arc;

use shoal_proto::id::ServiceId;
use shoal_proto::reason::Reason;
use shoal_proto::service::{Revision, Service, TaskTemplate};
use shoal_proto::time::Timestamp;
use shoal_proto::update::{Approval, Direction, Rollout, RolloutState, Steering};

use super::Planned;
use super::revise::{Leaves, Request, ReviseError, finish, go_back, live};
use crate::state::Group;

/// The reason why a rollout action was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SteerError {
    /// The service has no unfinished rollout.
    #[error("service {name:?} has no update under way to {word}: see `shoal service inspect {name}`")]
    NotUnderWay {
        /// The service's name.
        name: String,
        /// The requested action.
        word: Steering,
    },
    /// The rollout is already paused.
    #[error("the update of service {name:?} is paused already: {why}")]
    Waits {
        /// The service's name.
        name: String,
        /// The reason for the pause.
        why: String,
    },
    /// The rollout is not paused.
    #[error("the update of service {name:?} is not paused: it goes on by itself")]
    GoesOn {
        /// The service's name.
        name: String,
    },
    /// The rollout was paused by failures, so it must be continued or aborted instead of resumed.
    #[error(
        "the update of service {name:?} was paused because {why}: --continue goes on and no longer counts these \
         failures, --abort goes back"
    )]
    Failed {
        /// The service's name.
        name: String,
        /// A description of the failures.
        why: String,
    },
    /// The rollout is a rollback, which cannot be aborted.
    #[error("service {name:?} is being rolled back already: pause that, or update it to what you want")]
    GoesBack {
        /// The service's name.
        name: String,
    },
}

/// Plans an action on the service's rollout.
///
/// # Errors
/// Fails if the rollout's state does not allow the action, or if an abort has no revision to roll back to.
pub fn steer(request: &mut Request<'_>, id: ServiceId, word: Steering) -> Result<Planned, ReviseError> {
    let before = live(request.state, id)?;
    let name = || before.name.clone();
    let under_way = before.rollout.as_ref();
    let rollout = under_way
        .filter(|rollout| rollout.state != RolloutState::Completed)
        .ok_or_else(|| SteerError::NotUnderWay { name: name(), word })?;
    let waits = rollout.state == RolloutState::Paused;
    let why = || {
        rollout
            .reason
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default()
    };
    let steered = match word {
        Steering::Abort => return abort(request, before, rollout),
        Steering::Pause if waits => {
            return Err(SteerError::Waits {
                name: name(),
                why: why(),
            }
            .into());
        }
        Steering::Resume | Steering::Continue if !waits => {
            return Err(SteerError::GoesOn { name: name() }.into());
        }
        Steering::Resume if matches!(rollout.reason, Some(Reason::TooManyFailures { .. })) => {
            return Err(SteerError::Failed {
                name: name(),
                why: why(),
            }
            .into());
        }
        Steering::Pause => Rollout {
            state: RolloutState::Paused,
            ended_at: Some(request.now),
            reason: Some(Reason::Operator(format!("paused by {}", request.writer))),
            reason_before_pause: rollout.reason.clone(),
            ..rollout.clone()
        },
        Steering::Resume => on(rollout, request.now),
        Steering::Continue => on_anew(rollout, request.now),
    };
    let service = Service {
        rollout: Some(steered),
        ..Service::clone(before)
    };
    Ok(finish(before, service, Group::new()))
}

fn on(rollout: &Rollout, now: Timestamp) -> Rollout {
    Rollout {
        state: RolloutState::Running,
        ended_at: None,
        reason: rollout.reason_before_pause.clone(),
        reason_before_pause: None,
        resumed_at: Some(now),
        approval: match rollout.approval {
            Approval::Awaited => Approval::Given(now),
            other => other,
        },
        ..rollout.clone()
    }
}

/// Resumes a rollout and discards its failures so far. Its source and target revisions are unchanged.
pub(super) fn on_anew(rollout: &Rollout, now: Timestamp) -> Rollout {
    Rollout {
        started_at: now,
        failed_slots: 0,
        ..on(rollout, now)
    }
}

/// Plans a rollback to the last good revision, or else to the revision from which the update started. The
/// aborted revision never becomes a rollback target.
fn abort(
    request: &mut Request<'_>,
    before: &Arc<Service>,
    rollout: &Rollout,
) -> Result<Planned, ReviseError> {
    let name = || before.name.clone();
    if rollout.direction == Direction::Rollback {
        return Err(SteerError::GoesBack { name: name() }.into());
    }
    let wanted = request
        .state
        .revision(before.revision)
        .map(|revision| revision.digest);
    let older = [before.good_revision, Some(rollout.from)].into_iter().flatten();
    let mut older = older.filter_map(|id| request.state.revision(id));
    let older = older.find(|older| Some(older.digest) != wanted);
    let older: &Arc<Revision> = older.ok_or_else(|| ReviseError::NoPrevious(name()))?;
    let template = TaskTemplate::clone(&older.template);
    let service = Service::clone(before);
    go_back(request, before, service, (template, Leaves::Aborted))
}

#[cfg(test)]
#[path = "steer_test.rs"]
mod tests;
