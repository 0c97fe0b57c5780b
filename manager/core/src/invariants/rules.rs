//! Predicates that several invariant checks share. They restate the rules of the scheduler and the
//! orchestrator on purpose, so that a bug there cannot hide itself.
//!
//! During a canary or blue-green release, a service has two replica sets, of which one is *live*. Slot 0 of a
//! set is reserved for the release's *check*, a one-shot test task. Replicas are numbered from 1.

use shoal_proto::digest::Digest;
use shoal_proto::id::RevisionId;
use shoal_proto::object::node::{Availability, Node, NodeState};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{Service, SlotKey, TaskTemplate};
use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::object::update::{Rollout, RolloutDirection, RolloutState, UpdatePolicy};
use shoal_proto::spec::constraint::parse;

use crate::state::State;
use crate::state::predicates::node_of;

/// Returns whether a task should run and is not terminal.
pub(super) fn is_active(task: &Task) -> bool {
    task.plan.desired.wants_to_run() && !task.status.state.is_terminal()
}

/// Returns whether a change requests a task to stop.
pub(super) fn is_stop_requested(before: &Task, after: &Task) -> bool {
    before.plan.desired.wants_to_run() && !after.plan.desired.wants_to_run()
}

/// Returns whether a change allows a new or prepared task to start.
pub(super) fn is_promoted(before: Option<&Task>, after: &Task) -> bool {
    before.is_none_or(|task| task.plan.desired == DesiredState::Ready)
        && matches!(after.plan.desired, DesiredState::Running | DesiredState::Complete)
}

/// Returns whether `newer` was created to replace `older`.
pub(super) fn replaces(newer: &Task, older: &Task) -> bool {
    newer.plan.replaces().is_some_and(|(task, _)| task == older.id)
}

pub(super) fn is_on_ready_node(state: &State, task: &Task) -> bool {
    node_of(state, task).is_some_and(|node| node.status.state == NodeState::Ready)
}

/// Returns whether a node is ready and active, and is not being removed.
pub(super) fn is_available(node: &Node) -> bool {
    node.status.state == NodeState::Ready
        && node.plan.availability == Availability::Active
        && node.plan.removing_since.is_none()
}

pub(super) fn meets_constraints(template: &TaskTemplate, node: &Node) -> bool {
    let is_satisfied = |text: &String| parse(text).is_ok_and(|constraint| constraint.matches(node));
    template.placement.constraints.iter().all(is_satisfied)
}

/// Returns the digest of a revision's template. Revisions with equal digests have the same template.
pub(super) fn digest(state: &State, revision: RevisionId) -> Option<Digest> {
    state.revision(revision).map(|revision| revision.digest)
}

pub(super) fn running_rollout(service: &Service) -> Option<&Rollout> {
    let rollout = service.rollout.as_ref();
    rollout.filter(|rollout| rollout.state == RolloutState::Running)
}

/// Returns the policy that governs a rollout.
pub(super) fn policy<'s>(service: &'s Service, rollout: &Rollout) -> &'s UpdatePolicy {
    match rollout.direction {
        RolloutDirection::Update => &service.settings.update,
        RolloutDirection::Rollback => &service.settings.rollback,
    }
}

/// Returns whether a task reserves resources, host ports or generic resources.
pub(super) fn has_reservation(state: &State, task: &Task) -> bool {
    state.template_of(task).is_some_and(|template| {
        template.resources.reservations != Default::default()
            || !template.host_ports.is_empty()
            || !template.generic.is_empty()
    })
}

/// Returns whether the slot of an ended task may still need that task's place: it should run and does not, or
/// its rollout can still be rolled back.
pub fn may_return(state: &State, ended: &Task) -> bool {
    let Some(service) = state.service(ended.plan.service) else {
        return false;
    };
    let wanted = || {
        state
            .tasks_of_slot(service.id, ended.plan.slot)
            .filter(|task| task.plan.desired.wants_to_run() && is_live(state, task))
    };
    let is_exhausted = state
        .slot(service.id, ended.plan.slot)
        .is_some_and(|slot| match slot.exhausted {
            // A corrected version can run only on the node of the slot's volumes.
            Some(Reason::AttemptsExhausted { .. }) => slot.volume_node.is_none(),
            ref reason => reason.is_some(),
        });
    let is_down = wanted().all(|task| task.status.state != TaskState::Running)
        && (wanted().next().is_some() || !is_exhausted);
    let is_rolling = service
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.state != RolloutState::Completed);
    ended.status.state.is_terminal()
        && ended.plan.desired != DesiredState::Remove
        && !service.settings.mode.is_job()
        && (is_down || is_rolling)
}

/// Returns whether a task is a replica in its service's live set.
pub(super) fn is_live(state: &State, task: &Task) -> bool {
    let service = state.service(task.plan.service);
    service.is_none_or(|service| replica_set(task) == (service.live_set, false))
}

/// Returns a task's replica set, and whether the task is that set's check.
pub(super) fn replica_set(task: &Task) -> (u64, bool) {
    (task.plan.replica_set, task.plan.slot == SlotKey::Number(0))
}

/// Returns whether an ended task never had a process.
pub(super) fn never_started(task: &Task) -> bool {
    task.status.running_since.is_none() && task.status.exit_code.is_none()
}
