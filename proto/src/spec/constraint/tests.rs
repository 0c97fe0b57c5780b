//! Tests for parsing and matching constraints.

use std::assert_matches;

use crate::id::NodeId;
use crate::object::Meta;
use crate::object::node::{Node, NodeDescription, NodePlan, NodeRole, NodeStatus};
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
            role: NodeRole::Manager,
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

/// Returns whether the node from `node()` satisfies the constraint.
fn satisfied(text: &str) -> bool {
    parse(text).unwrap().matches(&node())
}

#[test]
fn matches_every_key_ignoring_value_case() {
    assert!(satisfied("node.hostname==ALPHA"));
    assert!(satisfied(" NODE.HostName == alpha "));
    assert!(satisfied(&format!("node.id=={}", node().id)));
    assert!(satisfied("node.role == manager") && !satisfied("node.role == worker"));
    assert!(satisfied("node.platform.os==linux"));
    assert!(satisfied("node.platform.arch==amd64") && satisfied("node.platform.arch==X86_64"));
    // Label names are case-sensitive, unlike their values.
    assert!(satisfied("node.labels.Zone==east 1") && !satisfied("node.labels.zone==east 1"));
    assert!(satisfied("engine.labels.disk!=hdd"));
}

#[test]
fn matches_addresses_and_cidr_blocks() {
    assert!(satisfied("node.ip==10.1.2.3") && !satisfied("node.ip==10.1.2.4"));
    assert!(satisfied("node.ip==10.1.0.0/16") && satisfied("node.ip==0.0.0.0/0"));
    assert!(satisfied("node.ip!=10.2.0.0/16") && !satisfied("node.ip==fe80::/10"));
}

#[test]
fn missing_label_matches_only_not_equal() {
    assert!(!satisfied("node.labels.gone==x"));
    assert!(satisfied("node.labels.gone!=x"));
}

#[test]
fn pattern_characters_are_literal() {
    assert!(!satisfied("node.hostname==al*"));
    assert!(satisfied("node.hostname!=^Alpha$"));
}

#[test]
fn unknown_key_error_suggests_valid_keys() {
    let error = parse("node.label.zone==a").unwrap_err();
    assert_matches!(error, ConstraintError::UnknownKey { .. });
    assert!(error.to_string().contains("did you mean node.labels?"));
    let error = parse("colour==red").unwrap_err();
    assert!(error.to_string().contains("node.labels.NAME"));
    assert!(parse("node.labels.==a").is_err());
}

#[test]
fn rejects_invalid_syntax_like_swarm() {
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
        assert!(parse(text).is_err(), "{text:?} must be rejected");
    }
}

#[test]
fn display_normalizes_whitespace() {
    assert_eq!(
        parse(" node.labels.Zone  !=  b ").unwrap().to_string(),
        "node.labels.Zone!=b"
    );
}

#[test]
fn supports_boolean_operators_and_parentheses() {
    assert!(satisfied("node.role == worker || node.labels.Zone == east 1"));
    assert!(!satisfied("node.role == worker || node.hostname == beta"));
    assert!(satisfied("node.role == manager && !(engine.labels.disk == hdd)"));
    // `&&` has higher precedence than `||`.
    assert!(satisfied(
        "node.role==manager || node.role==worker && node.hostname==beta"
    ));
    assert!(!satisfied(
        "(node.role==manager || node.role==worker) && node.hostname==beta"
    ));
    let written = "!node.role==worker&&(node.hostname==alpha||node.hostname==beta)";
    let formatted = "!(node.role==worker) && (node.hostname==alpha || node.hostname==beta)";
    assert_eq!(parse(written).unwrap().to_string(), formatted);
    assert_eq!(parse(formatted).unwrap(), parse(written).unwrap());
}

#[test]
fn errors_name_the_invalid_operand() {
    let error_message = |text: &str| parse(text).unwrap_err().to_string();
    assert!(error_message("node.role==manager ||").contains("constraint \"\" has no operator"));
    assert!(error_message("node.role==manager || zone==a").contains("unknown key \"zone\""));
    assert!(error_message("(node.role==manager").contains("key \"(node.role\" is not valid"));
    assert!(error_message(&"!".repeat(100_000)).contains("nested more than 16 levels deep"));
    // Swarm allows parentheses and bars inside values.
    assert!(!satisfied("node.labels.Zone == (a|b)") && !satisfied("node.labels.Zone == (a||b)"));
}

#[test]
fn detects_node_identity_keys_at_any_depth() {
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
        assert_eq!(parse(text).unwrap().uses_node_identity(), expected, "{text}");
    }
}
