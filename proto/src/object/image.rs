//! The images that a version has run, if its template names them only by a tag that can move.

use serde::{Deserialize, Serialize};

use crate::id::RevisionId;

/// The images that the tasks of a revision ran, or that a rollback has restored with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionImages {
    pub revision: RevisionId,
    /// The Engines' image IDs. They differ between nodes that have built the image separately.
    pub ids: Vec<String>,
}

/// The image that a task runs, whatever its tag names now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImagePin {
    /// Image IDs. The task runs the first one that its node has.
    pub ids: Vec<String>,
    /// Whether the task fails on a node that has none of them. Otherwise it runs the tag there.
    pub is_required: bool,
}
