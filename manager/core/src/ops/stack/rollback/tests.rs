//! Tests for stack rollback and restart. A rollback to revision 0 selects the default target: the newest
//! earlier revision that converged.
//!
//! In the fixture, revision 1 of the stack `shop` has the services `shop_web` and `shop_api`. Each has one
//! replica of `nginx:1`, a published port and the secret `shop_key`. `deploy`, `rollback` and `restart`
//! return one line per object. `scale` and `edit` change a service outside the stack.
//! `RollbackScope::Template` leaves settings such as the replica count as they are.

use shoal_proto::object::release::{ReleasePolicy, ReleaseStep, Strategy};
use shoal_proto::object::service::{SchedulingMode, Service, ServiceSpec};
use shoal_proto::object::stack::{DeployState, GitCommit, StackSpec};
use shoal_proto::object::update::RolloutDirection;

use crate::ops::ErrorKind;
use crate::ops::service::revise::RollbackScope;
use crate::ops::stack::RequestMode;
use crate::ops::stack::deploy::{DeployRequest, Prune, deploy};
use crate::ops::stack::fixture::{
    StackFixture, describe_change, fixture_with_shop, image, replicas, service,
};
use crate::state::Transaction;

/// Deploys twice, and returns both specs. Revision 2 changes `shop_web` to `nginx:2` and adds `shop_extra`.
fn fixture_with_two_revisions() -> (StackFixture, StackSpec, StackSpec) {
    let (mut fixture, first) = fixture_with_shop();
    let mut second = first.clone();
    second.services[0].template.container.image = "nginx:2".to_owned();
    second.services.push(service("shop_extra", "extra:1"));
    fixture.deploy(&second, Prune::Nothing).unwrap();
    (fixture, first, second)
}

fn rollback_error(fixture: &mut StackFixture, to: u64) -> (ErrorKind, String) {
    let error = fixture.rollback(to, RollbackScope::Template).unwrap_err();
    (error.kind, error.message)
}

#[test]
fn a_deploy_records_its_commit_and_a_rollback_restores_the_earlier_one() {
    let (mut fixture, mut spec) = fixture_with_shop();
    let commits = ["a", "b"].map(|digit| GitCommit {
        id: digit.repeat(40),
        is_dirty: digit == "b",
    });
    for commit in &commits {
        spec.services[0].template.container.image = format!("nginx:{commit}");
        let planned = fixture.planned(RequestMode::Apply, |plan, caller| {
            let request = DeployRequest {
                spec: &spec,
                prune: Prune::Nothing,
                caller,
                commit: Some(commit),
            };
            deploy(plan, &request)
        });
        fixture.commit(planned.unwrap());
    }
    fixture.rollback(2, RollbackScope::Template).unwrap();
    let recorded = fixture
        .stack()
        .revisions
        .iter()
        .map(|revision| revision.commit.as_ref());
    let [a, b] = commits.each_ref().map(Some);
    assert_eq!(Vec::from_iter(recorded), [None, a, b, a]);
}

#[test]
fn restores_an_older_revision_under_a_new_number() {
    let (mut fixture, ..) = fixture_with_two_revisions();
    let changes = fixture.rollback(0, RollbackScope::Template).unwrap();
    let expected = [
        "unchanged service shop_api",
        "rolled back service shop_web",
        "removed service shop_extra",
    ];
    assert_eq!(changes, expected);
    assert_eq!(image(&fixture, "shop_web"), "nginx:1");
    let web = fixture.state.service_named("shop_web").unwrap();
    assert_eq!(
        web.rollout.as_ref().unwrap().direction,
        RolloutDirection::Rollback
    );
    let newest = fixture.stack().revisions.last().unwrap();
    assert_eq!(
        (newest.number, newest.restores, newest.services.len()),
        (3, Some(1), 2)
    );
    // A second rollback returns to revision 2.
    fixture.settle();
    fixture.rollback(0, RollbackScope::Template).unwrap();
    assert_eq!(image(&fixture, "shop_web"), "nginx:2");
    assert_eq!(image(&fixture, "shop_extra"), "extra:1");
}

#[test]
fn rollback_after_restart_skips_unchanged_services() {
    let (mut fixture, ..) = fixture_with_two_revisions();
    fixture.restart(&[]).unwrap();
    let changes = fixture.rollback(1, RollbackScope::Template).unwrap();
    let expected = [
        "unchanged service shop_api",
        "rolled back service shop_web",
        "removed service shop_extra",
    ];
    assert_eq!(changes, expected);
}

#[test]
fn keeps_scaled_replicas_unless_settings_are_restored() {
    let (mut fixture, ..) = fixture_with_two_revisions();
    fixture.scale("shop_web", 7);
    fixture.rollback(1, RollbackScope::Template).unwrap();
    assert_eq!(
        replicas(&fixture, "shop_web"),
        SchedulingMode::Replicated { replicas: 7 }
    );
    let changes = fixture.rollback(1, RollbackScope::TemplateAndSettings).unwrap();
    assert!(
        changes.contains(&"updated service shop_web".to_owned()),
        "{changes:?}"
    );
    assert_eq!(
        replicas(&fixture, "shop_web"),
        SchedulingMode::Replicated { replicas: 1 }
    );
}

#[test]
fn deploy_applies_a_changed_replica_count_after_rollback() {
    let (mut fixture, first, mut second) = fixture_with_two_revisions();
    second.services[0].settings.mode = SchedulingMode::Replicated { replicas: 3 };
    fixture.deploy(&second, Prune::Nothing).unwrap();
    fixture.rollback(1, RollbackScope::Template).unwrap();
    assert_eq!(
        replicas(&fixture, "shop_web"),
        SchedulingMode::Replicated { replicas: 3 }
    );
    fixture.deploy(&first, Prune::Nothing).unwrap();
    assert_eq!(
        replicas(&fixture, "shop_web"),
        SchedulingMode::Replicated { replicas: 1 }
    );
}

#[test]
fn recreates_a_pruned_service() {
    let (mut fixture, first) = fixture_with_shop();
    let mut second = first.clone();
    second.services.pop();
    fixture.deploy(&second, Prune::Services).unwrap();
    fixture.settle();
    assert!(fixture.state.services().all(|service| service.name != "shop_api"));
    let changes = fixture.rollback(1, RollbackScope::Template).unwrap();
    assert!(
        changes.contains(&"created service shop_api".to_owned()),
        "{changes:?}"
    );
    let api = fixture.state.service_named("shop_api").unwrap();
    let revision = fixture.state.revision(api.revision).unwrap();
    let secret = fixture.state.secret_named("shop_key").unwrap();
    assert_eq!(
        revision.template.container.secrets[0].version,
        Some(secret.versions[0].id)
    );
    assert_eq!(api.settings.ingress_ports.len(), 1);
    // The history has two deployments and the rollback. This deployment must not add a fourth revision.
    fixture.deploy(&first, Prune::Services).unwrap();
    assert_eq!(
        fixture.stack().revisions.len(),
        3,
        "the original file matches the restored state"
    );
}

#[test]
fn restores_the_earlier_secret_version() {
    let (mut fixture, mut spec) = fixture_with_shop();
    spec.secrets[0].digest = fixture.upload(b"another secret");
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    fixture.rollback(0, RollbackScope::Template).unwrap();
    let web = fixture.state.service_named("shop_web").unwrap();
    let used = &fixture
        .state
        .revision(web.revision)
        .unwrap()
        .template
        .container
        .secrets[0];
    let secret = fixture.state.secret_named("shop_key").unwrap();
    assert_eq!(used.version, Some(secret.versions[0].id));
}

#[test]
fn same_content_reuses_the_older_secret_version() {
    let (mut fixture, first) = fixture_with_shop();
    let mut second = first.clone();
    second.secrets[0].digest = fixture.upload(b"another secret");
    fixture.deploy(&second, Prune::Nothing).unwrap();
    fixture.rollback(1, RollbackScope::Template).unwrap();
    let changes = fixture.deploy(&first, Prune::Nothing).unwrap();
    for expected in ["updated secret shop_key", "unchanged service shop_web"] {
        assert!(changes.contains(&expected.to_owned()), "{changes:?}");
    }
    let numbers = |fixture: &StackFixture| -> Vec<u64> {
        let secret = fixture.state.secret_named("shop_key").unwrap();
        secret.versions.iter().map(|version| version.number).collect()
    };
    // The current version comes last. Version 1 has moved there, and no version 3 was created.
    assert_eq!(numbers(&fixture), [2, 1]);
    // A new service gets the version that the file specifies, although a higher version number exists.
    second.secrets[0].digest = first.secrets[0].digest;
    second.services.push(ServiceSpec {
        name: "shop_extra".to_owned(),
        ..second.services[0].clone()
    });
    fixture.deploy(&second, Prune::Nothing).unwrap();
    let used = ["shop_web", "shop_extra"].map(|name| {
        let service = fixture.state.service_named(name).unwrap();
        let template = &fixture.state.revision(service.revision).unwrap().template;
        template.container.secrets[0].version
    });
    assert_eq!(used[0], used[1]);
    second.secrets[0].digest = fixture.upload(b"a third secret");
    fixture.deploy(&second, Prune::Nothing).unwrap();
    assert_eq!(numbers(&fixture), [2, 1, 3]);
}

#[test]
fn rejects_an_invalid_target_with_a_reason() {
    let (mut fixture, _) = fixture_with_shop();
    let (kind, message) = rollback_error(&mut fixture, 0);
    assert_eq!(kind, ErrorKind::FailedPrecondition);
    assert_eq!(
        message,
        "stack shop has no revision before revision 1 to roll back to"
    );
    let (kind, message) = rollback_error(&mut fixture, 9);
    assert_eq!(kind, ErrorKind::NotFound);
    let expected = "stack shop has no revision 9: revision 1 is the only one; see `shoal stack history shop`";
    assert_eq!(message, expected);
    let (_, message) = rollback_error(&mut fixture, 1);
    let expected =
        "stack shop already matches revision 1: choose another with `--to`; see `shoal stack history shop`";
    assert_eq!(message, expected);
}

#[test]
fn default_target_skips_failed_revisions() {
    let (mut fixture, first, second) = fixture_with_two_revisions();
    // Add revisions 3 and 4, and mark 2 and 3 as failed. The rollback from 4 then becomes revision 5.
    fixture.deploy(&first, Prune::Nothing).unwrap();
    fixture.set_outcome(2, DeployState::RolledBack);
    fixture.deploy(&second, Prune::Nothing).unwrap();
    fixture.set_outcome(3, DeployState::Failed);
    fixture.rollback(0, RollbackScope::Template).unwrap();
    assert_eq!(fixture.stack().revisions.last().unwrap().restores, Some(1));
    // A revision that is being rolled back is skipped too.
    fixture.set_outcome(4, DeployState::RollingBack);
    let (_, message) = rollback_error(&mut fixture, 0);
    assert!(
        message.starts_with("stack shop already matches revision 1"),
        "{message}"
    );
    fixture.set_outcome(1, DeployState::Failed);
    let (kind, message) = rollback_error(&mut fixture, 0);
    assert_eq!(kind, ErrorKind::FailedPrecondition);
    let expected = "all revisions of stack shop before revision 5 failed or were never promoted: choose one with `--to`; see `shoal stack \
         history shop`";
    assert_eq!(message, expected);
}

#[test]
fn default_target_skips_a_revision_that_was_superseded_before_it_converged() {
    let (mut fixture, _, mut third) = fixture_with_two_revisions();
    fixture.set_outcome(1, DeployState::Converged);
    third.services[0].template.container.image = "nginx:3".to_owned();
    fixture.deploy(&third, Prune::Nothing).unwrap();
    fixture.rollback(0, RollbackScope::Template).unwrap();
    assert_eq!(fixture.stack().revisions.last().unwrap().restores, Some(1));
}

#[test]
fn rejects_a_target_that_needs_a_deleted_secret() {
    let (mut fixture, mut spec) = fixture_with_shop();
    for service in &mut spec.services {
        service.template.container.secrets.clear();
    }
    spec.secrets.clear();
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    let secret = fixture.state.secret_named("shop_key").unwrap().clone();
    let mut transaction = Transaction::new();
    transaction.delete(secret);
    fixture.apply(transaction);
    let (kind, message) = rollback_error(&mut fixture, 1);
    assert_eq!(kind, ErrorKind::FailedPrecondition);
    let expected = "cannot roll back stack shop to revision 1: service shop_api used a version of secret shop_key, \
         which no longer exists";
    assert_eq!(message, expected);
}

#[test]
fn reverts_drift_since_the_newest_deployment() {
    let (mut fixture, _) = fixture_with_shop();
    fixture.edit("shop_web", |spec| {
        spec.template.container.image = "hacked:1".to_owned()
    });
    fixture.rollback(1, RollbackScope::Template).unwrap();
    assert_eq!(image(&fixture, "shop_web"), "nginx:1");
    assert_eq!(fixture.stack().revisions.len(), 2);
}

#[test]
fn plan_includes_specs_before_and_after() {
    let (mut fixture, ..) = fixture_with_two_revisions();
    let planned = fixture.plan_rollback(1, RollbackScope::Template).unwrap();
    let changes = &planned.response.changes;
    let web = changes
        .iter()
        .find(|change| describe_change(change) == "rolled back service shop_web")
        .unwrap();
    assert!(web.replaces_tasks && web.before.is_some() && web.after.is_some());
    let extra = changes
        .iter()
        .find(|change| describe_change(change) == "removed service shop_extra")
        .unwrap();
    assert!(!extra.replaces_tasks && extra.before.is_some() && extra.after.is_none());
}

#[test]
fn default_target_skips_a_preview_that_was_never_promoted() {
    let (mut fixture, mut spec) = fixture_with_shop();
    // A blue-green release starts only for a service that has run, so mark its revision as good.
    let mut web = Service::clone(fixture.state.service_named("shop_web").unwrap());
    web.good_revision = Some(web.revision);
    let mut transaction = Transaction::new();
    transaction.put(web);
    fixture.apply(transaction);
    spec.services[0].settings.release = Some(Box::new(ReleasePolicy {
        error_rate: None,
        strategy: Strategy::BlueGreen,
        steps: vec![ReleaseStep {
            weight: 0,
            pause_ms: None,
        }],
        check: None,
        keep_old_ms: 0,
    }));
    // Each deployment starts a release that waits for a manual promotion.
    for image in ["nginx:2", "nginx:3"] {
        spec.services[0].template.container.image = image.to_owned();
        fixture.deploy(&spec, Prune::Nothing).unwrap();
    }
    let planned = fixture.plan_rollback(0, RollbackScope::Template).unwrap();
    assert!(
        planned
            .response
            .changes
            .iter()
            .any(|change| change.reverts_release)
    );
    fixture.rollback(0, RollbackScope::Template).unwrap();
    assert_eq!(image(&fixture, "shop_web"), "nginx:1");
}

#[test]
fn restart_is_not_reverted_by_the_next_deploy() {
    let (mut fixture, spec) = fixture_with_shop();
    // A restart gives only the named service a new revision.
    assert_eq!(fixture.restart(&["web"]).unwrap(), ["restarted service shop_web"]);
    assert_eq!(
        fixture
            .state
            .service_named("shop_web")
            .unwrap()
            .last_revision_number,
        2
    );
    assert_eq!(
        fixture
            .state
            .service_named("shop_api")
            .unwrap()
            .last_revision_number,
        1
    );
    // Deploying the same file writes no log entry.
    let index = fixture.state.index();
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(fixture.state.index(), index);
    // An empty list restarts all services.
    fixture.restart(&[]).unwrap();
    assert_eq!(
        fixture
            .state
            .service_named("shop_api")
            .unwrap()
            .last_revision_number,
        2
    );
    let error = fixture.restart(&["wbe"]).unwrap_err();
    let expected =
        "stack shop has no service \"wbe\"; available services: shop_web, shop_api; did you mean shop_web?";
    assert_eq!(
        (error.kind, error.message.as_str()),
        (ErrorKind::NotFound, expected)
    );
}
