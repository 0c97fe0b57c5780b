//! Change events produced by applying a log entry. They feed watchers and dirty tracking.

use super::object::{Object, ObjectKey};

/// A write or deletion of one object. It carries the complete object before and after, so consumers need no
/// further lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StateEvent {
    /// The object was created or updated.
    Put {
        /// The previous value. `None` if the object was created.
        before: Option<Object>,
        after: Object,
    },
    Delete {
        /// The last value.
        before: Object,
    },
}

impl StateEvent {
    /// Returns the key of the affected object.
    pub fn key(&self) -> ObjectKey {
        self.object().key()
    }

    /// Returns the object's most recent value: after a write, or before a deletion.
    pub fn object(&self) -> &Object {
        match self {
            Self::Put { after, .. } => after,
            Self::Delete { before } => before,
        }
    }

    /// Returns the previous value, or `None` if the object was created.
    pub fn before(&self) -> Option<&Object> {
        match self {
            Self::Put { before, .. } => before.as_ref(),
            Self::Delete { before } => Some(before),
        }
    }

    /// Returns the new value, or `None` if the object was deleted.
    pub fn after(&self) -> Option<&Object> {
        match self {
            Self::Put { after, .. } => Some(after),
            Self::Delete { .. } => None,
        }
    }
}
