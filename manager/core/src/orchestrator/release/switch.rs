//! Switches traffic between the old and the new replica set of a canary or blue-green release.
//!
//! `Service::live_set` names the set that serves traffic, and `Release::other_set` the other one, so a switch
//! is one write to the service. The blue-green services of a stack, called *members*, switch together in one
//! transaction.

use std::sync::Arc;

use shoal_proto::digest::Digest;
use shoal_proto::level;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::{CHECK_SLOT, ReleasePhase, TaskRole};
use shoal_proto::object::service::Service;

use super::super::update::undo::Undo;
use super::sets::count_serving;
use crate::draft::Draft;
use crate::seen::{RollCallSubject, Witnesses};
use crate::state::State;
use crate::state::predicates::is_serving;

/// Returns the services that switch together with `service`, including itself: the stack's blue-green services
/// that await promotion, or that were promoted with it.
pub fn members(state: &State, service: &Arc<Service>) -> Vec<Arc<Service>> {
    let Some((stack, _)) = service.switch_group() else {
        return vec![Arc::clone(service)];
    };
    let mut members = state.live_services(stack);
    members.retain(|member| service.switches_with(member));
    members
}

/// Makes the new set live in all members.
pub(super) fn promote(draft: &mut Draft<'_>, service: &Arc<Service>) {
    change_members(draft, service, |draft, mut member| {
        let release = member.release.as_mut()?;
        std::mem::swap(&mut member.live_set, &mut release.other_set);
        release.phase = ReleasePhase::Promoted;
        release.since = draft.now;
        release.weight = 100;
        release.check_revision = None;
        member.rollout.as_mut()?.reason = None;
        Some(member)
    });
}

/// Returns whether the switch back must wait until the nodes of half of the standby tasks have responded to a roll call,
/// or are marked down.
pub(super) fn awaits_standby(draft: &mut Draft<'_>, service: &Service) -> bool {
    let state = draft.state;
    let standby = state
        .tasks_of_service(service.id)
        .filter(|task| service.role_of(&task.plan) == TaskRole::Standby && is_serving(state, task));
    let nodes: Vec<_> = standby.filter_map(|task| task.plan.node).collect();
    let witnesses = Witnesses {
        needed: nodes.len().div_ceil(2),
        nodes,
    };
    draft
        .roll_call(service.id, RollCallSubject::Switch, &witnesses)
        .is_some()
}

/// Rolls all members back to the revision of their old set.
pub(super) fn abort(draft: &mut Draft<'_>, service: &Arc<Service>, reason: &Reason) {
    change_members(draft, service, |draft, member| {
        let old = draft.revision(member.rollout.as_ref()?.from)?;
        let mut undo = Undo::plan(draft, member, &old);
        end_for_rollback(draft.state, &mut undo.service, undo.target.digest);
        Some(undo.start(draft, reason.clone()))
    });
}

/// Applies `change` to each member, and makes the writes commit in one transaction. A member for which
/// `change` returns `None` stays as it is.
fn change_members(
    draft: &mut Draft<'_>,
    service: &Arc<Service>,
    change: impl Fn(&mut Draft<'_>, Service) -> Option<Service>,
) {
    for member in members(draft.state, service) {
        if let Some(changed) = draft.service(member.id).and_then(|member| change(draft, member)) {
            draft.put_service(changed);
        }
    }
    draft.atomic_stacks.extend(service.stack);
}

/// Ends the release of a service that is about to roll back to the template with this digest.
///
/// If the old set stands by with that template, it becomes live again, and the rollback has no task to replace.
/// That needs half of the replicas, because a set that lost nodes or missed a scale-up could not carry the load.
pub fn end_for_rollback(state: &State, service: &mut Service, target: Digest) {
    let old = service
        .rollout
        .as_ref()
        .and_then(|rollout| state.revision(rollout.from));
    let Some(release) = service.release.as_deref() else {
        return;
    };
    let standing_by = count_serving(state, service, TaskRole::Standby) as u64;
    let can_serve = standing_by > 0 && standing_by * 2 >= service.settings.mode.scale().unwrap_or_default();
    if can_serve && old.is_some_and(|old| old.digest == target) {
        let retired = std::mem::replace(&mut service.live_set, release.other_set);
        keep_as_fallback(state, service, retired);
    }
    end(state, service);
}

/// Ends the service's release. A canary that serves alone becomes the live set, so it is replaced through the stop gate.
pub fn end(state: &State, service: &mut Service) {
    let canary = service.unpromoted_release().filter(|release| release.weight > 0);
    if let Some(set) = canary.map(|release| release.other_set) {
        let serves = |role| count_serving(state, service, role) > 0;
        match serves(TaskRole::Preview) && !serves(TaskRole::Live) {
            true => service.live_set = set,
            false => keep_as_fallback(state, service, set),
        }
    }
    service.release = None;
}

/// Records a set that loses its traffic to tasks whose nodes may have died unnoticed.
fn keep_as_fallback(state: &State, service: &mut Service, set: u64) {
    if state.level() >= level::FIFTH {
        service.fallback_set = Some(set);
    }
}

/// Makes the fallback set live again if it still serves and the live set does not. Returns whether it did.
pub(super) fn fall_back(draft: &mut Draft<'_>, service: &Service) -> bool {
    let Some(set) = service.fallback_set.filter(|_| !service.wants_no_replicas()) else {
        return false;
    };
    let state = draft.state;
    let serves = |set: u64| {
        let mut tasks = state.tasks_of_service(service.id);
        tasks.any(|task| {
            task.plan.replica_set == set && task.plan.slot != CHECK_SLOT && is_serving(state, task)
        })
    };
    let falls_back = serves(set) && !serves(service.live_set);
    if falls_back {
        draft.put_service(Service {
            live_set: set,
            fallback_set: None,
            ..service.clone()
        });
    }
    falls_back
}
