//! Placement constraints, which restrict the nodes that a task may run on.
//!
//! A constraint is a Swarm-style comparison, or a boolean expression of comparisons with `!`, `&&`, `||` (in
//! order of precedence) and parentheses:
//!
//! ```text
//! node.labels.zone == a
//! node.role == worker && !(node.labels.disk == hdd || node.ip == 10.0.0.0/8)
//! ```
//!
//! Specs store constraints as text, which is validated at the API boundary. The parser splits the text
//! recursively at the lowest-precedence operator outside of parentheses. The resulting tree is evaluated
//! against one node at a time.

mod comparison;
mod separation;

use std::fmt;

pub use comparison::{Comparison, ComparisonOperator, ConstraintError, KEYS, NodeAttribute};
pub use separation::SeparationError;

use crate::object::node::Node;
pub use crate::object::service::normalize_arch;

/// Maximum nesting depth of an expression.
const DEPTH_MAX: usize = 16;

/// A parsed constraint expression.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Constraint {
    /// `node.labels.zone == a`
    Comparison(Comparison),
    /// `!(…)`
    Not(Box<Self>),
    /// `… && …`
    All(Vec<Self>),
    /// `… || …`
    Any(Vec<Self>),
}

/// A spread preference is not a node label or Engine label.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid spread label {0:?}; expected node.labels.NAME or engine.labels.NAME")]
pub struct SpreadError(pub String);

/// Parses one constraint, such as `node.labels.zone == a` or `node.role == worker && !(node.labels.disk ==
/// hdd)`.
///
/// Fails on invalid syntax, an unknown key or an invalid value.
pub fn parse(text: &str) -> Result<Constraint, ConstraintError> {
    parse_nested(text, DEPTH_MAX)
}

/// Parses a list of constraints, preserving their order.
///
/// Returns the error for the first invalid constraint.
pub fn parse_all(texts: &[String]) -> Result<Vec<Constraint>, ConstraintError> {
    texts.iter().map(|text| parse(text)).collect()
}

/// Parses a spread preference, such as `node.labels.zone`.
///
/// Fails unless the text names a node label or Engine label.
pub fn parse_spread(text: &str) -> Result<NodeAttribute, SpreadError> {
    let text = text.trim();
    comparison::parse_label_key(&text.to_ascii_lowercase(), text).ok_or_else(|| SpreadError(text.to_owned()))
}

/// Parses an expression that may nest at most `depth` more levels.
fn parse_nested(text: &str, depth: usize) -> Result<Constraint, ConstraintError> {
    let text = text.trim();
    let depth = depth
        .checked_sub(1)
        .ok_or_else(|| ConstraintError::TooDeep(text.to_owned()))?;
    let parse_parts = |parts: Vec<&str>| -> Result<Vec<Constraint>, ConstraintError> {
        parts.into_iter().map(|part| parse_nested(part, depth)).collect()
    };
    if let Some(parts) = split_top_level(text, "||") {
        return parse_parts(parts).map(Constraint::Any);
    }
    if let Some(parts) = split_top_level(text, "&&") {
        return parse_parts(parts).map(Constraint::All);
    }
    if let Some(rest) = text.strip_prefix('!') {
        return Ok(Constraint::Not(Box::new(parse_nested(rest, depth)?)));
    }
    if let Some(inner) = text.strip_prefix('(').and_then(|rest| rest.strip_suffix(')')) {
        return parse_nested(inner, depth);
    }
    comparison::parse(text).map(Constraint::Comparison)
}

/// Splits `text` at each `operator` outside of parentheses. Returns `None` if there is no such operator.
fn split_top_level<'t>(text: &'t str, operator: &str) -> Option<Vec<&'t str>> {
    if !text.contains(operator) {
        return None;
    }
    let mut parts = Vec::new();
    let mut open_parens = 0_usize;
    let mut part_start = 0;
    for (index, character) in text.char_indices() {
        match character {
            '(' => open_parens += 1,
            ')' => open_parens = open_parens.saturating_sub(1),
            _ if open_parens == 0 && index >= part_start && text[index..].starts_with(operator) => {
                parts.push(&text[part_start..index]);
                part_start = index + operator.len();
            }
            _ => {}
        }
    }
    parts.push(&text[part_start..]);
    (parts.len() > 1).then_some(parts)
}

impl Constraint {
    /// Returns the attribute that the constraint restricts to one value, if it is a single `==`.
    pub fn fixed_attribute(&self) -> Option<&NodeAttribute> {
        match self {
            Self::Comparison(comparison) => comparison.fixed_attribute(),
            Self::Not(_) | Self::All(_) | Self::Any(_) => None,
        }
    }

    /// Returns whether `node` satisfies the constraint. A missing label compares as the empty string, as in
    /// Swarm.
    pub fn matches(&self, node: &Node) -> bool {
        match self {
            Self::Comparison(comparison) => comparison.matches(node),
            Self::Not(inner) => !inner.matches(node),
            Self::All(parts) => parts.iter().all(|part| part.matches(node)),
            Self::Any(parts) => parts.iter().any(|part| part.matches(node)),
        }
    }

    /// Returns whether any comparison uses an attribute that is unique to a node: its id, hostname or
    /// address.
    pub fn uses_node_identity(&self) -> bool {
        match self {
            Self::Comparison(comparison) => comparison.uses_node_identity(),
            Self::Not(inner) => inner.uses_node_identity(),
            Self::All(parts) | Self::Any(parts) => parts.iter().any(Self::uses_node_identity),
        }
    }

    /// Returns the label name, operator and value if the constraint is a single comparison of a node label.
    pub fn node_label(&self) -> Option<(&str, ComparisonOperator, &str)> {
        match self {
            Self::Comparison(comparison) => comparison.node_label(),
            _ => None,
        }
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (parts, operator) = match self {
            Self::Comparison(comparison) => return comparison.fmt(f),
            Self::Not(inner) => return write!(f, "!({inner})"),
            Self::All(parts) => (parts, " && "),
            Self::Any(parts) => (parts, " || "),
        };
        for (position, part) in parts.iter().enumerate() {
            f.write_str(if position > 0 { operator } else { "" })?;
            match part {
                Self::All(_) | Self::Any(_) => write!(f, "({part})")?,
                _ => part.fmt(f)?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
