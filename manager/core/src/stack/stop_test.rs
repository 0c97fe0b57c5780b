//! Tests for stopping and starting a stack.

use shoal_proto::service::Mode;

use crate::service::stop::Presence::{Started, Stopped};
use crate::stack::deploy::Prune;
use crate::stack::house::{House, house_with_shop, replicas};

const fn so_many(replicas: u64) -> Mode {
    Mode::Replicated { replicas }
}

fn both(house: &House) -> [Mode; 2] {
    ["shop_web", "shop_api"].map(|name| replicas(house, name))
}

#[test]
fn a_stack_that_is_started_again_has_the_replicas_it_had() {
    let (mut house, spec) = house_with_shop();
    house.scale("shop_web", 7);
    assert_eq!(
        house.stop(&[], Stopped).unwrap(),
        ["stopped service shop_web", "stopped service shop_api"]
    );
    assert_eq!(both(&house), [so_many(0), so_many(0)]);
    assert_eq!(house.stop(&[], Stopped).unwrap()[0], "unchanged service shop_web");
    house.deploy(&spec, Prune::Nothing).unwrap();
    assert_eq!(
        both(&house),
        [so_many(0), so_many(0)],
        "an unchanged file starts nothing"
    );
    assert_eq!(
        house.stop(&["web"], Started).unwrap(),
        ["started service shop_web"]
    );
    assert_eq!(both(&house), [so_many(7), so_many(0)]);
    house.stop(&[], Started).unwrap();
    assert_eq!(both(&house), [so_many(7), so_many(1)]);
    assert_eq!(house.stop(&[], Started).unwrap()[0], "unchanged service shop_web");
}

#[test]
fn a_number_that_was_set_meanwhile_stays() {
    let (mut house, _) = house_with_shop();
    house.stop(&[], Stopped).unwrap();
    house.scale("shop_web", 3);
    house.stop(&[], Started).unwrap();
    assert_eq!(both(&house), [so_many(3), so_many(1)]);
}

#[test]
fn a_service_without_a_number_of_replicas_is_left_alone_and_named() {
    let (mut house, mut spec) = house_with_shop();
    let mut agent = spec.services[1].clone();
    agent.name = "shop_agent".to_owned();
    agent.settings.mode = Mode::Global;
    spec.services.push(agent);
    house.deploy(&spec, Prune::Nothing).unwrap();
    let planned = house.plan_stop(&[], Stopped).unwrap();
    assert_eq!(planned.answer.changes.len(), 2);
    let told = &planned.answer.warnings[0];
    assert!(
        told.starts_with("service shop_agent has no number of replicas"),
        "{told}"
    );
}
