//! Expands `include:`. Each item is loaded as a separate project with its own directory and variables, and
//! its services and other objects are copied into the including file.
//!
//! A definition in the including file is merged over the included one of that name, as a later file is over an earlier
//! one. A name that two included projects define differently is an error.

use std::collections::HashMap;
use std::path::PathBuf;
use std::rc::Rc;

use shoal_proto::value::InvalidValue;

use super::project::{self, Project};
use super::relocate::{get, mapping_values, relocate};
use super::state::{ExternalIncludes, LoadState, Variables};
use super::{ComposeInput, merge};
use crate::check;
use crate::finding::{Finding, Findings};
use crate::yaml::key_path::KeyPath;
use crate::yaml::tree::{Entry, Map, Node, Value};

/// Maximum nesting depth of included files.
pub const MAX_DEPTH: usize = 16;

/// One item of the `include:` list.
struct IncludeItem {
    paths: Vec<String>,
    /// The item's `project_directory:`.
    dir: Option<String>,
    env_files: Vec<String>,
}

/// Replaces a file's `include:` with the definitions from the included files.
pub(super) fn expand(state: &mut LoadState<'_>, project: &Project, tree: &mut Node) {
    let Value::Map(map) = &mut tree.value else { return };
    let Some(include) = map.take("include").filter(|include| !include.value.is_null()) else {
        return;
    };
    let path = KeyPath::Root.key("include");
    // A value that is not a list is treated as a single item.
    let pattern = if include.value.as_list().is_some() {
        "include"
    } else {
        "include[]"
    };
    check::check_subtree_keys(&include.value, pattern, path, state.findings);
    let single = std::slice::from_ref(&include.value);
    let mut imported = Map::default();
    for (index, node) in include.value.as_list().unwrap_or(single).iter().enumerate() {
        let path = path.item(index);
        match parse_item(node).and_then(|item| load_item(state, project, &item)) {
            Ok(Some(included)) => import(state.findings, &mut imported, included, node),
            // The errors in the included file have already been reported.
            Ok(None) => {}
            Err(message) => state.findings.error(node.span, path, message),
        }
    }
    add_definitions(map, imported, |section, own, included| {
        let over = std::mem::replace(&mut own.value, Node::null_at(own.span));
        own.value = merge::merge_definition(included.value, over, section, &own.key, state.findings);
    });
}

/// Parses an item of `include:`, which is a path or a mapping with `path:`.
fn parse_item(node: &Node) -> Result<IncludeItem, InvalidValue> {
    let expected = || InvalidValue("expected the path of a Compose file, or a mapping with path:".to_owned());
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
        return Ok(IncludeItem {
            paths,
            dir: None,
            env_files: Vec::new(),
        });
    };
    let list = |key: &str| match map.get(key).filter(|node| !node.is_null()) {
        Some(node) => {
            texts(node).ok_or_else(|| InvalidValue(format!("expected a path, or a list of paths, as {key}:")))
        }
        None => Ok(Vec::new()),
    };
    let paths = list("path")?;
    if paths.is_empty() {
        return Err(expected());
    }
    Ok(IncludeItem {
        paths,
        dir: list("project_directory")?.pop(),
        env_files: list("env_file")?,
    })
}

/// Loads an item's files as one tree, and rebases its relative paths onto the including project's directory.
/// Returns `None` if none of the files could be parsed.
fn load_item(
    state: &mut LoadState<'_>,
    project: &Project,
    item: &IncludeItem,
) -> Result<Option<Node>, InvalidValue> {
    if project.include_stack.len() > MAX_DEPTH {
        return Err(InvalidValue(format!(
            "includes are nested more than {MAX_DEPTH} levels deep"
        )));
    }
    // Resolve the paths, and check that each file may be included.
    let mut files = Vec::new();
    for path in &item.paths {
        require_local(path)?;
        files.push(project.dir.join(path));
    }
    for (path, display_path) in files.iter().zip(&item.paths) {
        check_includable(state, project, path, display_path)?;
    }
    // Determine the included project's directory and environment files.
    let first_file_dir = files[0].parent().map(PathBuf::from).unwrap_or_default();
    let dir = item
        .dir
        .as_ref()
        .map_or(first_file_dir, |dir| project.dir.join(dir));
    if !dir.as_os_str().is_empty() && !dir.is_dir() {
        return Err(InvalidValue(format!(
            "{} is not a local directory",
            dir.display()
        )));
    }
    let env_files: Vec<PathBuf> = match item.env_files.as_slice() {
        [] => Some(dir.join(".env"))
            .filter(|default_file| default_file.is_file())
            .into_iter()
            .collect(),
        paths => paths.iter().map(|path| project.dir.join(path)).collect(),
    };
    // The including project's variables take precedence over the included project's environment files.
    let variables = project::variables(state, &project.variables, &env_files);
    let included_project = Project {
        variables: Rc::new(variables),
        dir,
        ..project.clone()
    };
    let files: Vec<ComposeInput> = files.into_iter().map(ComposeInput::File).collect();
    let tree = project::tree(state, &included_project, &files);
    Ok(tree.map(|mut tree| {
        resolve_inherited_variables(&mut tree, &included_project.variables);
        relocate(&mut tree, &included_project.dir, &project.dir);
        tree
    }))
}

/// Resolves `environment: [NAME]` entries early, because the included project's variables are not visible
/// outside it.
fn resolve_inherited_variables(tree: &mut Node, variables: &Variables) {
    for service in mapping_values(tree, "services") {
        let Some(Value::Map(environment)) = get(service, "environment").map(|node| &mut node.value) else {
            continue;
        };
        for entry in environment
            .entries
            .iter_mut()
            .filter(|entry| entry.value.is_null())
        {
            if let Some(value) = variables.get(&entry.key) {
                entry.value = Node::text_at(entry.value.span, value);
            }
        }
    }
}

/// Checks that a file may be included: it exists, does not form a cycle, and is inside the project directory
/// unless `--include-outside` is set.
fn check_includable(
    state: &mut LoadState<'_>,
    project: &Project,
    path: &std::path::Path,
    display_path: &str,
) -> Result<(), InvalidValue> {
    state.count_file()?;
    let canonical = path
        .canonicalize()
        .map_err(|error| InvalidValue(format!("cannot read {}: {error}", path.display())))?;
    if project.include_stack.contains(&canonical) {
        return Err(InvalidValue(format!(
            "{display_path} includes itself, directly or indirectly"
        )));
    }
    let root = match project.root_dir.as_os_str().is_empty() {
        true => PathBuf::from("."),
        false => project.root_dir.clone(),
    };
    let is_inside = root.canonicalize().is_ok_and(|root| canonical.starts_with(root));
    if is_inside || state.external_includes == ExternalIncludes::Allow {
        return Ok(());
    }
    Err(InvalidValue(format!(
        "{display_path} is outside the project directory; pass --include-outside to allow it"
    )))
}

/// Checks that a path is local.
///
/// Fails for URLs and for Git and OCI references, which are never fetched.
pub(super) fn require_local(path: &str) -> Result<(), InvalidValue> {
    let is_remote = path.contains("://") || path.starts_with("git@") || path.starts_with("oci:");
    if is_remote {
        return Err(InvalidValue(format!(
            "cannot load {path}: remote files are not supported; download it and use its local path"
        )));
    }
    Ok(())
}

/// Adds the definitions of one `item` of `include:` to those of the earlier items, and reports conflicts.
fn import(findings: &mut Findings, imported: &mut Map, included: Node, item: &Node) {
    let Value::Map(mut included) = included.value else {
        return;
    };
    if let Some(section) = included
        .entry("x-shoal")
        .filter(|section| !section.value.is_null())
    {
        let message = "is ignored in an included file; set it in the including file";
        let finding = Finding::warning(section.key.as_str(), message).at(section.span);
        findings.push(finding.with_related(item.span, "included here"));
    }
    // `name`, `version` and extension keys apply only to the file that contains them.
    let is_local = |key: &str| matches!(key, "name" | "version") || key.starts_with("x-");
    included.entries.retain(|section| !is_local(&section.key));
    add_definitions(imported, included, |section, earlier, later| {
        let name = &later.key;
        let message = format!(
            "two included files define {name} differently; rename one, or merge the files with \
             `path: [FIRST, SECOND]`"
        );
        let finding = Finding::error(format!("{section}.{name}"), message).at(later.span);
        let finding = finding.with_related(earlier.span, "defined here as well");
        findings.push(finding.with_related(item.span, "included here"));
    });
}

/// Adds the services and other objects of `added` that `map` lacks. For each that the two define differently, calls
/// `on_conflict` with the section's name, the definition in `map` and the one in `added`.
fn add_definitions(map: &mut Map, added: Map, mut on_conflict: impl FnMut(&str, &mut Entry, Entry)) {
    for section in added.entries {
        let Some(existing_section) = map.get_mut(&section.key) else {
            map.entries.push(section);
            continue;
        };
        if existing_section.is_null() {
            *existing_section = section.value;
            continue;
        }
        // Later validation reports sections that are unknown or are not mappings.
        let (Value::Map(existing), Value::Map(definitions)) =
            (&mut existing_section.value, section.value.value)
        else {
            continue;
        };
        let entries = existing.entries.iter().enumerate();
        let index: HashMap<String, usize> = entries
            .map(|(position, entry)| (entry.key.clone(), position))
            .collect();
        for entry in definitions.entries {
            match index.get(&entry.key).copied() {
                None => existing.entries.push(entry),
                // Merging a definition with itself would repeat the items of its lists.
                Some(position) if existing.entries[position].value.is_equivalent(&entry.value) => {}
                Some(position) => on_conflict(&section.key, &mut existing.entries[position], entry),
            }
        }
    }
}

#[cfg(test)]
mod tests;
