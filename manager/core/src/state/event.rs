//! Change events produced by applying a log entry. They feed watchers and dirty tracking.

use std::collections::BTreeMap;

use shoal_proto::object::stack::{Stack, StackRevision};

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

    /// Returns the event as watchers receive it. A stack keeps only its newest revision, without the services: every
    /// deploy rewrites the whole history, and a few dozen copies of it would displace all other events.
    #[must_use]
    pub fn abridged(self) -> Self {
        match self {
            Self::Put { before, after } => Self::Put {
                before: before.map(abridge),
                after: abridge(after),
            },
            Self::Delete { before } => Self::Delete {
                before: abridge(before),
            },
        }
    }
}

fn abridge(object: Object) -> Object {
    let Object::Stack(stack) = &object else {
        return object;
    };
    let newest = stack.revisions.last().map(|newest| StackRevision {
        services: BTreeMap::new(),
        settings: BTreeMap::new(),
        names: BTreeMap::new(),
        deployed_by: newest.deployed_by.clone(),
        outcome: newest.outcome.clone(),
        commit: newest.commit.clone(),
        ..*newest
    });
    Object::from(Stack {
        meta: stack.meta.clone(),
        name: stack.name.clone(),
        revisions: Vec::from_iter(newest),
        ..**stack
    })
}
