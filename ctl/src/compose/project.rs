//! Combines the files of one project into one tree.
//!
//! Each file is parsed, interpolated and normalised, and its `include:` and `extends:` are expanded. The
//! results are then merged in order. An included file starts a nested project with its own directory and
//! variables.

use std::path::{Path as FilePath, PathBuf};
use std::rc::Rc;

use super::finding::Finding;
use super::load::Input;
use super::run::{Run, Variables};
use super::source::FileId;
use super::tree::Node;
use super::{dotenv, extends, include, interpolate, merge, normal};

/// The directory and variables that a project's files share.
#[derive(Debug, Clone)]
pub(super) struct Project {
    /// The base directory for relative paths.
    pub(super) folder: PathBuf,
    /// The directory of the top-level project.
    pub(super) root: PathBuf,
    /// The variables available for interpolation.
    pub(super) variables: Rc<Variables>,
    /// Canonical paths of the including files, outermost first. Used to detect cycles and to limit the depth.
    pub(super) open: Vec<PathBuf>,
}

/// A parsed YAML document before interpolation.
pub(super) struct Written {
    file: FileId,
    /// The canonical path, or `None` if the input was passed as text.
    path: Option<PathBuf>,
    tree: Node,
}

/// Parses and merges `files`. Returns `None` if none of them could be parsed.
pub(super) fn tree(run: &mut Run<'_>, project: &Project, files: &[Input]) -> Option<Node> {
    let written = read(run, files);
    merged(run, project, written)
}

/// Parses `files`. Files that cannot be read are reported and skipped.
pub(super) fn read(run: &mut Run<'_>, files: &[Input]) -> Vec<Written> {
    files.iter().flat_map(|input| documents(run, input)).collect()
}

/// Parses one file. Its YAML documents are later merged as if they were separate files.
fn documents(run: &mut Run<'_>, input: &Input) -> Vec<Written> {
    let (file, path) = match input {
        Input::File(path) => match run.open(path) {
            Ok(file) => (file, Some(same_file(path))),
            Err(message) => {
                run.findings.push(Finding::error("", message));
                return Vec::new();
            }
        },
        Input::Text(name, text) => (run.sources.add(name, text), None),
    };
    run.trees(file)
        .into_iter()
        .map(|tree| Written {
            file,
            path: path.clone(),
            tree,
        })
        .collect()
}

/// Returns the interpolated `name:` of the last document that has a non-empty one.
pub(super) fn name(written: &[Written], variables: &Variables) -> Option<String> {
    let lookup = |name: &str| variables.get(name).cloned();
    let names = written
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
pub(super) fn merged(run: &mut Run<'_>, project: &Project, written: Vec<Written>) -> Option<Node> {
    let mut trees = Vec::new();
    for Written { file, path, mut tree } in written {
        let mut inner = project.clone();
        inner.open.extend(path);
        fill(run, project, file, &mut tree);
        include::take_in(run, &inner, &mut tree);
        extends::write_out(run, project, &mut tree);
        trees.push(tree);
    }
    merge::merge(trees, run.findings)
}

/// Interpolates and normalises a tree, and records the project's variables as the scope of its file.
pub(super) fn fill(run: &mut Run<'_>, project: &Project, file: FileId, tree: &mut Node) {
    run.scopes.insert(file, Rc::clone(&project.variables));
    let lookup = |name: &str| project.variables.get(name).cloned();
    interpolate::interpolate(tree, &lookup, run.unset, run.findings);
    normal::normalise(tree, run.findings);
}

/// Reads the environment files and returns their variables combined with `outer`, which takes precedence.
pub(super) fn variables(run: &mut Run<'_>, outer: &Variables, files: &[PathBuf]) -> Variables {
    let mut variables = Variables::new();
    for path in files {
        let file = match run.open_variables(path) {
            Ok(file) => file,
            Err(message) => {
                run.findings.push(Finding::error("", message));
                continue;
            }
        };
        let own = |name: &str| outer.get(name).or_else(|| variables.get(name)).cloned();
        let lines = dotenv::parse(run.sources, file, &own, run.findings);
        let given = lines
            .into_iter()
            .filter_map(|line| Some((line.name, line.value?)));
        variables.extend(given.collect::<Vec<_>>());
    }
    variables.extend(outer.clone());
    variables
}

/// Returns the canonical path of a file, or `path` unchanged if it cannot be resolved.
pub(super) fn same_file(path: &FilePath) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_path_buf())
}
