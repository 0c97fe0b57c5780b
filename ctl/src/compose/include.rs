//! Expands `include:`. Each item is loaded as a separate project with its own directory and variables, and
//! its services and other objects are copied into the including file.
//!
//! Definitions are not merged. A name that both files define differently is an error.

use std::collections::HashMap;
use std::path::PathBuf;
use std::rc::Rc;

use super::check;
use super::finding::Finding;
use super::load::Input;
use super::path::Path;
use super::project::{self, Project};
use super::relocate::{each, get, relocate};
use super::run::{Outside, Run, Variables};
use super::source::Place;
use super::tree::{Map, Node, Value};

/// Maximum nesting depth of included files.
pub const MAX_DEPTH: usize = 16;

/// One item of the `include:` list.
struct Item {
    paths: Vec<String>,
    folder: Option<String>,
    env_files: Vec<String>,
}

/// Replaces a file's `include:` with the definitions from the included files.
pub(super) fn take_in(run: &mut Run<'_>, project: &Project, tree: &mut Node) {
    let Value::Map(map) = &mut tree.value else { return };
    let Some(include) = map.take("include").filter(|include| !include.value.is_null()) else {
        return;
    };
    let path = Path::Root.key("include");
    let pattern = if include.value.as_list().is_some() {
        "include"
    } else {
        "include[]"
    };
    check::below(&include.value, pattern, path, run.findings);
    let single = std::slice::from_ref(&include.value);
    for (index, node) in include.value.as_list().unwrap_or(single).iter().enumerate() {
        let path = path.item(index);
        match item(node).and_then(|item| read(run, project, &item)) {
            Ok(Some(included)) => import(run, map, included, node),
            // The errors in the included file have already been reported.
            Ok(None) => {}
            Err(message) => run
                .findings
                .push(Finding::error(path.to_string(), message).at(node.place)),
        }
    }
}

fn item(node: &Node) -> Result<Item, String> {
    let expected = || "expected the path of a Compose file, or path: and more".to_owned();
    let texts = |node: &Node| -> Option<Vec<String>> {
        let single = std::slice::from_ref(node);
        let items = node.as_list().unwrap_or(single).iter();
        items
            .map(|item| item.as_scalar().map(|scalar| scalar.text.clone()))
            .collect()
    };
    let Some(map) = node.as_map() else {
        let paths = node
            .as_scalar()
            .map(|scalar| vec![scalar.text.clone()])
            .ok_or_else(expected)?;
        return Ok(Item {
            paths,
            folder: None,
            env_files: Vec::new(),
        });
    };
    let list = |key: &str| match map.get(key).filter(|node| !node.is_null()) {
        Some(node) => texts(node).ok_or_else(|| format!("expected a path, or a list of paths, as {key}:")),
        None => Ok(Vec::new()),
    };
    let paths = list("path")?;
    if paths.is_empty() {
        return Err(expected());
    }
    Ok(Item {
        paths,
        folder: list("project_directory")?.pop(),
        env_files: list("env_file")?,
    })
}

/// Loads an item's files as one tree, and rebases its relative paths onto the including project's directory.
fn read(run: &mut Run<'_>, project: &Project, item: &Item) -> Result<Option<Node>, String> {
    if project.open.len() > MAX_DEPTH {
        return Err(format!("files include files more than {MAX_DEPTH} deep"));
    }
    let mut files = Vec::new();
    for path in &item.paths {
        local(path)?;
        files.push(project.folder.join(path));
    }
    for (path, shown) in files.iter().zip(&item.paths) {
        allowed(run, project, path, shown)?;
    }
    let beside = files[0].parent().map(PathBuf::from).unwrap_or_default();
    let folder = item
        .folder
        .as_ref()
        .map_or(beside, |folder| project.folder.join(folder));
    if !folder.as_os_str().is_empty() && !folder.is_dir() {
        return Err(format!("{} is not a folder of this machine", folder.display()));
    }
    let env_files: Vec<PathBuf> = match item.env_files.as_slice() {
        [] => Some(folder.join(".env"))
            .filter(|usual| usual.is_file())
            .into_iter()
            .collect(),
        named => named.iter().map(|path| project.folder.join(path)).collect(),
    };
    // The including project's variables take precedence over the included project's environment files.
    let variables = project::variables(run, &project.variables, &env_files);
    let inner = Project {
        variables: Rc::new(variables),
        folder,
        ..project.clone()
    };
    let files: Vec<Input> = files.into_iter().map(Input::File).collect();
    let tree = project::tree(run, &inner, &files);
    Ok(tree.map(|mut tree| {
        pass_on(&mut tree, &inner.variables);
        relocate(&mut tree, &inner.folder, &project.folder);
        tree
    }))
}

/// Resolves `environment: [NAME]` entries early, because the included project's variables are not visible
/// outside it.
fn pass_on(tree: &mut Node, variables: &Variables) {
    for service in each(tree, "services") {
        let Some(Value::Map(environment)) = get(service, "environment").map(|node| &mut node.value) else {
            continue;
        };
        for entry in environment
            .entries
            .iter_mut()
            .filter(|entry| entry.value.is_null())
        {
            if let Some(value) = variables.get(&entry.key) {
                entry.value = Node::text_at(entry.value.place, value);
            }
        }
    }
}

/// Checks that a file may be included: it exists, does not form a cycle, and is inside the project directory
/// unless `--include-outside` is set.
fn allowed(run: &mut Run<'_>, project: &Project, path: &std::path::Path, shown: &str) -> Result<(), String> {
    run.one_more_file()?;
    let real = path
        .canonicalize()
        .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    if project.open.contains(&real) {
        return Err(format!("{shown} includes itself, perhaps by way of others"));
    }
    let root = match project.root.as_os_str().is_empty() {
        true => PathBuf::from("."),
        false => project.root.clone(),
    };
    let inside = root.canonicalize().is_ok_and(|root| real.starts_with(root));
    if inside || run.outside == Outside::Allow {
        return Ok(());
    }
    Err(format!(
        "{shown} lies outside the project's folder; allow that with --include-outside"
    ))
}

/// Checks that a path is local.
///
/// # Errors
/// Fails for URLs and for Git and OCI references, which are never fetched.
pub(super) fn local(path: &str) -> Result<(), String> {
    let remote = path.contains("://") || path.starts_with("git@") || path.starts_with("oci:");
    if remote {
        return Err(format!(
            "{path} is not on this machine, and nothing is fetched; download it and name its path"
        ));
    }
    Ok(())
}

/// Copies the included definitions into `map`, and reports conflicts.
fn import(run: &mut Run<'_>, map: &mut Map, included: Node, item: &Node) {
    let Value::Map(included) = included.value else {
        return;
    };
    for section in included.entries {
        if section.key == "x-shoal" && !section.value.is_null() {
            let message =
                "in an included file it counts for nothing: say it in the file that includes this one";
            let finding = Finding::warning(section.key.as_str(), message).at(section.place);
            run.findings.push(finding.and(item.place, "included here"));
        }
        // `name`, `version` and extension keys apply only to the file that contains them.
        if matches!(section.key.as_str(), "name" | "version") || section.key.starts_with("x-") {
            continue;
        }
        let Some(own) = map.get_mut(&section.key) else {
            map.entries.push(section);
            continue;
        };
        if own.is_null() {
            *own = section.value;
            continue;
        }
        // Later validation reports sections that are unknown or are not mappings.
        let (Value::Map(own), Value::Map(theirs)) = (&mut own.value, section.value.value) else {
            continue;
        };
        for (name, place, other) in join(own, theirs) {
            let message = format!(
                "{name} is defined differently in an included file; rename one, or change the included one in a further \
                 file given with -c"
            );
            let finding = Finding::error(format!("{}.{name}", section.key), message).at(place);
            let finding = finding.and(other, "defined here as well");
            run.findings.push(finding.and(item.place, "included here"));
        }
    }
}

/// A name that both files define differently, with the location of each definition.
type Conflict = (String, Place, Place);

fn join(own: &mut Map, theirs: Map) -> Vec<Conflict> {
    let entries = own.entries.iter().enumerate();
    let index: HashMap<String, usize> = entries.map(|(at, entry)| (entry.key.clone(), at)).collect();
    let mut conflicts = Vec::new();
    for entry in theirs.entries {
        match index.get(&entry.key).map(|at| &own.entries[*at]) {
            None => own.entries.push(entry),
            Some(known) if known.value.says_the_same(&entry.value) => {}
            Some(known) => conflicts.push((entry.key, known.place, entry.place)),
        }
    }
    conflicts
}

#[cfg(test)]
#[path = "include_test.rs"]
mod tests;
