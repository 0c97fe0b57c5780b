//! Tests for deployment outcomes and automatic stack rollback.

use shoal_proto::reason::Reason;
use shoal_proto::service::{Mode, Service, ServiceSettings};
use shoal_proto::stack::{OnFailure, OutcomeState, StackSpec};
use shoal_proto::time::Timestamp;
use shoal_proto::update::{FailureAction, RolloutState};

use super::follow;
use crate::stack::deploy::Prune;
use crate::stack::house::{House, house_with_shop, image, service};
use crate::state::Group;

/// Applies the leader's changes to the stack until none is left, and returns their descriptions. Only the
/// state carries over between steps.
fn drive(house: &mut House) -> Vec<String> {
    let mut done = Vec::new();
    loop {
        let (state, stack) = (house.state.clone(), house.stack().clone());
        let next = follow(&state, &mut house.ids, Timestamp::from_ms(1_000), &stack);
        let Some((group, what)) = next else {
            return done;
        };
        house.apply(group);
        done.push(what);
    }
}

/// Returns a converged stack. Its services have zero replicas, because the fixture has no nodes.
fn good_shop() -> (House, StackSpec) {
    let (mut house, mut spec) = house_with_shop();
    for service in &mut spec.services {
        service.settings.mode = Mode::Replicated { replicas: 0 };
    }
    house.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(drive(&mut house), ["stack shop converged"]);
    (house, spec)
}

fn fail(house: &mut House, name: &str) {
    let mut service = Service::clone(house.state.service_named(name).unwrap());
    let rollout = service.rollout.as_mut().unwrap();
    rollout.state = RolloutState::Paused;
    rollout.reason = Some(Reason::TooManyFailures {
        failed: 1,
        total: 1,
        last: "exit code 1".to_owned(),
    });
    let mut group = Group::new();
    group.put(service);
    house.apply(group);
}

fn next_version(spec: &mut StackSpec) {
    for service in &mut spec.services {
        service.template.container.image = "next:1".to_owned();
    }
}

fn outcomes(house: &House) -> Vec<(u64, OutcomeState)> {
    let all = house.stack().revisions.iter();
    all.map(|revision| (revision.number, revision.outcome.as_ref().unwrap().state))
        .collect()
}

#[test]
fn one_service_that_fails_takes_the_whole_stack_back() {
    let (mut house, mut spec) = good_shop();
    next_version(&mut spec);
    spec.on_failure = Some(OnFailure::Rollback);
    house.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(drive(&mut house), [""; 0]);
    fail(&mut house, "shop_api");
    assert_eq!(
        drive(&mut house),
        ["stack shop turns back", "stack rollback --to 2 shop"]
    );
    let images = ["shop_web", "shop_api"].map(|name| image(&house, name));
    assert_eq!(images, ["nginx:1", "nginx:1"]);
    let newest = house.stack().revisions.last().unwrap();
    assert_eq!((newest.restores, newest.on_failure), (Some(2), OnFailure::Pause));
    assert_eq!(
        outcomes(&house)[2..],
        [(3, OutcomeState::RolledBack), (4, OutcomeState::Going)]
    );
    let failed = house.stack().revisions[2]
        .outcome
        .clone()
        .unwrap()
        .failure
        .unwrap();
    assert_eq!(failed.0, "shop_api");
    assert_eq!(failed.1.to_string(), "1 of 1 slots failed: exit code 1");
}

#[test]
fn a_failed_deployment_takes_its_settings_with_it_and_leaves_what_somebody_wrote_since() {
    let (mut house, mut spec) = good_shop();
    let settings = |house: &House| house.state.service_named("shop_web").unwrap().settings.clone();
    let before = settings(&house);
    next_version(&mut spec);
    spec.on_failure = Some(OnFailure::Rollback);
    let asked = &mut spec.services[0].settings;
    asked.ingress_ports[0].container_port = 9_000;
    asked.drain_ms = Some(7_000);
    house.deploy(&spec, Prune::Nothing).unwrap();
    house.scale("shop_web", 4);
    fail(&mut house, "shop_api");
    assert_eq!(drive(&mut house).len(), 2);
    let mode = Mode::Replicated { replicas: 4 };
    assert_eq!(settings(&house), ServiceSettings { mode, ..before });
    // Deploying the same file again reapplies its settings.
    house.deploy(&spec, Prune::Nothing).unwrap();
    let again = settings(&house);
    assert_eq!(
        (again.ingress_ports[0].container_port, again.drain_ms, again.mode),
        (9_000, Some(7_000), Mode::Replicated { replicas: 4 })
    );
}

#[test]
fn a_port_that_a_failed_deployment_gave_to_a_new_service_comes_back() {
    let (mut house, mut spec) = good_shop();
    spec.services[0].settings.ingress_ports[0].published_port = 80;
    house.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(drive(&mut house), ["stack shop converged"]);
    let mut proxy = service("shop_proxy", "proxy:1");
    proxy.settings.ingress_ports = std::mem::take(&mut spec.services[0].settings.ingress_ports);
    spec.services.push(proxy);
    spec.services[1].template.container.image = "next:1".to_owned();
    spec.on_failure = Some(OnFailure::Rollback);
    house.deploy(&spec, Prune::Nothing).unwrap();
    fail(&mut house, "shop_api");
    assert_eq!(drive(&mut house).len(), 2);
    let web = house.state.service_named("shop_web").unwrap();
    assert_eq!(web.settings.ingress_ports[0].published_port, 80);
    assert!(house.state.service_named("shop_proxy").is_none());
}

#[test]
fn what_stood_when_the_next_deployment_came_is_good_enough_to_go_back_to() {
    let (mut house, mut spec) = good_shop();
    spec.services[0].template.container.image = "nginx:2".to_owned();
    house.deploy(&spec, Prune::Nothing).unwrap();
    let mut service = Service::clone(house.state.service_named("shop_web").unwrap());
    service.rollout.as_mut().unwrap().state = RolloutState::Completed;
    let mut group = Group::new();
    group.put(service);
    house.apply(group);
    // The next deployment arrives before the leader has evaluated this one.
    next_version(&mut spec);
    spec.on_failure = Some(OnFailure::Rollback);
    house.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(outcomes(&house)[2], (3, OutcomeState::Converged));
    fail(&mut house, "shop_api");
    assert_eq!(
        drive(&mut house),
        ["stack shop turns back", "stack rollback --to 3 shop"]
    );
}

#[test]
fn without_being_asked_for_a_failure_leaves_everything_as_it_is() {
    let (mut house, mut spec) = good_shop();
    next_version(&mut spec);
    house.deploy(&spec, Prune::Nothing).unwrap();
    fail(&mut house, "shop_api");
    assert_eq!(drive(&mut house), ["stack shop failed"]);
    assert_eq!(image(&house, "shop_web"), "next:1");
}

#[test]
fn a_service_that_would_go_back_by_itself_takes_the_others_with_it_when_it_changes() {
    let (mut house, mut spec) = good_shop();
    spec.services[0].settings.update.failure_action = FailureAction::Rollback;
    house.deploy(&spec, Prune::Nothing).unwrap();
    spec.services[1].template.container.image = "next:1".to_owned();
    house.deploy(&spec, Prune::Nothing).unwrap();
    let asked = |house: &House| house.stack().revisions.last().unwrap().on_failure;
    assert_eq!(
        asked(&house),
        OnFailure::Pause,
        "the one that asks for it did not change"
    );
    next_version(&mut spec);
    house.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(asked(&house), OnFailure::Rollback);
    spec.on_failure = Some(OnFailure::Pause);
    spec.services[0].template.container.image = "next:2".to_owned();
    house.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(
        asked(&house),
        OnFailure::Pause,
        "what is said of the whole goes first"
    );
}

#[test]
fn a_stack_that_never_was_good_has_nowhere_to_go_back_to() {
    let (mut house, mut spec) = house_with_shop();
    next_version(&mut spec);
    spec.on_failure = Some(OnFailure::Rollback);
    house.deploy(&spec, Prune::Nothing).unwrap();
    fail(&mut house, "shop_web");
    assert_eq!(drive(&mut house), ["stack shop failed"]);
}

#[test]
fn what_somebody_mends_after_a_failure_is_good_again() {
    let (mut house, mut spec) = good_shop();
    next_version(&mut spec);
    house.deploy(&spec, Prune::Nothing).unwrap();
    fail(&mut house, "shop_api");
    assert_eq!(drive(&mut house), ["stack shop failed"]);
    for name in ["shop_api", "shop_web"] {
        let mut service = Service::clone(house.state.service_named(name).unwrap());
        let rollout = service.rollout.as_mut().unwrap();
        (rollout.state, rollout.reason) = (RolloutState::Completed, None);
        service.good_revision = Some(service.revision);
        let mut group = Group::new();
        group.put(service);
        house.apply(group);
    }
    assert_eq!(drive(&mut house), ["stack shop converged"]);
}

#[test]
fn a_job_is_not_done_again_because_others_go_back() {
    let (mut house, mut spec) = house_with_shop();
    spec.services[0].settings.mode = Mode::Replicated { replicas: 0 };
    spec.services[1].settings.ingress_ports.clear();
    spec.services[1].settings.mode = Mode::ReplicatedJob {
        max_concurrent: 1,
        total_completions: 0,
    };
    spec.services[1].name = "shop_migrate".to_owned();
    house.deploy(&spec, Prune::Nothing).unwrap();
    next_version(&mut spec);
    spec.on_failure = Some(OnFailure::Rollback);
    house.deploy(&spec, Prune::Nothing).unwrap();
    let last = house.stack().revisions.last().unwrap().number;
    let mut stack = house.stack().clone();
    for revision in &mut stack.revisions {
        let outcome = revision.outcome.as_mut().unwrap();
        outcome.state = if revision.number == last {
            OutcomeState::TurnsBack
        } else {
            OutcomeState::Converged
        };
    }
    let mut group = Group::new();
    group.put(stack);
    house.apply(group);
    assert!(drive(&mut house)[0].starts_with("stack rollback --to"));
    assert_eq!(image(&house, "shop_web"), "nginx:1");
    assert_eq!(image(&house, "shop_migrate"), "next:1");
}
