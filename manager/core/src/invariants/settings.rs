//! Invariant 37: an automatic rollback undoes every setting that the failed update changed, and keeps later manual
//! changes, an unset order and the restrictions of routes. The leader changes a service's settings in no other way, except in a stack
//! rollback. No rollback, whoever starts it, takes the password or the list of addresses from a route.
//!
//! The service's `rollback_settings` carry the promise from the update to the rollback, so each of the three steps
//! is checked on its own.

use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{Service, ServiceSettings};
use shoal_proto::object::update::{RolloutDirection, RolloutState};
use shoal_proto::spec::route::Route;

use super::rules::digest;
use super::{Transition, changed_services, is_by_leader};
use crate::old_data::keep_unset_order;

pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    for (before, after) in changed_services(transition) {
        let rollout = after
            .rollout
            .as_ref()
            .filter(|_| after.revision != before.revision);
        let problem = match (
            is_by_leader(transition, after),
            rollout.map(|rollout| rollout.direction),
        ) {
            (false, Some(RolloutDirection::Update)) => check_update(transition, before, after),
            (false, None) => check_manual_change(before, after),
            (false, Some(RolloutDirection::Rollback)) => check_restrictions(before, after),
            (true, Some(RolloutDirection::Rollback)) => {
                check_restrictions(before, after).or_else(|| check_rollback(before, after))
            }
            (true, _) => (before.settings != after.settings).then_some("the leader changed the settings"),
        };
        violations.extend(problem.map(|problem| format!("service {}: {problem}", after.id)));
    }
}

/// Returns the settings that the service would have after an automatic rollback.
fn promised(service: &Service) -> &ServiceSettings {
    service.rollback_settings.as_deref().unwrap_or(&service.settings)
}

/// An update of a service that runs its good revision must be able to return to the settings before it.
fn check_update(transition: &Transition<'_>, before: &Service, after: &Service) -> Option<&'static str> {
    let state = transition.before;
    let is_finished = before
        .rollout
        .as_ref()
        .is_none_or(|rollout| rollout.state == RolloutState::Completed);
    let is_good = digest(state, before.good_revision?) == digest(state, before.revision);
    // A deploy that starts a stopped service must not return to zero replicas.
    let mut replaced = before.settings.clone();
    let started_count = before
        .stopped_replicas
        .filter(|_| after.stopped_replicas.is_none());
    if let Some(mode) = started_count.and_then(|count| replaced.mode.scaled(count))
        && after
            .stack
            .is_some_and(|stack| transition.after.stack(stack) != state.stack(stack))
    {
        replaced.mode = mode;
    }
    (is_finished && is_good && *promised(after) != replaced)
        .then_some("the update did not save the settings that it replaces")
}

fn check_manual_change(before: &Service, after: &Service) -> Option<&'static str> {
    let is_scaled = before.settings.mode != after.settings.mode;
    let expected = if is_scaled {
        &after.settings
    } else {
        promised(before)
    };
    (promised(after).mode != expected.mode).then_some("a rollback would not keep a manual replica count")
}

fn check_rollback(before: &Service, after: &Service) -> Option<&'static str> {
    let reason = after.rollout.as_ref()?.reason.as_ref().map(Reason::to_string);
    let reports_kept_settings = reason.is_some_and(|reason| reason.contains(" restored, because "));
    let mut expected = promised(before).clone();
    keep_unset_order(&mut expected, &before.settings);
    if has_promised_routes(before, after) {
        expected.routes.clone_from(&after.settings.routes);
    }
    (after.settings != expected && !reports_kept_settings)
        .then_some("the rollback kept a setting of the failed update")
}

/// Returns whether each route is as promised, or differs only where it is restricted.
fn has_promised_routes(before: &Service, after: &Service) -> bool {
    let (promised, routes) = (&promised(before).routes, &after.settings.routes);
    let is_restored = |old: &Route| {
        routes
            .iter()
            .any(|new| new.key() == old.key() && new.port == old.port)
    };
    promised.iter().all(is_restored)
        && routes
            .iter()
            .all(|new| new.is_restricted() || promised.contains(new))
}

fn check_restrictions(before: &Service, after: &Service) -> Option<&'static str> {
    let is_opened = |old: &Route| {
        let mut same = after.settings.routes.iter().filter(|new| new.key() == old.key());
        same.any(|new| {
            (old.basic_auth.is_some() && new.basic_auth.is_none())
                || (!old.allow.is_empty() && new.allow.is_empty())
        })
    };
    before
        .settings
        .routes
        .iter()
        .any(is_opened)
        .then_some("the rollback opened a route")
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::Cause;
    use shoal_proto::object::service::SchedulingMode;

    use crate::fixture::Fixture;
    use crate::state::{Proposal, Transaction};

    #[test]
    fn detects_a_leader_that_scales_a_service() {
        let mut fixture = Fixture::new();
        let web = fixture.service("web", 1).id;
        let mut scaled = (**fixture.state.service(web).unwrap()).clone();
        scaled.settings.mode = SchedulingMode::Replicated { replicas: 2 };
        let mut transaction = Transaction::new();
        transaction.put(scaled);
        fixture.apply(&Proposal::new(fixture.now, Cause::default(), vec![transaction]));
        assert_eq!(fixture.violations(), ["settings"]);
    }
}
