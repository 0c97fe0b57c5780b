//! The files of one project → one tree. Each is read, its variables are put in, and what it takes from other files is
//! written out; then all are merged. An included file begins a project of its own, with its own folder and variables.

use std::path::{Path as FilePath, PathBuf};
use std::rc::Rc;

use super::finding::Finding;
use super::load::Input;
use super::run::{Run, Variables};
use super::source::FileId;
use super::tree::Node;
use super::{dotenv, extends, include, interpolate, merge, normal};

/// Where a project's files stand and what they know.
#[derive(Debug, Clone)]
pub(super) struct Project {
    /// Relative paths begin here.
    pub(super) folder: PathBuf,
    /// The folder of the outermost project.
    pub(super) root: PathBuf,
    /// What `${…}` may name.
    pub(super) variables: Rc<Variables>,
    /// Files whose `include:` is being read, outermost first.
    pub(super) open: Vec<PathBuf>,
}

/// A file as it was written: no variables are put in yet.
pub(super) struct Written {
    file: FileId,
    /// None for a text that came another way.
    path: Option<PathBuf>,
    tree: Node,
}

/// The merged tree; none when no file gave one.
pub(super) fn tree(run: &mut Run<'_>, project: &Project, files: &[Input]) -> Option<Node> {
    let written = read(run, files);
    merged(run, project, written)
}

/// The files that can be read.
pub(super) fn read(run: &mut Run<'_>, files: &[Input]) -> Vec<Written> {
    files.iter().flat_map(|input| documents(run, input)).collect()
}

/// The documents of one file are merged like files.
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

/// The `name:` of the last file that has one.
pub(super) fn name(written: &[Written], variables: &Variables) -> Option<String> {
    let lookup = |name: &str| variables.get(name).cloned();
    let names = written
        .iter()
        .rev()
        .filter_map(|file| file.tree.as_map()?.get("name")?.as_scalar());
    // What is wrong with it is said when the variables are put into the file.
    names
        .filter_map(|name| interpolate::expand(&name.text, &lookup).ok())
        .map(|expanded| expanded.text)
        .find(|name| !name.is_empty())
}

/// Files with all they take from elsewhere, as one tree.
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

/// Puts variables in and brings keys into their long shapes.
pub(super) fn fill(run: &mut Run<'_>, project: &Project, file: FileId, tree: &mut Node) {
    run.scopes.insert(file, Rc::clone(&project.variables));
    let lookup = |name: &str| project.variables.get(name).cloned();
    interpolate::interpolate(tree, &lookup, run.unset, run.findings);
    normal::normalise(tree, run.findings);
}

/// `outer` over what the environment files say.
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

/// The path by which a file is known however it is named.
pub(super) fn same_file(path: &FilePath) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_path_buf())
}
