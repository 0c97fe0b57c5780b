//! Tests for stopping and starting a stack.
//!
//! The fixture's stack has the services `shop_web` and `shop_api`, with one replica each. `fixture.stop` sets
//! the given run state, so with `Started` it starts services. An empty list selects all of them.

use shoal_proto::object::health::HealthState;
use shoal_proto::object::service::SchedulingMode;
use shoal_proto::time::Timestamp;

use crate::ops::service::stop::RunState::{Started, Stopped};
use crate::ops::stack::deploy::Prune;
use crate::ops::stack::fixture::{StackFixture, fixture_with_shop, replicas};
use crate::status::StatusEvaluator;

const fn replicated(replicas: u64) -> SchedulingMode {
    SchedulingMode::Replicated { replicas }
}

/// Returns the scheduling modes of `shop_web` and `shop_api`.
fn modes(fixture: &StackFixture) -> [SchedulingMode; 2] {
    ["shop_web", "shop_api"].map(|name| replicas(fixture, name))
}

#[test]
fn start_restores_the_replica_counts() {
    let (mut fixture, _) = fixture_with_shop();
    fixture.scale("shop_web", 7);
    assert_eq!(
        fixture.stop(&[], Stopped).unwrap(),
        ["stopped service shop_web", "stopped service shop_api"]
    );
    assert_eq!(modes(&fixture), [replicated(0), replicated(0)]);
    assert_eq!(
        fixture.stop(&[], Stopped).unwrap()[0],
        "unchanged service shop_web"
    );
    assert_eq!(
        fixture.stop(&["web"], Started).unwrap(),
        ["started service shop_web"]
    );
    assert_eq!(modes(&fixture), [replicated(7), replicated(0)]);
    fixture.stop(&[], Started).unwrap();
    assert_eq!(modes(&fixture), [replicated(7), replicated(1)]);
    assert_eq!(
        fixture.stop(&[], Started).unwrap()[0],
        "unchanged service shop_web"
    );
}

#[test]
fn start_keeps_a_count_set_while_stopped() {
    let (mut fixture, _) = fixture_with_shop();
    fixture.stop(&[], Stopped).unwrap();
    fixture.scale("shop_web", 3);
    fixture.stop(&[], Started).unwrap();
    assert_eq!(modes(&fixture), [replicated(3), replicated(1)]);
}

#[test]
fn deploy_starts_its_own_services_with_their_saved_counts() {
    let (mut fixture, mut spec) = fixture_with_shop();
    fixture.scale("shop_web", 7);
    fixture.stop(&[], Stopped).unwrap();
    let api = spec.services.pop().unwrap();
    let changes = fixture.deploy(&spec, Prune::Nothing).unwrap();
    assert!(
        changes.contains(&"started service shop_web".to_owned()),
        "{changes:?}"
    );
    assert_eq!(modes(&fixture), [replicated(7), replicated(0)]);
    spec.services.push(api);
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(modes(&fixture), [replicated(7), replicated(1)]);
    assert!(fixture.state.services().all(|service| !service.is_stopped()));
}

#[test]
fn global_service_is_not_stopped_while_an_older_manager_may_lead() {
    let (mut fixture, mut spec) = fixture_with_shop();
    let mut agent = spec.services[1].clone();
    agent.name = "shop_agent".to_owned();
    agent.settings.mode = SchedulingMode::Global;
    spec.services.push(agent);
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    let refusal = fixture.plan_stop(&[], Stopped).unwrap_err().message;
    assert!(refusal.contains("shoal cluster upgrade --finish"), "{refusal}");
    fixture.stop(&["web"], Stopped).unwrap();
    assert_eq!(fixture.stop(&[], Started).unwrap()[0], "started service shop_web");
}

#[test]
fn stack_is_stopped_once_all_of_its_services_are() {
    let (mut fixture, _) = fixture_with_shop();
    let health = |fixture: &StackFixture| {
        let status = StatusEvaluator::new(&fixture.state, Timestamp::from_ms(1_000));
        assert_eq!(status.cluster(&[]).problems, []);
        status.stack(fixture.stack()).state
    };
    fixture.stop(&["web"], Stopped).unwrap();
    assert_eq!(health(&fixture), HealthState::Updating);
    fixture.stop(&[], Stopped).unwrap();
    assert_eq!(health(&fixture), HealthState::Stopped);
}
