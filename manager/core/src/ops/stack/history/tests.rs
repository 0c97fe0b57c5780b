//! Tests for the limits of a stack's history and for the service revisions that it retains.
//!
//! Each deployment adds a stack revision, which refers to one revision of each service. `fixture_with_shop`
//! deploys revision 1, with the services `shop_web` and `shop_api`. The history keeps at most 20 revisions
//! and 512 KiB, and must fit in one log entry of 1 MiB together with the deployment's changes.

use shoal_proto::object::Cause;
use shoal_proto::object::stack::{STACK_HISTORY_BYTES_MAX, STACK_REVISIONS_MAX};
use shoal_proto::time::Timestamp;

use super::stored_bytes;
use crate::ops::service::revise::RollbackScope;
use crate::ops::stack::RequestMode;
use crate::ops::stack::deploy::Prune;
use crate::ops::stack::fixture::{StackFixture, fixture_with_shop, service};
use crate::state::Proposal;

/// Returns the numbers of the stack revisions that are kept.
fn numbers(fixture: &StackFixture) -> Vec<u64> {
    let revisions = fixture.stack().revisions.iter();
    revisions.map(|revision| revision.number).collect()
}

#[test]
fn prunes_old_revisions_and_orphaned_service_revisions() {
    let (mut fixture, mut spec) = fixture_with_shop();
    let pruned = spec.services.pop().unwrap();
    let pruned_revision = fixture.state.service_named(&pruned.name).unwrap().revision;
    fixture.deploy(&spec, Prune::Services).unwrap();
    fixture.settle();
    assert!(fixture.state.service_named(&pruned.name).is_none());
    assert!(
        fixture.state.revision(pruned_revision).is_some(),
        "stack revision 1 is still a rollback target"
    );
    // These deployments push revisions 1 and 2 out of the history.
    for number in 0..STACK_REVISIONS_MAX {
        spec.services[0].template.container.image = format!("nginx:{number}");
        fixture.deploy(&spec, Prune::Nothing).unwrap();
    }
    let last = STACK_REVISIONS_MAX as u64 + 2;
    assert_eq!(numbers(&fixture), (3..=last).collect::<Vec<_>>());
    assert!(
        fixture.state.revision(pruned_revision).is_none(),
        "no stack revision references the service revision"
    );
}

#[test]
fn limits_the_history_of_a_large_stack_by_size() {
    let (mut fixture, mut spec) = fixture_with_shop();
    let extra_services = (0..490).map(|number| service(&format!("shop_s{number}"), "nginx:1"));
    spec.services.extend(extra_services);
    for number in 0..12 {
        spec.services[0].template.container.image = format!("nginx:{number}");
        fixture.deploy(&spec, Prune::Nothing).unwrap();
    }
    // Of the 13 revisions, the size limit drops at least the two oldest.
    let kept = numbers(&fixture);
    assert!(
        kept.len() > 2 && kept.len() < 12 && kept.ends_with(&[12, 13]),
        "{kept:?}"
    );
    assert!(stored_bytes(fixture.stack()) <= STACK_HISTORY_BYTES_MAX);
}

#[test]
fn stack_history_retains_service_revisions() {
    let (mut fixture, mut spec) = fixture_with_shop();
    let first = fixture.state.service_named("shop_web").unwrap().revision;
    spec.services[0].template.container.image = "nginx:2".to_owned();
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    // Update the service outside the stack more often than a service's own history limit of 20.
    for number in 0..30 {
        fixture.edit("shop_web", |spec| {
            spec.template.container.image = format!("other:{number}");
        });
        fixture.settle();
    }
    assert!(fixture.state.revision(first).is_some());
    fixture.rollback(1, RollbackScope::Template).unwrap();
}

#[test]
fn history_shrinks_to_fit_a_large_deployment() {
    let (mut fixture, mut spec) = fixture_with_shop();
    let extra_services = (0..130).map(|number| service(&format!("shop_s{number}"), "nginx:1"));
    spec.services.extend(extra_services);
    // Each deployment writes 132 templates of 6 kB, which leaves too little room for all 17 stack revisions.
    for number in 0..16 {
        for service in &mut spec.services {
            service.template.container.env = vec![format!("N={number}{}", "x".repeat(6_000))];
        }
        let planned = fixture
            .plan_deploy(&spec, Prune::Nothing, RequestMode::Apply)
            .unwrap();
        let transactions = vec![planned.transaction.clone()];
        let proposal = Proposal {
            level: shoal_proto::level::CURRENT,
            ..Proposal::new(Timestamp::from_ms(1), Cause::default(), transactions)
        };
        assert!(
            proposal.to_bytes().is_ok(),
            "deployment {number} is within the limits"
        );
        fixture.commit(planned);
    }
    assert!(numbers(&fixture).len() < 17, "{:?}", numbers(&fixture));
}
