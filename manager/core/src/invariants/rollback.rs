//! Invariant 26: the leader rolls back an update only if the update policy requires it, and never rolls back
//! a rollback. The target is the last good revision or, if there is none, the revision that the update
//! started from. Its host ports may be closed, or limited to the address that the update gave them.
//!
//! A *good* revision has run in all replicas for the monitor period. A *rollout* is an update or a rollback,
//! and a revision's *template* is its task definition.

use shoal_proto::object::network::ingress_network;
use shoal_proto::object::service::{HostPort, NetworkTarget, Service, TaskTemplate};
use shoal_proto::object::update::{Rollout, RolloutDirection, RolloutState};

use super::{Transition, changed_services, is_by_leader};

/// Checks each rollback that the leader starts in one log entry.
pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    for (before, after) in changed_services(transition) {
        if !is_by_leader(transition, after) {
            continue;
        }
        let (Some(old), Some(new)) = (&before.rollout, &after.rollout) else {
            if before.rollout.is_none() && after.rollout.as_ref().is_some_and(is_rollback) {
                violations.push(format!(
                    "the leader started a rollback of service {} without a preceding update",
                    after.id
                ));
            }
            continue;
        };
        let is_new_rollout = old.direction != new.direction || old.started_at != new.started_at;
        // Invariant 36 covers the abort of a canary or blue-green release.
        if is_new_rollout && is_rollback(new) && before.release.is_none() {
            check_rollback(transition, before, old, new, violations);
        }
    }
}

fn is_rollback(rollout: &Rollout) -> bool {
    rollout.direction == RolloutDirection::Rollback
}

/// Checks the rollback `new`, which the leader started in place of the rollout `old`.
fn check_rollback(
    transition: &Transition<'_>,
    before: &Service,
    old: &Rollout,
    new: &Rollout,
    violations: &mut Vec<String>,
) {
    let id = before.id;
    if is_rollback(old) {
        violations.push(format!("the leader rolled back a rollback of service {id}"));
    }
    if old.state != RolloutState::Running || !before.settings.update.failure_action.may_roll_back() {
        violations.push(format!(
            "service {id} was rolled back although its update policy does not require it"
        ));
    }
    // Ignore the ingress network, because that attachment depends on the currently published ports.
    let ingress = NetworkTarget::Cluster(ingress_network());
    let template_for = |revision| {
        let mut states = [transition.after, transition.before].into_iter();
        let mut template = TaskTemplate::clone(&states.find_map(|state| state.revision(revision))?.template);
        template
            .networks
            .retain(|attachment| attachment.network != ingress);
        Some(template)
    };
    // The expected target is the last good revision, or else the revision that the update started from. Either is
    // skipped if it has the template that failed.
    let (failed, actual) = (template_for(before.revision), template_for(new.to));
    let restores = |copy: &Option<TaskTemplate>, original: &TaskTemplate| {
        (copy.as_ref().zip(failed.as_ref())).is_some_and(|(copy, failed)| is_copy(copy, original, failed))
    };
    let candidates = [before.good_revision, Some(old.from)].into_iter().flatten();
    let expected = candidates
        .filter_map(template_for)
        .find(|template| restores(&actual, template) || !restores(&failed, template));
    if actual == failed || !expected.is_some_and(|expected| restores(&actual, &expected)) {
        violations.push(format!(
            "service {id} was rolled back to a template other than its last good one"
        ));
    }
}

/// Returns whether `copy` is `original`, except for host ports that the `failed` template closed or limited.
fn is_copy(copy: &TaskTemplate, original: &TaskTemplate, failed: &TaskTemplate) -> bool {
    let limited = |port: &HostPort| {
        let addresses = failed.host_ports.iter().filter_map(|other| other.host_ip);
        let ports = addresses.map(|address| HostPort {
            host_ip: Some(address),
            ..port.clone()
        });
        ports.chain([port.clone()]).collect::<Vec<_>>()
    };
    let allowed: Vec<HostPort> = original.host_ports.iter().flat_map(limited).collect();
    let mut kept = (original.host_ports.iter()).filter(|port| failed.host_ports.contains(port));
    let with_its_ports = TaskTemplate {
        host_ports: original.host_ports.clone(),
        ..copy.clone()
    };
    with_its_ports == *original
        && copy.host_ports.iter().all(|port| allowed.contains(port))
        && kept.all(|port| copy.host_ports.contains(port))
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::service::TaskTemplate;
    use shoal_proto::object::update::{FailureAction, RolloutDirection};

    use crate::fixture::{Fixture, TestService};

    /// Returns a different template for each number.
    fn template_for(force_update: u64) -> TaskTemplate {
        TaskTemplate {
            force_update,
            ..TaskTemplate::default()
        }
    }

    #[test]
    fn detects_the_rollback_of_a_rollback() {
        let mut fixture = Fixture::new();
        let web = fixture.service("web", 1);
        let new = fixture.revision(web.id, 2, template_for(2));
        fixture.edit_service(web.id, |web| {
            web.settings.update.failure_action = FailureAction::Rollback
        });
        fixture.begin_rollout(web.id, new);
        let now = fixture.now + 1;
        // Turns the rollout into a rollback that starts at the time `at`, and returns the violations.
        let mut roll_back = |from, to, at| {
            fixture.edit_service(web.id, |web| {
                web.revision = to;
                let rollout = web.rollout.as_mut().unwrap();
                rollout.direction = RolloutDirection::Rollback;
                (rollout.from, rollout.to, rollout.started_at) = (from, to, at);
            });
            fixture.violations()
        };
        assert!(roll_back(new, web.revision, now).is_empty());
        assert_eq!(roll_back(web.revision, new, now + 1), ["rollback"]);
    }

    #[test]
    fn detects_a_rollback_against_the_policy() {
        let mut fixture = Fixture::new();
        let TestService {
            id: web,
            revision: web_revision,
        } = fixture.service("web", 1);
        let new = fixture.revision(web, 2, template_for(2));
        fixture.edit_service(web, |web| {
            web.settings.update.failure_action = FailureAction::Pause
        });
        fixture.begin_rollout(web, new);
        fixture.edit_service(web, |service| {
            service.revision = web_revision;
            let rollout = service.rollout.as_mut().unwrap();
            rollout.direction = RolloutDirection::Rollback;
            (rollout.from, rollout.to) = (new, web_revision);
        });
        assert_eq!(fixture.violations(), ["rollback"]);
    }

    #[test]
    fn detects_a_rollback_that_skips_the_good_revision() {
        // Revision 1 is good, the update to 2 never finished, and the update to 3 fails.
        for (skips_good_revision, expected) in [(false, None), (true, Some("rollback"))] {
            let mut fixture = Fixture::new();
            let TestService {
                id: web,
                revision: web_revision,
            } = fixture.service("web", 1);
            let unfinished = fixture.revision(web, 2, template_for(2));
            let failing = fixture.revision(web, 3, template_for(3));
            fixture.edit_service(web, |service| {
                service.settings.update.failure_action = FailureAction::Rollback;
                service.good_revision = Some(web_revision);
            });
            fixture.begin_rollout(web, unfinished);
            fixture.begin_rollout(web, failing);
            fixture.edit_service(web, |service| {
                service.revision = if skips_good_revision {
                    unfinished
                } else {
                    web_revision
                };
                let rollout = service.rollout.as_mut().unwrap();
                rollout.direction = RolloutDirection::Rollback;
                (rollout.from, rollout.to) = (failing, service.revision);
            });
            assert_eq!(fixture.violations().first().copied(), expected);
        }
    }
}
