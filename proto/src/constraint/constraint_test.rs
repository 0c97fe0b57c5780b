//! Tests for parsing and matching constraints.

use crate::id::NodeId;
use crate::node::{Node, NodeDescription, NodePlan, NodeStatus, Role};
use crate::object::Meta;
use crate::time::Timestamp;

use super::{ConstraintError, parse};

fn node() -> Node {
    let description = NodeDescription {
        hostname: "Alpha".to_owned(),
        os: "linux".to_owned(),
        arch: "x86_64".to_owned(),
        engine_labels: [("disk".to_owned(), "ssd".to_owned())].into(),
        ..NodeDescription::default()
    };
    Node {
        id: NodeId::new(Timestamp::from_ms(1), 7),
        meta: Meta::default(),
        plan: NodePlan {
            role: Role::Manager,
            labels: [("Zone".to_owned(), "East 1".to_owned())].into(),
            ..NodePlan::default()
        },
        status: NodeStatus {
            addr: Some("10.1.2.3".parse().unwrap()),
            description: Some(description),
            ..NodeStatus::default()
        },
    }
}

fn holds(text: &str) -> bool {
    parse(text).unwrap().holds(&node())
}

#[test]
fn every_key_matches_its_part_of_the_node_ignoring_case_of_the_value() {
    assert!(holds("node.hostname==ALPHA"));
    assert!(holds(" NODE.HostName == alpha "));
    assert!(holds(&format!("node.id=={}", node().id)));
    assert!(holds("node.role == manager") && !holds("node.role == worker"));
    assert!(holds("node.platform.os==linux"));
    assert!(holds("node.platform.arch==amd64") && holds("node.platform.arch==X86_64"));
    assert!(holds("node.labels.Zone==east 1") && !holds("node.labels.zone==east 1"));
    assert!(holds("engine.labels.disk!=hdd"));
}

#[test]
fn an_address_matches_itself_and_the_blocks_around_it() {
    assert!(holds("node.ip==10.1.2.3") && !holds("node.ip==10.1.2.4"));
    assert!(holds("node.ip==10.1.0.0/16") && holds("node.ip==0.0.0.0/0"));
    assert!(holds("node.ip!=10.2.0.0/16") && !holds("node.ip==fe80::/10"));
}

#[test]
fn a_missing_label_is_never_equal() {
    assert!(!holds("node.labels.gone==x"));
    assert!(holds("node.labels.gone!=x"));
}

#[test]
fn pattern_characters_are_ordinary_ones() {
    assert!(!holds("node.hostname==al*"));
    assert!(holds("node.hostname!=^Alpha$"));
}

#[test]
fn an_unknown_key_is_refused_with_the_valid_ones() {
    let error = parse("node.label.zone==a").unwrap_err();
    assert!(matches!(error, ConstraintError::UnknownKey { .. }));
    assert!(error.to_string().contains("did you mean node.labels?"));
    let error = parse("colour==red").unwrap_err();
    assert!(error.to_string().contains("node.labels.NAME"));
    assert!(parse("node.labels.==a").is_err());
}

#[test]
fn what_swarm_refuses_is_refused() {
    for text in [
        "",
        " ",
        "node.role",
        "node.role~worker",
        "node.role=worker",
        "1node==a",
        "no de==a",
        "==a",
        "node.id==",
        "node.id== ",
        "node.h*==a",
        "node.h$==a",
        "node.ip==10.0.0.0/33",
        "node.ip==x",
        "node.role==boss",
        "node.hostname==a&b",
    ] {
        assert!(parse(text).is_err(), "{text:?} must be refused");
    }
}

#[test]
fn a_constraint_shows_as_it_was_meant() {
    assert_eq!(
        parse(" node.labels.Zone  !=  b ").unwrap().to_string(),
        "node.labels.Zone!=b"
    );
}

#[test]
fn comparisons_are_joined_by_or_and_not_and_brackets() {
    assert!(holds("node.role == worker || node.labels.Zone == east 1"));
    assert!(!holds("node.role == worker || node.hostname == beta"));
    assert!(holds("node.role == manager && !(engine.labels.disk == hdd)"));
    // `&&` has higher precedence than `||`.
    assert!(holds(
        "node.role==manager || node.role==worker && node.hostname==beta"
    ));
    assert!(!holds(
        "(node.role==manager || node.role==worker) && node.hostname==beta"
    ));
    let written = "!node.role==worker&&(node.hostname==alpha||node.hostname==beta)";
    let shown = "!(node.role==worker) && (node.hostname==alpha || node.hostname==beta)";
    assert_eq!(parse(written).unwrap().to_string(), shown);
    assert_eq!(parse(shown).unwrap(), parse(written).unwrap());
}

#[test]
fn what_is_joined_badly_is_told_by_the_part_that_is_wrong() {
    let refused = |text: &str| parse(text).unwrap_err().to_string();
    assert!(refused("node.role==manager ||").contains("constraint \"\" has no operator"));
    assert!(refused("node.role==manager || zone==a").contains("no node ever has \"zone\""));
    assert!(refused("(node.role==manager").contains("key \"(node.role\" is not valid"));
    assert!(refused(&"!".repeat(100_000)).contains("more than 16 brackets"));
    // Swarm allows parentheses and bars inside values.
    assert!(!holds("node.labels.Zone == (a|b)") && !holds("node.labels.Zone == (a||b)"));
}

#[test]
fn id_name_and_address_single_out_a_node_wherever_they_stand() {
    for (text, expected) in [
        ("node.id==1", true),
        ("node.hostname!=alpha", true),
        (
            "node.role==worker && !(node.labels.zone==a || node.ip==10.0.0.0/8)",
            true,
        ),
        (
            "node.role==worker && !(node.labels.zone==a || engine.labels.disk==ssd)",
            false,
        ),
        ("node.platform.os==linux && node.platform.arch==amd64", false),
    ] {
        assert_eq!(parse(text).unwrap().singles_out(), expected, "{text}");
    }
}
