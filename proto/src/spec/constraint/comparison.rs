//! A single comparison in a placement constraint: a key, an operator and a value.
//!
//! Syntax and matching follow Swarm, except that an unknown key is an error instead of never matching.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;

use super::DEPTH_MAX;
use crate::object::node::{Node, NodeRole};
use crate::object::service::normalize_arch;
use crate::suggest::nearest;

/// The valid constraint keys, as listed in error messages.
pub const KEYS: &str = "node.id, node.hostname, node.ip, node.role, node.platform.os, node.platform.arch, \
     node.labels.NAME, engine.labels.NAME";

/// A parsed comparison, such as `node.labels.zone == a`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Comparison {
    attribute: NodeAttribute,
    operator: ComparisonOperator,
    value: String,
}

/// The node attribute that a comparison or spread preference refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeAttribute {
    /// `node.id`
    Id,
    /// `node.hostname`
    Hostname,
    /// `node.ip`, with the address or CIDR block to match, such as `10.0.0.0/8`.
    Ip(IpNet),
    /// `node.role`
    Role,
    /// `node.platform.os`
    Os,
    /// `node.platform.arch`
    Arch,
    /// `node.labels.NAME`
    NodeLabel(String),
    /// `engine.labels.NAME`
    EngineLabel(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ComparisonOperator {
    /// `==`
    Equal,
    /// `!=`
    NotEqual,
}

/// An error from parsing a constraint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConstraintError {
    /// The comparison has neither `==` nor `!=`.
    #[error("constraint {0:?} has no operator: write KEY==VALUE or KEY!=VALUE")]
    NoOperator(String),
    /// The key is too short or has an invalid character.
    #[error("constraint {text:?}: key {key:?} is not valid: a letter or _, then letters, digits, - _ and .")]
    BadKey {
        /// The comparison as written.
        text: String,
        /// The invalid key.
        key: String,
    },
    /// The key is well-formed but not a node attribute.
    #[error("constraint {text:?}: unknown key {key:?}; {hint}")]
    UnknownKey {
        /// The comparison as written.
        text: String,
        key: String,
        /// A suggestion, or the list of valid keys.
        hint: String,
    },
    /// Parentheses and negations are nested too deeply.
    #[error("constraint {0:?}: parentheses and negations are nested more than {DEPTH_MAX} levels deep")]
    TooDeep(String),
    /// The value is empty or has an invalid character.
    #[error(
        "constraint {text:?}: value {value:?} is not valid: it is empty or has a character besides letters, digits, spaces and :-_.*()?+[]\\^$|/"
    )]
    BadValue {
        /// The comparison as written.
        text: String,
        /// The invalid value.
        value: String,
    },
    /// The value for `node.ip` is neither an address nor a CIDR block.
    #[error("constraint {text:?}: {value:?} is not an IP address or a CIDR block such as 10.0.0.0/8")]
    BadAddress {
        /// The comparison as written.
        text: String,
        /// The invalid value.
        value: String,
    },
    /// The value for `node.role` is neither `worker` nor `manager`.
    #[error("constraint {text:?}: {value:?} is not a role: worker or manager")]
    BadRole {
        /// The comparison as written.
        text: String,
        /// The invalid value.
        value: String,
    },
}

/// Parses one comparison, such as `node.labels.zone == a`.
pub(super) fn parse(text: &str) -> Result<Comparison, ConstraintError> {
    let (key, operator, value) = split(text)?;
    if !is_key(key) {
        return Err(ConstraintError::BadKey {
            text: text.to_owned(),
            key: key.to_owned(),
        });
    }
    if !is_value(value) {
        return Err(ConstraintError::BadValue {
            text: text.to_owned(),
            value: value.to_owned(),
        });
    }
    let attribute = parse_attribute(text, key, value)?;
    Ok(Comparison {
        attribute,
        operator,
        value: value.to_owned(),
    })
}

impl Comparison {
    pub(super) fn fixed_attribute(&self) -> Option<&NodeAttribute> {
        (self.operator == ComparisonOperator::Equal).then_some(&self.attribute)
    }

    /// Returns whether `node` satisfies the comparison. A missing label compares as the empty string, as in
    /// Swarm.
    pub fn matches(&self, node: &Node) -> bool {
        match self.operator {
            ComparisonOperator::Equal => self.is_equal(node),
            ComparisonOperator::NotEqual => !self.is_equal(node),
        }
    }

    /// Returns whether the attribute is unique to a node: its id, hostname or address.
    pub(super) fn uses_node_identity(&self) -> bool {
        matches!(
            self.attribute,
            NodeAttribute::Id | NodeAttribute::Hostname | NodeAttribute::Ip(_)
        )
    }

    /// Returns the label name, operator and value if this compares a node label.
    pub fn node_label(&self) -> Option<(&str, ComparisonOperator, &str)> {
        match &self.attribute {
            NodeAttribute::NodeLabel(name) => Some((name, self.operator, &self.value)),
            _ => None,
        }
    }

    /// Returns whether the node's attribute equals the value, ignoring case and regardless of the operator.
    fn is_equal(&self, node: &Node) -> bool {
        let description = node.status.description.as_ref();
        let equals_value = |actual: &str| actual.eq_ignore_ascii_case(&self.value);
        match &self.attribute {
            NodeAttribute::Id => equals_value(&node.id.text()),
            NodeAttribute::Hostname => equals_value(description.map_or("", |host| host.hostname.as_str())),
            NodeAttribute::Ip(block) => node.status.addr.is_some_and(|address| block.contains(&address)),
            NodeAttribute::Role => equals_value(match node.plan.role {
                NodeRole::Worker => "worker",
                NodeRole::Manager => "manager",
            }),
            NodeAttribute::Os => equals_value(description.map_or("", |host| host.os.as_str())),
            NodeAttribute::Arch => {
                description.is_some_and(|host| normalize_arch(&host.arch) == normalize_arch(&self.value))
            }
            NodeAttribute::NodeLabel(name) => {
                equals_value(node.plan.labels.get(name).map_or("", String::as_str))
            }
            NodeAttribute::EngineLabel(name) => equals_value(
                description
                    .and_then(|host| host.engine_labels.get(name))
                    .map_or("", String::as_str),
            ),
        }
    }
}

/// Splits a comparison into key, operator and value at the first `==` or `!=`.
fn split(text: &str) -> Result<(&str, ComparisonOperator, &str), ConstraintError> {
    let equal = text.find("==").map(|index| (index, ComparisonOperator::Equal));
    let not_equal = text.find("!=").map(|index| (index, ComparisonOperator::NotEqual));
    let first = equal.into_iter().chain(not_equal).min_by_key(|(index, _)| *index);
    let (index, operator) = first.ok_or_else(|| ConstraintError::NoOperator(text.to_owned()))?;
    Ok((text[..index].trim(), operator, text[index + 2..].trim()))
}

/// Returns the node attribute that `key` names, and validates `value` for `node.ip` and `node.role`. `text`
/// is the whole comparison, for error messages.
fn parse_attribute(text: &str, key: &str, value: &str) -> Result<NodeAttribute, ConstraintError> {
    let lower = key.to_ascii_lowercase();
    let unknown = || ConstraintError::UnknownKey {
        text: text.to_owned(),
        key: key.to_owned(),
        hint: unknown_key_hint(key),
    };
    match lower.as_str() {
        "node.id" => Ok(NodeAttribute::Id),
        "node.hostname" => Ok(NodeAttribute::Hostname),
        "node.platform.os" => Ok(NodeAttribute::Os),
        "node.platform.arch" => Ok(NodeAttribute::Arch),
        "node.ip" => parse_block(value)
            .map(NodeAttribute::Ip)
            .ok_or_else(|| ConstraintError::BadAddress {
                text: text.to_owned(),
                value: value.to_owned(),
            }),
        "node.role" if ["worker", "manager"].contains(&value.to_ascii_lowercase().as_str()) => {
            Ok(NodeAttribute::Role)
        }
        "node.role" => Err(ConstraintError::BadRole {
            text: text.to_owned(),
            value: value.to_owned(),
        }),
        _ => parse_label_key(&lower, key).ok_or_else(unknown),
    }
}

/// Parses a label key. The prefix is case-insensitive and the label name is case-sensitive. `lower` is `key`
/// in lower case.
pub(super) fn parse_label_key(lower: &str, key: &str) -> Option<NodeAttribute> {
    let name_after = |prefix: &str| {
        let name = key.get(prefix.len()..)?;
        (lower.starts_with(prefix) && !name.is_empty()).then(|| name.to_owned())
    };
    name_after("node.labels.")
        .map(NodeAttribute::NodeLabel)
        .or_else(|| name_after("engine.labels.").map(NodeAttribute::EngineLabel))
}

fn unknown_key_hint(key: &str) -> String {
    let known = KEYS.split(", ").map(|known| known.trim_end_matches(".NAME"));
    match nearest(key_prefix(key), known) {
        Some(near) => format!("did you mean {near}?"),
        None => format!("expected one of {KEYS}"),
    }
}

/// Strips the label name from a key: `node.labels.zone` becomes `node.labels`.
fn key_prefix(key: &str) -> &str {
    let second_dot = key.match_indices('.').nth(1).map(|(index, _)| index);
    match second_dot {
        Some(index) if !key.starts_with("node.platform") => &key[..index],
        _ => key,
    }
}

fn is_key(key: &str) -> bool {
    let has_valid_start = key.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    has_valid_start
        && key.len() > 1
        && key
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

fn is_value(value: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || c.is_whitespace() || ":-_.*()?+[]\\^$|/".contains(c);
    !value.is_empty() && value.chars().all(allowed)
}

/// Parses a CIDR block or a single address.
fn parse_block(text: &str) -> Option<IpNet> {
    match text.split_once('/') {
        Some((address, prefix)) => IpNet::new(address.parse().ok()?, prefix.parse().ok()?).ok(),
        None => text.parse::<IpAddr>().ok().map(IpNet::from),
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.attribute {
            NodeAttribute::Id => write!(f, "node.id")?,
            NodeAttribute::Hostname => write!(f, "node.hostname")?,
            NodeAttribute::Ip(_) => write!(f, "node.ip")?,
            NodeAttribute::Role => write!(f, "node.role")?,
            NodeAttribute::Os => write!(f, "node.platform.os")?,
            NodeAttribute::Arch => write!(f, "node.platform.arch")?,
            NodeAttribute::NodeLabel(name) => write!(f, "node.labels.{name}")?,
            NodeAttribute::EngineLabel(name) => write!(f, "engine.labels.{name}")?,
        }
        let operator = if self.operator == ComparisonOperator::Equal {
            "=="
        } else {
            "!="
        };
        write!(f, "{operator}{}", self.value)
    }
}
