//! Tests for stopping and starting a stack.
//!
//! The fixture's stack has the services `shop_web` and `shop_api`, with one replica each. `fixture.stop` sets
//! the given run state, so with `Started` it starts services. An empty list selects all of them.

use shoal_proto::object::service::SchedulingMode;

use crate::ops::service::stop::RunState::{Started, Stopped};
use crate::ops::stack::deploy::Prune;
use crate::ops::stack::fixture::{StackFixture, fixture_with_shop, replicas};

const fn replicated(replicas: u64) -> SchedulingMode {
    SchedulingMode::Replicated { replicas }
}

/// Returns the scheduling modes of `shop_web` and `shop_api`.
fn modes(fixture: &StackFixture) -> [SchedulingMode; 2] {
    ["shop_web", "shop_api"].map(|name| replicas(fixture, name))
}

#[test]
fn start_restores_the_replica_counts() {
    let (mut fixture, spec) = fixture_with_shop();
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
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(
        modes(&fixture),
        [replicated(0), replicated(0)],
        "an unchanged file starts nothing"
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
fn skips_a_global_service_with_a_warning() {
    let (mut fixture, mut spec) = fixture_with_shop();
    let mut agent = spec.services[1].clone();
    agent.name = "shop_agent".to_owned();
    agent.settings.mode = SchedulingMode::Global;
    spec.services.push(agent);
    fixture.deploy(&spec, Prune::Nothing).unwrap();
    let planned = fixture.plan_stop(&[], Stopped).unwrap();
    assert_eq!(planned.response.changes.len(), 2);
    let warning = &planned.response.warnings[0];
    assert!(
        warning.starts_with("skipping service shop_agent, which is global"),
        "{warning}"
    );
    let started = fixture.plan_stop(&[], Started).unwrap();
    assert_eq!(started.response.warnings, [""; 0]);
}
