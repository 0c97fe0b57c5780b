//! Computes the progress of a canary or blue-green release until its promotion, by counting the new tasks of
//! the current step.
//!
//! A release runs two sets of tasks. The live set is the old one, which serves the traffic, and the preview
//! set is the new one. Each step sets the preview's size and its weight, a percentage of new connections, and
//! may pause for a set time or for an operator. Promotion makes the preview set live. A check is a task that
//! tests the preview, and a slot is one replica of the service.

use std::collections::BTreeMap;

use shoal_client::api::{ServiceRow, TaskRow};
use shoal_proto::object::convergence::{ObservedTask as _, per_slot};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::{CHECK_SLOT, Release, ReleasePhase, TaskRole};
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::task::{DesiredState, TaskState};
use shoal_proto::object::update::RolloutState;
use shoal_text::escape;
use shoal_text::words::text_or_empty;

use super::{Phase, Progress, ProgressState, TaskFailure, down_nodes, last_failed, slot_status};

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
    pub fn is_timed(&self) -> bool {
        self.left_ms.is_some_and(|ms| ms > 0)
    }
}

/// Computes the progress of a service whose release is not promoted yet, from all of its tasks.
pub(super) fn for_release(row: &ServiceRow, release: &Release, tasks: &[TaskRow]) -> Progress {
    let is_new = |row: &&TaskRow| {
        matches!(row.role, TaskRole::Preview | TaskRole::Check) && row.task.plan.desired.wants_to_run()
    };
    let newest = per_slot(tasks.iter().filter(is_new), |row| row.task.id);
    let running = newest
        .values()
        .filter(|row| row.role == TaskRole::Preview && row.is_settled());
    let done = running.count() as u64;
    let total = release.policy.replicas_at(release.step, row.desired);
    let state = match state(row, release) {
        // The pause was reached before a change of the replica count, which is still being applied.
        ProgressState::AwaitingPromotion(_) if done < total || is_scaling(row, tasks) => {
            ProgressState::InProgress
        }
        state => state,
    };
    Progress {
        id: row.service.id.to_string(),
        name: row.service.name.clone(),
        done,
        total,
        phase: Phase::Updated,
        slots: newest.values().map(|row| slot_status(row)).collect(),
        state,
        failed: last_failed(tasks.iter().filter(|row| row.role == TaskRole::Preview)),
        down_nodes: down_nodes(tasks.iter()),
        release: row.release_status().map(|text| ReleaseStatus {
            state: release.clone(),
            left_ms: row.release_left_ms.map(|ms| ms.next_multiple_of(1_000)),
            text,
        }),
        ..Progress::default()
    }
}

/// Returns whether the live set lacks slots, has surplus ones, or is starting the first task of a slot.
fn is_scaling(row: &ServiceRow, tasks: &[TaskRow]) -> bool {
    let is_live =
        |row: &&TaskRow| row.role == TaskRole::Live && row.task.plan.desired != DesiredState::Remove;
    let slots = per_slot(tasks.iter().filter(is_live), |row| row.task.id);
    let is_first_start = |row: &&TaskRow| {
        let task = &row.task;
        task.plan.replaces.is_none() && task.plan.node.is_some() && task.status.state < TaskState::Running
    };
    slots.len() as u64 != row.desired || slots.values().any(is_first_start)
}

/// Returns the tasks of aborted or replaced sets that have not stopped yet.
pub(super) fn retiring(tasks: &[TaskRow]) -> BTreeMap<SlotKey, &TaskRow> {
    let is_retiring =
        |row: &&TaskRow| row.role == TaskRole::Retired && row.is_alive() && row.is_status_known();
    per_slot(tasks.iter().filter(is_retiring), |row| row.task.id)
}

/// Derives the overall state from the managers' record of the update. A release is blocked while it waits for
/// a dependency, or is `Ready` and waits for its stack's other blue-green services.
fn state(row: &ServiceRow, release: &Release) -> ProgressState {
    let Some(rollout) = &row.service.rollout else {
        return ProgressState::InProgress;
    };
    let reason = text_or_empty(rollout.reason.as_ref());
    if row.service.awaits_promotion() {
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
        ProgressState::Blocked(reason)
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
    // The failure message starts with the task's name only if the check was the cause.
    failure.starts_with(&check.name()).then(|| TaskFailure {
        task: check.task.id.to_string(),
        name: check.name(),
        message: escape::line(failure),
        cause: failure.clone(),
        has_log: check.task.status.container.is_some(),
        could_not_start: false,
        is_recovered: true,
    })
}
