//! The object type shared by secrets and configs: a name and a list of versions.
//!
//! The content itself is transferred separately as a blob, and referenced by digest. The `secret` and
//! `config` modules define the size limits and document access.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::id::{StackId, VersionId};
use crate::object::Meta;
use crate::time::Timestamp;

/// The functions that Swarm adds to Go's template language for secret and config templates.
pub const TEMPLATE_FUNCTIONS: [&str; 4] = ["env", "secret", "config", "join"];

/// A secret or config. The id type `I` distinguishes the two.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content<I> {
    /// The id, which is never reused.
    pub id: I,
    /// The object's version and the cause of its last change.
    pub meta: Meta,
    /// The owning stack, if any.
    pub stack: Option<StackId>,
    /// The name, unique among secrets or among configs (case-insensitive).
    pub name: String,
    /// User-defined labels.
    pub labels: BTreeMap<String, String>,
    /// The stored versions. Never empty. The last one is current, and new references resolve to it.
    /// Submitting the content of an older version moves that version to the end.
    pub versions: Vec<ContentVersion>,
}

/// One version of a secret's or config's content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentVersion {
    /// The id by which service revisions reference this version.
    pub id: VersionId,
    /// The version number. Starts at 1.
    pub number: u64,
    pub digest: Digest,
    pub size_bytes: u64,
    /// When the version was created.
    pub created_at: Timestamp,
    /// Whether the content is a template.
    #[serde(default)]
    pub form: ContentForm,
}

/// Distinguishes literal content from a template.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ContentForm {
    /// Tasks receive the content unchanged.
    #[default]
    Plain,
    /// A Go template that the node renders for each task.
    Template,
}

impl ContentForm {
    /// Returns whether the node must render the content.
    pub const fn is_template(self) -> bool {
        matches!(self, Self::Template)
    }
}
