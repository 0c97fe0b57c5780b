//! Tests that the rtnetlink messages for Shoal's routes, rules, neighbours and addresses parse back to the
//! same values, and that the parsers skip objects of other programs. Shoal's objects are recognised by its
//! protocol number and, for rules, by its range of preferences.
//!
//! The builders take a device index as their first argument: 2 is the plain tunnel, 3 the encrypted tunnel
//! and 5 a bridge.

use std::net::IpAddr;

use ipnet::IpNet;
use rtnetlink::packet_route::route::RouteProtocol;
use rtnetlink::packet_route::rule::RuleAttribute;
use shoal_proto::net::overlay::OverlayNumber;

use super::{
    TunnelIndexes, address as address_message, neighbour, parse_address, parse_neighbour, parse_proxy,
    parse_route, parse_rule, proxy, route, rule,
};
use crate::network::model::addressing::IpFamily;
use crate::network::model::naming;
use crate::network::model::{MarkMatch, NextHop, RoutingAction, RoutingRule, TunnelKind, TunnelRoute};

const MAIN_TABLE: u32 = 254;

/// Returns an arbitrary peer's node number, from which its packet mark and routing table derive.
fn number() -> OverlayNumber {
    OverlayNumber::new(7).expect("in range")
}

fn devices() -> TunnelIndexes {
    TunnelIndexes::from([(TunnelKind::Plain, 2), (TunnelKind::Encrypted, 3)])
}

fn block(first: &str, length: u8) -> IpNet {
    IpNet::new_assert(first.parse().expect("an address"), length)
}

/// Returns one rule for each action: no-op, table lookup by mark, and goto by input device.
fn sample_rules() -> Vec<RoutingRule> {
    let plain = RoutingRule {
        family: IpFamily::V4,
        preference: naming::RULE_END,
        input_device: None,
        mark: None,
        action: RoutingAction::Nop,
    };
    let node = RoutingRule {
        preference: naming::RULE_PLAIN_NODE,
        mark: Some(MarkMatch {
            value: naming::mark(number()),
            mask: naming::MARK_MASK,
        }),
        action: RoutingAction::Table(naming::routing_table(TunnelKind::Encrypted, number())),
        ..plain.clone()
    };
    let enter = RoutingRule {
        preference: naming::RULE_ENTER,
        input_device: Some("shlabc".to_owned()),
        action: RoutingAction::Goto(naming::RULE_PLAIN),
        ..plain.clone()
    };
    vec![plain, node, enter]
}

#[test]
fn rules_and_routes_round_trip() {
    for sample in sample_rules() {
        assert_eq!(parse_rule(&rule(&sample)), Some(sample));
    }
    for next_hop in [
        NextHop::Via([10, 255, 0, 2].into()),
        NextHop::Local {
            source: [10, 255, 0, 1].into(),
        },
    ] {
        let sample = TunnelRoute {
            tunnel_kind: TunnelKind::Encrypted,
            table: naming::routing_table(TunnelKind::Encrypted, number()),
            destination: block("10.128.0.0", 28),
            next_hop,
        };
        assert_eq!(parse_route(&devices(), &route(3, sample)), Some(sample));
    }
}

#[test]
fn ignores_foreign_rules_and_routes() {
    let sample = &sample_rules()[1];
    let mut foreign = rule(sample);
    foreign
        .attributes
        .retain(|attribute| !matches!(attribute, RuleAttribute::Protocol(_)));
    assert_eq!(
        parse_rule(&foreign),
        None,
        "a rule without Shoal's protocol number is ignored"
    );
    let mut moved = sample.clone();
    moved.preference = 17_904;
    assert_eq!(
        parse_rule(&rule(&moved)),
        Some(moved),
        "a rule with Shoal's protocol number is managed at any priority"
    );
    let sample = TunnelRoute {
        tunnel_kind: TunnelKind::Encrypted,
        table: MAIN_TABLE,
        destination: block("10.128.0.5", 32),
        next_hop: NextHop::Via([10, 255, 0, 2].into()),
    };
    let mut foreign = route(3, sample);
    foreign.header.protocol = RouteProtocol::Static;
    assert_eq!(
        parse_route(&devices(), &foreign),
        None,
        "a route with another protocol is ignored"
    );
}

#[test]
fn ipv6_objects_round_trip() {
    for sample in sample_rules() {
        let sample = RoutingRule {
            family: IpFamily::V6,
            ..sample
        };
        assert_eq!(parse_rule(&rule(&sample)), Some(sample));
    }
    let peer = "fd12:3456:789a::aff:2".parse().expect("an address");
    for destination in [block("fd12:3456:789a::a80:5", 128), IpFamily::V6.default_prefix()] {
        let sample = TunnelRoute {
            tunnel_kind: TunnelKind::Plain,
            table: MAIN_TABLE,
            destination,
            next_hop: NextHop::Via(peer),
        };
        assert_eq!(parse_route(&devices(), &route(2, sample)), Some(sample));
    }
    let IpAddr::V6(address) = peer else {
        panic!("{peer}");
    };
    assert_eq!(parse_proxy(&proxy(5, address)), Some((5, address)));
    assert_eq!(
        parse_proxy(&neighbour(5, peer, Some([2; 6]))),
        None,
        "a neighbour"
    );
    assert_eq!(
        parse_neighbour(&neighbour(2, peer, Some([2; 6]))),
        Some((2, peer, [2; 6]))
    );
    for (ip, is_parsed) in [("fd12:3456:789a::aff:1", true), ("fe80::5", false)] {
        let interface = block(ip, 112);
        assert_eq!(
            parse_address(&address_message(2, interface)),
            is_parsed.then_some((2, interface)),
            "{ip}"
        );
    }
}
