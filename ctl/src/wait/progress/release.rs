//! The progress of a canary or blue-green release until its promotion. It counts the new tasks of the current step.

use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::{CHECK_SLOT, Release, ReleasePhase, TaskRole};
use shoal_proto::object::update::{Approval, RolloutState};

use super::{Phase, Progress, ProgressState, TaskFailure, down_nodes, is_settled, per_slot, slot_status};
use crate::client::{ServiceRow, TaskRow};
use crate::render::{escape, text_or_empty};

/// The state of a release in one poll.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReleaseStatus {
    /// The stored state.
    pub state: Release,
    /// The time left in a timed pause, rounded up to seconds.
    pub left_ms: Option<u64>,
    /// The step, the weight and the time left, as text.
    pub text: String,
}

impl ReleaseStatus {
    /// Returns whether a timed pause is running, in which no other progress is expected.
    #[must_use]
    pub fn is_timed(&self) -> bool {
        self.left_ms.is_some_and(|ms| ms > 0)
    }
}

pub(super) fn for_release(row: &ServiceRow, release: &Release, tasks: &[TaskRow]) -> Progress {
    let is_new = |row: &&TaskRow| {
        matches!(row.role, TaskRole::Preview | TaskRole::Check) && row.task.plan.desired.wants_to_run()
    };
    let newest = per_slot(tasks.iter().filter(is_new), |row| row.task.id);
    let running = newest
        .values()
        .filter(|row| row.role == TaskRole::Preview && is_settled(row));
    Progress {
        id: row.service.id.to_string(),
        name: row.service.name.clone(),
        done: running.count() as u64,
        total: release.policy.replicas_at(release.step, row.desired),
        phase: Phase::Updated,
        slots: newest.values().map(|row| slot_status(row)).collect(),
        state: state(row, release),
        down_nodes: down_nodes(tasks.iter()),
        release: row.release_status().map(|text| ReleaseStatus {
            state: release.clone(),
            left_ms: row.release_left_ms.map(|ms| ms.next_multiple_of(1_000)),
            text,
        }),
        ..Progress::default()
    }
}

fn state(row: &ServiceRow, release: &Release) -> ProgressState {
    let Some(rollout) = &row.service.rollout else {
        return ProgressState::InProgress;
    };
    let reason = text_or_empty(rollout.reason.as_ref());
    if rollout.approval == Approval::Pending {
        let (kind, name) = match row.stack.as_str() {
            "" => ("service", &row.service.name),
            _ => ("stack", &row.stack),
        };
        ProgressState::AwaitingPromotion(format!(
            "  to continue: shoal {kind} promote {name}\n  to undo:     shoal {kind} abort {name}"
        ))
    } else if rollout.state == RolloutState::Paused {
        ProgressState::Paused(reason)
    } else if !reason.is_empty()
        && (release.phase == ReleasePhase::Ready || !row.service.waits_for.is_empty())
    {
        ProgressState::Blocked(format!("is {reason}"))
    } else {
        ProgressState::InProgress
    }
}

/// Returns the check that aborted the service's last release, if that was the cause.
pub(super) fn failed_check(row: &ServiceRow, tasks: &[TaskRow]) -> Option<TaskFailure> {
    let Some(Reason::ReleaseFailed(failure)) = &row.service.rollout.as_ref()?.reason else {
        return None;
    };
    let checks = tasks.iter().filter(|row| row.task.plan.slot == CHECK_SLOT);
    let check = checks.max_by_key(|row| row.task.id)?;
    failure.starts_with(&check.name()).then(|| TaskFailure {
        task: check.task.id.to_string(),
        name: check.name(),
        message: escape::line(failure),
        has_log: check.task.status.container.is_some(),
        is_recovered: true,
    })
}
