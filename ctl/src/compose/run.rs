//! What all files of one run share: their texts, what is to be said, the variables each may use, and the limits that hold
//! for all of them together. Files may name further files, so no single one bounds what is read.

use std::collections::BTreeMap;
use std::path::Path as FilePath;
use std::rc::Rc;

use super::finding::{Finding, Findings};
use super::interpolate::Unset;
use super::source::{FileId, MAX_FILE_BYTES, Sources};
use super::tree::Node;
use super::{bounded, parse};

/// Most files that one run reads because other files name them.
pub const MAX_FILES: usize = 100;
/// Most values in all files of one run together, with everything written out that one takes from another.
pub const MAX_VALUES: usize = 400_000;
/// Most bytes of text in those values.
const MAX_BYTES: usize = 2 * parse::MAX_TEXT_BYTES;

/// Variables by name.
pub type Variables = BTreeMap<String, String>;

/// The variables that what stands in a file may use.
pub type Scopes = BTreeMap<FileId, Rc<Variables>>;

/// Whether `include:` may name files outside the project's folder.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Outside {
    /// They are an error.
    #[default]
    Refuse,
    /// They are read like others.
    Allow,
}

/// The state of one run.
pub(super) struct Run<'a> {
    pub(super) sources: &'a mut Sources,
    pub(super) findings: &'a mut Findings,
    pub(super) unset: Unset,
    pub(super) outside: Outside,
    pub(super) scopes: Scopes,
    files: usize,
    values: usize,
    bytes: usize,
}

impl<'a> Run<'a> {
    pub(super) fn new(sources: &'a mut Sources, findings: &'a mut Findings) -> Self {
        Self {
            sources,
            findings,
            unset: Unset::default(),
            outside: Outside::default(),
            scopes: Scopes::new(),
            files: 0,
            values: 0,
            bytes: 0,
        }
    }

    /// Reads a file that the caller named.
    ///
    /// # Errors
    /// Why it cannot be read, in words that name it.
    pub(super) fn open(&mut self, path: &FilePath) -> Result<FileId, String> {
        let text = bounded::text(path, MAX_FILE_BYTES)?;
        Ok(self.sources.add(path.display().to_string(), text))
    }

    /// Reads an environment file that the caller or a project has.
    ///
    /// # Errors
    /// As [`Run::open`].
    pub(super) fn open_variables(&mut self, path: &FilePath) -> Result<FileId, String> {
        let text = bounded::text(path, MAX_FILE_BYTES)?;
        Ok(self.sources.add_variables(path.display().to_string(), text))
    }

    /// Reads a file that another one names; of those there may be a hundred.
    ///
    /// # Errors
    /// As [`Run::open`], and when there are too many.
    pub(super) fn open_named(&mut self, path: &FilePath) -> Result<FileId, String> {
        self.one_more_file()?;
        self.open(path)
    }

    /// Counts a file that another one names.
    ///
    /// # Errors
    /// There are more than [`MAX_FILES`].
    pub(super) fn one_more_file(&mut self) -> Result<(), String> {
        self.files += 1;
        if self.files > MAX_FILES {
            return Err(format!("more than {MAX_FILES} files are named by other files"));
        }
        Ok(())
    }

    /// The tree of a Compose file; none when there is nothing to go on with.
    pub(super) fn tree(&mut self, file: FileId) -> Option<Node> {
        let tree = parse::parse(self.sources, file, self.findings)?;
        self.accept(tree)
    }

    /// As [`Run::tree`], for each document of a file.
    pub(super) fn trees(&mut self, file: FileId) -> Vec<Node> {
        let documents = parse::documents(self.sources, file, self.findings);
        documents
            .into_iter()
            .filter_map(|tree| self.accept(tree))
            .collect()
    }

    fn accept(&mut self, tree: Node) -> Option<Node> {
        if tree.as_map().is_none() {
            let message = format!("expected a mapping with services:, found {}", tree.shape());
            self.findings.push(Finding::error("", message).at(tree.place));
            return None;
        }
        self.count(&tree).then_some(tree)
    }

    /// Whether all files together have too many values to go on.
    pub(super) fn is_full(&self) -> bool {
        self.values > MAX_VALUES || self.bytes > MAX_BYTES
    }

    /// Counts the values of a tree; false when all files together have too many.
    pub(super) fn count(&mut self, tree: &Node) -> bool {
        let was_full = self.is_full();
        self.values += tree.size();
        self.bytes += tree.text_bytes();
        let fits = !self.is_full();
        if !fits && !was_full {
            let excess = if self.values > MAX_VALUES {
                format!("{MAX_VALUES} values")
            } else {
                format!("{MAX_BYTES} bytes")
            };
            let message = format!("more than {excess} in all files together");
            self.findings.push(Finding::error("", message).at(tree.place));
        }
        fits
    }
}
