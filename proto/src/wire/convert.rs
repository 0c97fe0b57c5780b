//! Conversions between domain types and wire types.
//!
//! A domain type converts to its wire type with `From`. The reverse is a `TryFrom` that validates the input.
//! All validation failures use one error type, `InvalidField`, which names the field's path and the expected
//! value. The path is built from the inside out, as each enclosing message prepends its field name.
//!
//! Most conversions are generated from a list of fields: see `macros.rs`. Irregular ones are written by hand.

#[macro_use]
mod macros;

mod audit;
mod backup;
mod basic;
mod checks;
mod cluster;
mod command;
mod container;
mod content;
mod convergence;
mod data;
mod engine;
mod field;
mod generic;
mod health;
mod ingress;
mod log;
mod mount;
mod network;
mod node;
mod notification;
mod probe;
mod reason;
mod release;
mod schedule;
mod service;
mod stack;
mod task;
mod usage;
mod view;

use std::collections::BTreeMap;

use crate::digest::InvalidDigest;
use crate::id::InvalidId;

/// Validates the `labels` field of a request.
///
/// Fails if a key is empty, or a size limit is exceeded.
pub fn labels(labels: BTreeMap<String, String>) -> Result<BTreeMap<String, String>, InvalidField> {
    field::Convert::from_wire(labels, "labels")
}

/// An invalid value in an incoming message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}{problem}", path_prefix(path))]
pub struct InvalidField {
    /// The field's path, such as `template.container.mounts[2].destination`. Empty for the message itself.
    pub path: String,
    /// The problem and the expected value.
    pub problem: String,
}

fn path_prefix(path: &str) -> String {
    if path.is_empty() {
        String::new()
    } else {
        format!("{path}: ")
    }
}

impl InvalidField {
    /// Creates an error for the field at `path`.
    pub fn new(path: impl Into<String>, problem: impl Into<String>) -> Self {
        Self {
            path: path.into(),
            problem: problem.into(),
        }
    }

    /// Prepends `field`, the field of the enclosing message, to the path.
    #[must_use]
    pub fn within(mut self, field: &str) -> Self {
        self.path = match self.path.as_str() {
            "" => field.to_owned(),
            inner if field.is_empty() || inner.starts_with('[') => format!("{field}{inner}"),
            inner => format!("{field}.{inner}"),
        };
        self
    }

    /// Prepends the index or key of a list or map entry to the path.
    fn at_index(self, index: impl std::fmt::Display) -> Self {
        self.within(&format!("[{index}]"))
    }
}

impl From<InvalidId> for InvalidField {
    fn from(error: InvalidId) -> Self {
        Self::new("", error.to_string())
    }
}

impl From<InvalidDigest> for InvalidField {
    fn from(error: InvalidDigest) -> Self {
        Self::new("", error.to_string())
    }
}

impl From<InvalidField> for tonic::Status {
    fn from(error: InvalidField) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

/// Prepends a field name to the path of a result's error.
trait FieldContext<T> {
    fn in_field(self, field: &str) -> Result<T, InvalidField>;
}

impl<T, E: Into<InvalidField>> FieldContext<T> for Result<T, E> {
    fn in_field(self, field: &str) -> Result<T, InvalidField> {
        self.map_err(|error| error.into().within(field))
    }
}

#[cfg(test)]
mod tests;
