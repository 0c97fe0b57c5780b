//! Combines the files of one project into one tree.
//!
//! Each file is parsed, interpolated and normalised, and its `include:` and `extends:` are expanded. The
//! results are then merged in order. An included file starts a nested project with its own directory and
//! variables.

use std::path::{Path as FilePath, PathBuf};
use std::rc::Rc;

use super::state::{LoadState, Variables};
use super::{ComposeInput, dotenv, extends, include, interpolate, merge, normalise};
use crate::finding::Finding;
use crate::source::FileId;
use crate::yaml::tree::Node;

/// The directory and variables that a project's files share.
#[derive(Debug, Clone)]
pub(super) struct Project {
    /// The base directory for relative paths.
    pub(super) dir: PathBuf,
    /// The directory of the top-level project.
    pub(super) root_dir: PathBuf,
    /// The variables available for interpolation.
    pub(super) variables: Rc<Variables>,
    /// Canonical paths of the including files, outermost first. Used to detect cycles and to limit the depth.
    pub(super) include_stack: Vec<PathBuf>,
}

/// A parsed YAML document before interpolation.
pub(super) struct RawDocument {
    file: FileId,
    /// The canonical path, or `None` if the input was passed as text.
    path: Option<PathBuf>,
    pub(super) tree: Node,
}

/// Parses and merges `files`. Returns `None` if none of them could be parsed.
pub(super) fn tree(state: &mut LoadState<'_>, project: &Project, files: &[ComposeInput]) -> Option<Node> {
    let raw_documents = parse_files(state, files);
    expand_and_merge(state, project, raw_documents)
}

/// Parses `files`. Files that cannot be read are reported and skipped.
pub(super) fn parse_files(state: &mut LoadState<'_>, files: &[ComposeInput]) -> Vec<RawDocument> {
    files.iter().flat_map(|input| documents(state, input)).collect()
}

/// Parses one file. Its YAML documents are later merged as if they were separate files.
fn documents(state: &mut LoadState<'_>, input: &ComposeInput) -> Vec<RawDocument> {
    let (file, path) = match input {
        ComposeInput::File(path) => match state.open(path) {
            Ok(file) => (file, Some(canonical_path(path))),
            Err(message) => {
                state.findings.push(Finding::error("", message));
                return Vec::new();
            }
        },
        ComposeInput::Text(name, text) => (state.sources.add(name, text), None),
    };
    state
        .trees(file)
        .into_iter()
        .map(|tree| RawDocument {
            file,
            path: path.clone(),
            tree,
        })
        .collect()
}

/// Returns the interpolated `name:` of the last document that has a non-empty one.
pub(super) fn name(raw_documents: &[RawDocument], variables: &Variables) -> Option<String> {
    let lookup = |name: &str| variables.get(name).cloned();
    let names = raw_documents
        .iter()
        .rev()
        .filter_map(|file| file.tree.as_map()?.get("name")?.as_scalar());
    // Ignore interpolation errors here. They are reported when the whole file is interpolated.
    names
        .filter_map(|name| interpolate::expand(&name.text, &lookup).ok())
        .map(|expanded| expanded.text)
        .find(|name| !name.is_empty())
}

/// Interpolates and expands each document, and merges the results.
pub(super) fn expand_and_merge(
    state: &mut LoadState<'_>,
    project: &Project,
    raw_documents: Vec<RawDocument>,
) -> Option<Node> {
    let mut trees = Vec::new();
    for RawDocument { file, path, mut tree } in raw_documents {
        let mut including_project = project.clone();
        including_project.include_stack.extend(path);
        interpolate_and_normalise(state, project, file, &mut tree);
        include::expand(state, &including_project, &mut tree);
        extends::expand(state, project, &mut tree);
        trees.push(tree);
    }
    merge::merge(trees, state.findings)
}

/// Interpolates and normalises a tree, and records the project's variables as the scope of its file.
pub(super) fn interpolate_and_normalise(
    state: &mut LoadState<'_>,
    project: &Project,
    file: FileId,
    tree: &mut Node,
) {
    state.scopes.insert(file, Rc::clone(&project.variables));
    let lookup = |name: &str| project.variables.get(name).cloned();
    interpolate::interpolate(tree, &lookup, state.unset, state.findings);
    normalise::normalise(tree, state.findings);
}

/// Reads the environment files and returns their variables combined with `outer`, which takes precedence.
pub(super) fn variables(state: &mut LoadState<'_>, outer: &Variables, files: &[PathBuf]) -> Variables {
    let mut variables = Variables::new();
    for path in files {
        let file = match state.open_env_file(path) {
            Ok(file) => file,
            Err(message) => {
                state.findings.push(Finding::error("", message));
                continue;
            }
        };
        let lookup = |name: &str| outer.get(name).or_else(|| variables.get(name)).cloned();
        let lines = dotenv::parse(state.sources, file, &lookup, state.findings);
        let assigned = lines
            .into_iter()
            .filter_map(|line| Some((line.name, line.value?)));
        variables.extend(assigned.collect::<Vec<_>>());
    }
    variables.extend(outer.clone());
    variables
}

/// Returns the canonical path of a file, or `path` unchanged if it cannot be resolved.
pub(crate) fn canonical_path(path: &FilePath) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_path_buf())
}
