//! `apart_from`: rules that keep the tasks of two services of a stack on different nodes, or in different zones.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Maximum number of rules per service.
pub const SEPARATIONS_MAX: usize = 64;

/// A rule that keeps a service apart from another one. It holds in both directions.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Separation {
    /// Full name of the other service.
    pub service: String,
    /// A label such as `node.labels.zone`, of which the services share no value. If empty, they share no node.
    pub across: String,
    /// Whether a task that fits nowhere else may break the rule.
    pub is_preference: bool,
}

impl Separation {
    /// Creates a required rule that separates by node.
    pub fn by_node(service: impl Into<String>) -> Self {
        Self {
            service: service.into(),
            across: String::new(),
            is_preference: false,
        }
    }

    pub fn names(&self, service: &str) -> bool {
        self.service.eq_ignore_ascii_case(service)
    }
}

impl fmt::Display for Separation {
    /// Writes the service with the options, such as `db across node.labels.zone, if possible`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.service)?;
        if !self.across.is_empty() {
            write!(f, " across {}", self.across)?;
        }
        f.write_str(if self.is_preference { ", if possible" } else { "" })
    }
}
