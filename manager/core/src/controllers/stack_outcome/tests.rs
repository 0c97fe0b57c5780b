//! Tests for deployment outcomes and automatic stack rollback.
//!
//! The stack `shop` has the services `shop_web` and `shop_api`, in that order, both with the image `nginx:1`.
//! `fixture_with_shop` deploys it as revision 1. Each later deployment or rollback adds a revision. No tasks
//! run, so the tests edit the services' rollouts to simulate success and failure.

use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{SchedulingMode, Service, ServiceSettings};
use shoal_proto::object::stack::{DeployState, StackFailureAction, StackSpec};
use shoal_proto::object::update::{FailureAction, RolloutState};
use shoal_proto::time::Timestamp;

use super::reconcile_stack;
use crate::ops::stack::deploy::Prune;
use crate::ops::stack::fixture::{StackFixture, fixture_with_shop, image, service};
use crate::state::Transaction;

/// Applies the leader's changes to the stack until none is left, and returns their descriptions. Only the
/// state carries over between steps.
fn drive(fixture: &mut StackFixture) -> Vec<String> {
    let mut actions = Vec::new();
    loop {
        let (state, stack) = (fixture.state.clone(), fixture.stack().clone());
        let next = reconcile_stack(&state, &mut fixture.ids, Timestamp::from_ms(1_000), &stack);
        let Some((transaction, action)) = next else {
            return actions;
        };
        fixture.apply(transaction);
        actions.push(action);
    }
}

/// Returns a stack that has converged at revision 2. Its services have zero replicas, because the fixture has
/// no nodes.
fn converged_shop() -> (StackFixture, StackSpec) {
    let (mut fixture, mut spec) = fixture_with_shop();
    for service in &mut spec.services {
        service.settings.mode = SchedulingMode::Replicated { replicas: 0 };
    }
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(drive(&mut fixture), ["stack shop converged"]);
    (fixture, spec)
}

/// Pauses the service's rollout as if its tasks had failed.
fn fail_rollout(fixture: &mut StackFixture, name: &str) {
    let mut service = Service::clone(fixture.state.service_named(name).unwrap());
    let rollout = service.rollout.as_mut().unwrap();
    rollout.state = RolloutState::Paused;
    rollout.reason = Some(Reason::TooManyFailures {
        failed: 1,
        total: 1,
        last: "exit code 1".to_owned(),
    });
    let mut transaction = Transaction::new();
    transaction.put(service);
    fixture.apply(transaction);
}

fn change_all_images(spec: &mut StackSpec) {
    for service in &mut spec.services {
        service.template.container.image = "next:1".to_owned();
    }
}

/// Returns the number and the outcome of each stack revision, oldest first.
fn outcomes(fixture: &StackFixture) -> Vec<(u64, DeployState)> {
    let revisions = fixture.stack().revisions.iter();
    revisions
        .map(|revision| (revision.number, revision.outcome.as_ref().unwrap().state))
        .collect()
}

#[test]
fn one_failed_service_rolls_back_the_stack() {
    let (mut fixture, mut spec) = converged_shop();
    change_all_images(&mut spec);
    spec.on_failure = Some(StackFailureAction::Rollback);
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(drive(&mut fixture), [""; 0]);
    fail_rollout(&mut fixture, "shop_api");
    assert_eq!(
        drive(&mut fixture),
        ["stack shop rolling back", "stack rollback --to 2 shop"]
    );
    let images = ["shop_web", "shop_api"].map(|name| image(&fixture, name));
    assert_eq!(images, ["nginx:1", "nginx:1"]);
    let newest = fixture.stack().revisions.last().unwrap();
    assert_eq!(
        (newest.restores, newest.on_failure),
        (Some(2), StackFailureAction::Pause)
    );
    assert_eq!(
        outcomes(&fixture)[2..],
        [(3, DeployState::RolledBack), (4, DeployState::InProgress)]
    );
    let failed = fixture.stack().revisions[2]
        .outcome
        .clone()
        .unwrap()
        .failure
        .unwrap();
    assert_eq!(failed.0, "shop_api");
    assert_eq!(failed.1.to_string(), "1 of 1 slots failed: exit code 1");
}

#[test]
fn rollback_reverts_deployed_settings_and_keeps_later_edits() {
    let (mut fixture, mut spec) = converged_shop();
    let settings = |fixture: &StackFixture| fixture.state.service_named("shop_web").unwrap().settings.clone();
    let before = settings(&fixture);
    change_all_images(&mut spec);
    spec.on_failure = Some(StackFailureAction::Rollback);
    let file_settings = &mut spec.services[0].settings;
    file_settings.ingress_ports[0].container_port = 9_000;
    file_settings.drain_ms = Some(7_000);
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    fixture.scale("shop_web", 4);
    fail_rollout(&mut fixture, "shop_api");
    // The two actions record the failure and roll back.
    assert_eq!(drive(&mut fixture).len(), 2);
    let mode = SchedulingMode::Replicated { replicas: 4 };
    assert_eq!(settings(&fixture), ServiceSettings { mode, ..before });
    // Deploying the same file again reapplies its settings.
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    let redeployed = settings(&fixture);
    assert_eq!(
        (
            redeployed.ingress_ports[0].container_port,
            redeployed.drain_ms,
            redeployed.mode
        ),
        (9_000, Some(7_000), SchedulingMode::Replicated { replicas: 4 })
    );
}

#[test]
fn rollback_restores_a_port_moved_to_a_new_service() {
    let (mut fixture, mut spec) = converged_shop();
    spec.services[0].settings.ingress_ports[0].published_port = 80;
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(drive(&mut fixture), ["stack shop converged"]);
    let mut proxy = service("shop_proxy", "proxy:1");
    proxy.settings.ingress_ports = std::mem::take(&mut spec.services[0].settings.ingress_ports);
    spec.services.push(proxy);
    spec.services[1].template.container.image = "next:1".to_owned();
    spec.on_failure = Some(StackFailureAction::Rollback);
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    fail_rollout(&mut fixture, "shop_api");
    assert_eq!(drive(&mut fixture).len(), 2);
    let web = fixture.state.service_named("shop_web").unwrap();
    assert_eq!(web.settings.ingress_ports[0].published_port, 80);
    assert!(fixture.state.service_named("shop_proxy").is_none());
}

#[test]
fn revision_complete_when_superseded_is_a_rollback_target() {
    let (mut fixture, mut spec) = converged_shop();
    spec.services[0].template.container.image = "nginx:2".to_owned();
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    let mut service = Service::clone(fixture.state.service_named("shop_web").unwrap());
    service.rollout.as_mut().unwrap().state = RolloutState::Completed;
    let mut transaction = Transaction::new();
    transaction.put(service);
    fixture.apply(transaction);
    // The next deployment arrives before the leader has evaluated this one.
    change_all_images(&mut spec);
    spec.on_failure = Some(StackFailureAction::Rollback);
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(outcomes(&fixture)[2], (3, DeployState::Converged));
    fail_rollout(&mut fixture, "shop_api");
    assert_eq!(
        drive(&mut fixture),
        ["stack shop rolling back", "stack rollback --to 3 shop"]
    );
}

#[test]
fn failure_does_not_roll_back_by_default() {
    let (mut fixture, mut spec) = converged_shop();
    change_all_images(&mut spec);
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    fail_rollout(&mut fixture, "shop_api");
    assert_eq!(drive(&mut fixture), ["stack shop failed"]);
    assert_eq!(image(&fixture, "shop_web"), "next:1");
}

#[test]
fn changed_service_with_rollback_policy_enables_stack_rollback() {
    let (mut fixture, mut spec) = converged_shop();
    spec.services[0].settings.update.failure_action = FailureAction::Rollback;
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    spec.services[1].template.container.image = "next:1".to_owned();
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    let on_failure = |fixture: &StackFixture| fixture.stack().revisions.last().unwrap().on_failure;
    assert_eq!(
        on_failure(&fixture),
        StackFailureAction::Pause,
        "the service with the rollback policy did not change"
    );
    change_all_images(&mut spec);
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(on_failure(&fixture), StackFailureAction::Rollback);
    spec.on_failure = Some(StackFailureAction::Pause);
    spec.services[0].template.container.image = "next:2".to_owned();
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(
        on_failure(&fixture),
        StackFailureAction::Pause,
        "the stack's policy takes precedence"
    );
}

#[test]
fn no_rollback_without_a_converged_revision() {
    let (mut fixture, mut spec) = fixture_with_shop();
    change_all_images(&mut spec);
    spec.on_failure = Some(StackFailureAction::Rollback);
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    fail_rollout(&mut fixture, "shop_web");
    assert_eq!(drive(&mut fixture), ["stack shop failed"]);
}

#[test]
fn failed_deployment_converges_after_repair() {
    let (mut fixture, mut spec) = converged_shop();
    change_all_images(&mut spec);
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    fail_rollout(&mut fixture, "shop_api");
    assert_eq!(drive(&mut fixture), ["stack shop failed"]);
    for name in ["shop_api", "shop_web"] {
        let mut service = Service::clone(fixture.state.service_named(name).unwrap());
        let rollout = service.rollout.as_mut().unwrap();
        (rollout.state, rollout.reason) = (RolloutState::Completed, None);
        service.good_revision = Some(service.revision);
        let mut transaction = Transaction::new();
        transaction.put(service);
        fixture.apply(transaction);
    }
    assert_eq!(drive(&mut fixture), ["stack shop converged"]);
}

#[test]
fn automatic_rollback_does_not_rerun_jobs() {
    let (mut fixture, mut spec) = fixture_with_shop();
    spec.services[0].settings.mode = SchedulingMode::Replicated { replicas: 0 };
    spec.services[1].settings.ingress_ports.clear();
    spec.services[1].settings.mode = SchedulingMode::ReplicatedJob {
        max_concurrent: 1,
        total_completions: 0,
    };
    spec.services[1].name = "shop_migrate".to_owned();
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    change_all_images(&mut spec);
    spec.on_failure = Some(StackFailureAction::Rollback);
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    // Mark the newest revision as due for a rollback, and the earlier ones as valid targets.
    let last = fixture.stack().revisions.last().unwrap().number;
    let mut stack = fixture.stack().clone();
    for revision in &mut stack.revisions {
        let outcome = revision.outcome.as_mut().unwrap();
        outcome.state = if revision.number == last {
            DeployState::RollingBack
        } else {
            DeployState::Converged
        };
    }
    let mut transaction = Transaction::new();
    transaction.put(stack);
    fixture.apply(transaction);
    assert!(drive(&mut fixture)[0].starts_with("stack rollback --to"));
    assert_eq!(image(&fixture, "shop_web"), "nginx:1");
    assert_eq!(image(&fixture, "shop_migrate"), "next:1");
}
