//! Expands `extends:`. A service is merged over its base service by the same rules as a later file over an
//! earlier one.
//!
//! The base may be in another file. Its values then keep their source locations in that file, and its
//! relative paths are resolved against that file's directory.

use std::collections::HashMap;
use std::path::PathBuf;

use shoal_proto::value::InvalidValue;

use super::project::{self, Project};
use super::relocate::relocate;
use super::state::LoadState;
use super::{include, merge};
use crate::check;
use crate::finding::Finding;
use crate::source::FileId;
use crate::yaml::key_path::KeyPath;
use crate::yaml::tree::{Entry, Map, Node, Value};

/// Maximum length of an `extends:` chain.
pub const MAX_CHAIN: usize = 32;

/// Identifies a service in one of the resolver's files.
#[derive(Clone, PartialEq, Eq, Hash)]
struct ServiceRef {
    /// An index into `ExtendsResolver::files`. Index 0 is the file being expanded.
    file_index: usize,
    name: String,
}

/// A file that provides base services.
struct ExtendsFile {
    /// Service definitions by name.
    services: HashMap<String, Entry>,
    path: PathBuf,
    /// The id and directory of a referenced file. `None` for the file being expanded, which is already
    /// interpolated.
    external: Option<(FileId, PathBuf)>,
}

/// Resolves `extends:` chains, and caches parsed files and expanded services.
struct ExtendsResolver<'r, 'a> {
    state: &'r mut LoadState<'a>,
    project: &'r Project,
    files: Vec<ExtendsFile>,
    expanded: HashMap<ServiceRef, Node>,
}

/// Expands every `extends:` in a file's tree.
pub(super) fn expand(state: &mut LoadState<'_>, project: &Project, tree: &mut Node) {
    let has_extends = |entry: &&Entry| {
        entry
            .value
            .as_map()
            .is_some_and(|body| body.get("extends").is_some())
    };
    let Some(services) = services(tree) else { return };
    let names: Vec<String> = services
        .entries
        .iter()
        .filter(has_extends)
        .map(|entry| entry.key.clone())
        .collect();
    if names.is_empty() {
        return;
    }
    let current_file = ExtendsFile {
        services: services_by_name(tree),
        path: PathBuf::new(),
        external: None,
    };
    let mut resolver = ExtendsResolver {
        state,
        project,
        files: vec![current_file],
        expanded: HashMap::new(),
    };
    let bodies: HashMap<String, Node> = names
        .into_iter()
        .filter_map(|name| {
            let id = ServiceRef {
                file_index: 0,
                name: name.clone(),
            };
            Some((name, resolver.service(id, &mut Vec::new())?))
        })
        .collect();
    let Value::Map(map) = &mut tree.value else { return };
    let Some(Value::Map(services)) = map.get_mut("services").map(|node| &mut node.value) else {
        return;
    };
    for entry in &mut services.entries {
        if let Some(body) = bodies.get(&entry.key) {
            entry.value = body.clone();
        }
    }
}

fn services(tree: &Node) -> Option<&Map> {
    tree.as_map()?.get("services")?.as_map()
}

fn services_by_name(tree: &Node) -> HashMap<String, Entry> {
    let services = services(tree).into_iter().flat_map(|services| &services.entries);
    services.map(|entry| (entry.key.clone(), entry.clone())).collect()
}

impl ExtendsResolver<'_, '_> {
    /// Returns a service merged with its chain of base services. `chain` holds the services being expanded,
    /// for cycle detection.
    fn service(&mut self, id: ServiceRef, chain: &mut Vec<ServiceRef>) -> Option<Node> {
        if self.state.is_over_limit() {
            return None;
        }
        if let Some(expanded) = self.expanded.get(&id) {
            return Some(expanded.clone());
        }
        let mut body = self.body(&id)?;
        let extends = match &mut body.value {
            Value::Map(map) => map.take("extends"),
            Value::Scalar(_) | Value::List(_) => None,
        };
        if let Some(extends) = extends.filter(|extends| !extends.value.is_null()) {
            let base = self.base(&id, &extends, chain);
            if let Some(base) = base {
                body = merge::merge_definition(base, body, "services", &id.name, self.state.findings);
            }
            if !self.state.count(&body) {
                return None;
            }
        }
        self.expanded.insert(id, body.clone());
        Some(body)
    }

    /// Returns a service's own definition, interpolated and normalised.
    fn body(&mut self, ServiceRef { file_index, name }: &ServiceRef) -> Option<Node> {
        let extends_file = &self.files[*file_index];
        let entry = extends_file.services.get(name)?;
        let Some((file, folder)) = &extends_file.external else {
            return Some(entry.value.clone());
        };
        // Interpolate only this service. Other services in its file may require variables that this project
        // does not set.
        let span = entry.span;
        let services = Entry {
            key: "services".to_owned(),
            span,
            value: Node::map_at(span, vec![entry.clone()]),
        };
        let mut single_service_tree = Node::map_at(span, vec![services]);
        project::interpolate_and_normalise(self.state, self.project, *file, &mut single_service_tree);
        relocate(&mut single_service_tree, folder, &self.project.dir);
        let body = self::services(&single_service_tree)?.get(name);
        body.cloned()
    }

    /// Returns the fully expanded base of a service, or reports why it cannot be resolved.
    fn base(&mut self, id: &ServiceRef, extends: &Entry, chain: &mut Vec<ServiceRef>) -> Option<Node> {
        let path = KeyPath::Root.key("services");
        let path = path.key(&id.name);
        let path = path.key("extends");
        check::check_subtree_keys(&extends.value, "services.*.extends", path, self.state.findings);
        let result = self.resolve_reference(id, &extends.value).and_then(|base| {
            if base == *id || chain.contains(&base) {
                return Err(InvalidValue(format!(
                    "{} extends itself{}",
                    base.name,
                    via_suffix(id, &base)
                )));
            }
            if chain.len() >= MAX_CHAIN {
                return Err(InvalidValue(format!(
                    "the extends chain exceeds the limit of {MAX_CHAIN} services"
                )));
            }
            Ok(base)
        });
        match result {
            Ok(base) => {
                chain.push(id.clone());
                let body = self.service(base, chain);
                chain.pop();
                body
            }
            Err(message) => {
                let finding = Finding::error(path.to_string(), message);
                self.state.findings.push(finding.at(extends.value.span));
                // Suppress follow-up errors about keys that the services in the chain would have inherited.
                for ServiceRef { file_index, name } in chain.iter().chain([id]) {
                    if let Some(entry) = self.files[*file_index].services.get(name) {
                        self.state.findings.suppress(entry.span);
                    }
                }
                None
            }
        }
    }

    /// Resolves the value of `extends:` to a service, loading its file if necessary.
    fn resolve_reference(&mut self, id: &ServiceRef, extends: &Node) -> Result<ServiceRef, InvalidValue> {
        let expected = || InvalidValue("expected the name of a service, or service: and file:".to_owned());
        let map = extends.as_map().ok_or_else(expected)?;
        let text = |key: &str| {
            map.get(key)
                .and_then(Node::as_scalar)
                .map(|scalar| scalar.text.as_str())
        };
        let service = text("service").ok_or_else(expected)?;
        let file_index = match text("file") {
            Some(file) => self.open(id.file_index, file)?,
            None => id.file_index,
        };
        let services = &self.files[file_index].services;
        if services.contains_key(service) {
            return Ok(ServiceRef {
                file_index,
                name: service.to_owned(),
            });
        }
        // Once the error limit is reached, skip the expensive search for a suggestion.
        let names = services.keys().filter(|_| !self.state.findings.is_full());
        let closest = shoal_proto::suggest::nearest(service, names.map(String::as_str));
        let suggestion = closest.map_or_else(String::new, |name| format!("; did you mean {name}?"));
        let file_name = text("file").unwrap_or("this file");
        Err(InvalidValue(format!(
            "service {service} not found in {file_name}{suggestion}"
        )))
    }

    /// Loads `file`, relative to the file with index `from`, unless it is cached. Returns its index.
    fn open(&mut self, from: usize, file: &str) -> Result<usize, InvalidValue> {
        include::require_local(file)?;
        let folder = match &self.files[from].external {
            Some((_, folder)) => folder,
            None => &self.project.dir,
        };
        let display_path = folder.join(file);
        let path = project::canonical_path(&display_path);
        if let Some(index) = self
            .files
            .iter()
            .position(|extends_file| extends_file.path == path)
        {
            return Ok(index);
        }
        let id = self.state.open_referenced(&display_path)?;
        let parse_error = || InvalidValue(format!("{file} cannot be read as a Compose file"));
        let tree = self.state.tree(id).ok_or_else(parse_error)?;
        let folder = display_path.parent().map(PathBuf::from).unwrap_or_default();
        self.files.push(ExtendsFile {
            services: services_by_name(&tree),
            path,
            external: Some((id, folder)),
        });
        Ok(self.files.len() - 1)
    }
}

/// Returns ` via NAME` for the message about a cycle, or nothing if the service extends itself directly.
fn via_suffix(id: &ServiceRef, base: &ServiceRef) -> String {
    if id == base {
        String::new()
    } else {
        format!(" via {}", id.name)
    }
}

#[cfg(test)]
mod tests;
