//! State shared by all files of one load: source texts, findings, variable scopes and size limits.
//!
//! The limits apply to all files together, because a file can reference others and a per-file limit would not
//! bound the total.

use std::collections::BTreeMap;
use std::path::Path as FilePath;
use std::rc::Rc;

use shoal_proto::value::InvalidValue;

use super::file;
use super::interpolate::UnsetPolicy;
use crate::finding::Findings;
use crate::source::{FileId, MAX_FILE_BYTES, Sources};
use crate::yaml::parse;
use crate::yaml::tree::Node;

/// Maximum number of files that one load reads through references in other files.
pub const MAX_FILES: usize = 100;
/// Maximum number of YAML values in all files together, including values copied from one file to another.
pub const MAX_VALUES: usize = 400_000;
/// Maximum total size of the text in those values.
const MAX_BYTES: usize = 2 * parse::MAX_TEXT_BYTES;

/// Interpolation variables by name.
pub type Variables = BTreeMap<String, String>;

/// The variables visible to each file.
pub type Scopes = BTreeMap<FileId, Rc<Variables>>;

/// Whether `include:` may reference files outside the project directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ExternalIncludes {
    /// Report such files as errors.
    #[default]
    Deny,
    /// Read such files normally.
    Allow,
}

/// State of one load, including the running totals for the size limits.
pub(super) struct LoadState<'a> {
    pub(super) sources: &'a mut Sources,
    pub(super) findings: &'a mut Findings,
    pub(super) unset: UnsetPolicy,
    pub(super) external_includes: ExternalIncludes,
    pub(super) scopes: Scopes,
    /// The running totals for `MAX_FILES`, `MAX_VALUES` and `MAX_BYTES`.
    files: usize,
    values: usize,
    bytes: usize,
}

impl<'a> LoadState<'a> {
    pub(super) fn new(sources: &'a mut Sources, findings: &'a mut Findings) -> Self {
        Self {
            sources,
            findings,
            unset: UnsetPolicy::default(),
            external_includes: ExternalIncludes::default(),
            scopes: Scopes::new(),
            files: 0,
            values: 0,
            bytes: 0,
        }
    }

    /// Reads a Compose file specified by the caller.
    ///
    /// Fails if the file cannot be read.
    pub(super) fn open(&mut self, path: &FilePath) -> Result<FileId, InvalidValue> {
        let text = file::read_to_string(path, MAX_FILE_BYTES)?;
        Ok(self.sources.add(path.display().to_string(), text))
    }

    /// Reads an environment file of the caller or of a project.
    ///
    /// Fails like [`LoadState::open`].
    pub(super) fn open_env_file(&mut self, path: &FilePath) -> Result<FileId, InvalidValue> {
        let text = file::read_to_string(path, MAX_FILE_BYTES)?;
        Ok(self.sources.add_env_file(path.display().to_string(), text))
    }

    /// Reads a file that another file references, and counts it towards `MAX_FILES`.
    ///
    /// Fails like [`LoadState::open`], or if the limit is exceeded.
    pub(super) fn open_referenced(&mut self, path: &FilePath) -> Result<FileId, InvalidValue> {
        self.count_file()?;
        self.open(path)
    }

    /// Counts one referenced file.
    ///
    /// Fails if the count exceeds [`MAX_FILES`].
    pub(super) fn count_file(&mut self) -> Result<(), InvalidValue> {
        self.files += 1;
        if self.files > MAX_FILES {
            return Err(InvalidValue(format!(
                "the number of referenced files exceeds the limit of {MAX_FILES}"
            )));
        }
        Ok(())
    }

    /// Parses a Compose file. Returns `None` if it is invalid, is not a mapping or exceeds the limits.
    pub(super) fn tree(&mut self, file: FileId) -> Option<Node> {
        let tree = parse::parse(self.sources, file, self.findings)?;
        self.accept(tree)
    }

    /// Like [`LoadState::tree`], but returns a tree for each YAML document in the file.
    pub(super) fn trees(&mut self, file: FileId) -> Vec<Node> {
        let documents = parse::documents(self.sources, file, self.findings);
        documents
            .into_iter()
            .filter_map(|tree| self.accept(tree))
            .collect()
    }

    /// Returns the tree if it is a mapping and fits within the limits. Otherwise reports an error.
    fn accept(&mut self, tree: Node) -> Option<Node> {
        if tree.as_map().is_none() {
            let message = format!("expected a mapping with services:, found {}", tree.type_name());
            self.findings.error(tree.span, "", message);
            return None;
        }
        self.count(&tree).then_some(tree)
    }

    /// Returns true if the files together exceed the value or byte limit.
    pub(super) fn is_over_limit(&self) -> bool {
        self.values > MAX_VALUES || self.bytes > MAX_BYTES
    }

    /// Adds a tree to the totals. Returns false if they exceed a limit, and reports that error only once.
    pub(super) fn count(&mut self, tree: &Node) -> bool {
        let was_over_limit = self.is_over_limit();
        self.values += tree.node_count();
        self.bytes += tree.text_bytes();
        let fits = !self.is_over_limit();
        if !fits && !was_over_limit {
            let excess = if self.values > MAX_VALUES {
                format!("{MAX_VALUES} values")
            } else {
                format!("{MAX_BYTES} bytes")
            };
            let message = format!("the files exceed the combined limit of {excess}");
            self.findings.error(tree.span, "", message);
        }
        fits
    }
}
