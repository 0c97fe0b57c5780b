//! A single comparison in a placement constraint: a key, an operator and a value.
//!
//! Syntax and matching follow Swarm, except that an unknown key is an error instead of never matching.

use std::borrow::Cow;
use std::fmt;
use std::net::IpAddr;

use super::DEPTH_MAX;
use crate::nearest::nearest;
use crate::node::{Node, Role};

/// The valid constraint keys, as listed in error messages.
pub const KEYS: &str = "node.id, node.hostname, node.ip, node.role, node.platform.os, node.platform.arch, \
     node.labels.NAME, engine.labels.NAME";

/// A parsed comparison, such as `node.labels.zone == a`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Comparison {
    subject: Subject,
    operator: Operator,
    value: String,
}

/// The node attribute that a comparison or spread preference refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    /// `node.id`
    Id,
    /// `node.hostname`
    Hostname,
    /// `node.ip`, with the address or CIDR block to match, such as `10.0.0.0/8`.
    Ip(Block),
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

/// A comparison operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operator {
    /// `==`
    Equal,
    /// `!=`
    NotEqual,
}

/// An IPv4 or IPv6 CIDR block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Block {
    address: IpAddr,
    prefix_bits: u8,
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
    #[error("constraint {text:?}: no node ever has {key:?}; {hint}")]
    UnknownKey {
        /// The comparison as written.
        text: String,
        /// The unknown key.
        key: String,
        /// A suggestion, or the list of valid keys.
        hint: String,
    },
    /// Parentheses and negations are nested too deeply.
    #[error("constraint {0:?}: more than {DEPTH_MAX} brackets and negations within each other")]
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
    #[error("constraint {text:?}: {value:?} is neither an address nor a block such as 10.0.0.0/8")]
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
    let subject = subject(text, key, value)?;
    Ok(Comparison {
        subject,
        operator,
        value: value.to_owned(),
    })
}

impl Comparison {
    /// Returns whether `node` satisfies the comparison. A missing label compares as the empty string, as in
    /// Swarm.
    #[must_use]
    pub fn holds(&self, node: &Node) -> bool {
        self.is_equal(node) == (self.operator == Operator::Equal)
    }

    /// Returns whether the attribute is unique to a node: its id, hostname or address.
    pub(super) fn singles_out(&self) -> bool {
        matches!(self.subject, Subject::Id | Subject::Hostname | Subject::Ip(_))
    }

    /// Returns the label name, operator and value if this compares a node label.
    #[must_use]
    pub fn node_label(&self) -> Option<(&str, Operator, &str)> {
        match &self.subject {
            Subject::NodeLabel(name) => Some((name, self.operator, &self.value)),
            _ => None,
        }
    }

    fn is_equal(&self, node: &Node) -> bool {
        let known = node.status.description.as_ref();
        let same = |found: &str| found.eq_ignore_ascii_case(&self.value);
        match &self.subject {
            Subject::Id => same(&node.id.text()),
            Subject::Hostname => same(known.map_or("", |d| d.hostname.as_str())),
            Subject::Ip(block) => node.status.addr.is_some_and(|address| block.holds(address)),
            Subject::Role => same(match node.plan.role {
                Role::Worker => "worker",
                Role::Manager => "manager",
            }),
            Subject::Os => same(known.map_or("", |d| d.os.as_str())),
            Subject::Arch => known.is_some_and(|d| plain_arch(&d.arch) == plain_arch(&self.value)),
            Subject::NodeLabel(name) => same(node.plan.labels.get(name).map_or("", String::as_str)),
            Subject::EngineLabel(name) => same(
                known
                    .and_then(|d| d.engine_labels.get(name))
                    .map_or("", String::as_str),
            ),
        }
    }
}

/// Normalizes an architecture name to the form that images use, for example `x86_64` to `amd64`.
#[must_use]
pub fn plain_arch(arch: &str) -> Cow<'_, str> {
    if arch.bytes().any(|byte| byte.is_ascii_uppercase()) {
        return plain_arch(&arch.to_ascii_lowercase()).into_owned().into();
    }
    let plain = match arch {
        "x86_64" | "x86-64" => "amd64",
        "aarch64" | "arm64/v8" => "arm64",
        "i386" | "i686" | "x86" => "386",
        "armhf" | "armv7l" | "armv6l" | "armel" => "arm",
        other => other,
    };
    plain.into()
}

fn split(text: &str) -> Result<(&str, Operator, &str), ConstraintError> {
    let equal = text.find("==").map(|at| (at, Operator::Equal));
    let not_equal = text.find("!=").map(|at| (at, Operator::NotEqual));
    let first = match (equal, not_equal) {
        (Some(one), Some(other)) => Some(if one.0 < other.0 { one } else { other }),
        (one, other) => one.or(other),
    };
    let (at, operator) = first.ok_or_else(|| ConstraintError::NoOperator(text.to_owned()))?;
    Ok((text[..at].trim(), operator, text[at + 2..].trim()))
}

fn subject(text: &str, key: &str, value: &str) -> Result<Subject, ConstraintError> {
    let lower = key.to_ascii_lowercase();
    let unknown = || ConstraintError::UnknownKey {
        text: text.to_owned(),
        key: key.to_owned(),
        hint: hint(key),
    };
    match lower.as_str() {
        "node.id" => Ok(Subject::Id),
        "node.hostname" => Ok(Subject::Hostname),
        "node.platform.os" => Ok(Subject::Os),
        "node.platform.arch" => Ok(Subject::Arch),
        "node.ip" => Block::parse(value)
            .map(Subject::Ip)
            .ok_or_else(|| ConstraintError::BadAddress {
                text: text.to_owned(),
                value: value.to_owned(),
            }),
        "node.role" if ["worker", "manager"].contains(&value.to_ascii_lowercase().as_str()) => {
            Ok(Subject::Role)
        }
        "node.role" => Err(ConstraintError::BadRole {
            text: text.to_owned(),
            value: value.to_owned(),
        }),
        _ => label(&lower, key).ok_or_else(unknown),
    }
}

/// Parses a label key. The prefix is case-insensitive and the label name is case-sensitive.
pub(super) fn label(lower: &str, key: &str) -> Option<Subject> {
    let named = |prefix: &str| {
        let name = key.get(prefix.len()..)?;
        (lower.starts_with(prefix) && !name.is_empty()).then(|| name.to_owned())
    };
    named("node.labels.")
        .map(Subject::NodeLabel)
        .or_else(|| named("engine.labels.").map(Subject::EngineLabel))
}

fn hint(key: &str) -> String {
    let known = KEYS.split(", ").map(|known| known.trim_end_matches(".NAME"));
    match nearest(family(key), known) {
        Some(near) => format!("did you mean {near}?"),
        None => format!("expected one of {KEYS}"),
    }
}

/// Strips the label name from a key: `node.labels.zone` becomes `node.labels`.
fn family(key: &str) -> &str {
    let second = key.match_indices('.').nth(1).map(|(at, _)| at);
    match second {
        Some(at) if !key.starts_with("node.platform") => &key[..at],
        _ => key,
    }
}

fn is_key(key: &str) -> bool {
    let starts = key.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    starts
        && key.len() > 1
        && key
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

fn is_value(value: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || c.is_whitespace() || ":-_.*()?+[]\\^$|/".contains(c);
    !value.is_empty() && value.chars().all(allowed)
}

impl Block {
    fn parse(text: &str) -> Option<Self> {
        let (address, prefix) = match text.split_once('/') {
            Some((address, prefix)) => (address, Some(prefix.parse::<u8>().ok()?)),
            None => (text, None),
        };
        let address: IpAddr = address.parse().ok()?;
        let widest = if address.is_ipv4() { 32 } else { 128 };
        let prefix_bits = prefix.unwrap_or(widest);
        (prefix_bits <= widest).then_some(Self { address, prefix_bits })
    }

    fn holds(&self, address: IpAddr) -> bool {
        match (self.address, address) {
            (IpAddr::V4(block), IpAddr::V4(address)) => {
                let shift = 32 - u32::from(self.prefix_bits);
                let differ = block.to_bits() ^ address.to_bits();
                differ.checked_shr(shift).unwrap_or(0) == 0
            }
            (IpAddr::V6(block), IpAddr::V6(address)) => {
                let shift = 128 - u32::from(self.prefix_bits);
                let differ = block.to_bits() ^ address.to_bits();
                differ.checked_shr(shift).unwrap_or(0) == 0
            }
            _ => false,
        }
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.subject {
            Subject::Id => write!(f, "node.id")?,
            Subject::Hostname => write!(f, "node.hostname")?,
            Subject::Ip(_) => write!(f, "node.ip")?,
            Subject::Role => write!(f, "node.role")?,
            Subject::Os => write!(f, "node.platform.os")?,
            Subject::Arch => write!(f, "node.platform.arch")?,
            Subject::NodeLabel(name) => write!(f, "node.labels.{name}")?,
            Subject::EngineLabel(name) => write!(f, "engine.labels.{name}")?,
        }
        let operator = if self.operator == Operator::Equal {
            "=="
        } else {
            "!="
        };
        write!(f, "{operator}{}", self.value)
    }
}
