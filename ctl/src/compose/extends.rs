//! Expands `extends:`. A service is merged over its base service by the same rules as a later file over an
//! earlier one.
//!
//! The base may be in another file. Its values then keep their source locations in that file, and its
//! relative paths are resolved against that file's directory.

use std::collections::HashMap;
use std::path::PathBuf;

use super::finding::Finding;
use super::path::Path;
use super::project::{self, Project};
use super::relocate::relocate;
use super::run::Run;
use super::source::FileId;
use super::tree::{Entry, Map, Node, Value};
use super::{check, include, merge};

/// Maximum length of an `extends:` chain.
pub const MAX_CHAIN: usize = 32;

/// Identifies a service by file index and name. Index 0 is the file being expanded.
type Id = (usize, String);

/// A file that provides base services.
struct Book {
    /// Service definitions by name.
    services: HashMap<String, Entry>,
    path: PathBuf,
    /// The id and directory of a referenced file. `None` for the file being expanded, which is already
    /// interpolated.
    other: Option<(FileId, PathBuf)>,
}

/// Resolves `extends:` chains, and caches parsed files and expanded services.
struct Books<'r, 'a> {
    run: &'r mut Run<'a>,
    project: &'r Project,
    books: Vec<Book>,
    done: HashMap<Id, Node>,
}

/// Expands every `extends:` in a file's tree.
pub(super) fn write_out(run: &mut Run<'_>, project: &Project, tree: &mut Node) {
    let extending = |entry: &&Entry| {
        entry
            .value
            .as_map()
            .is_some_and(|body| body.get("extends").is_some())
    };
    let Some(services) = services(tree) else { return };
    let names: Vec<String> = services
        .entries
        .iter()
        .filter(extending)
        .map(|entry| entry.key.clone())
        .collect();
    if names.is_empty() {
        return;
    }
    let own = Book {
        services: by_name(tree),
        path: PathBuf::new(),
        other: None,
    };
    let mut books = Books {
        run,
        project,
        books: vec![own],
        done: HashMap::new(),
    };
    let bodies: HashMap<String, Node> = names
        .into_iter()
        .filter_map(|name| Some((name.clone(), books.service((0, name), &mut Vec::new())?)))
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

fn by_name(tree: &Node) -> HashMap<String, Entry> {
    let services = services(tree).into_iter().flat_map(|services| &services.entries);
    services.map(|entry| (entry.key.clone(), entry.clone())).collect()
}

impl Books<'_, '_> {
    /// Returns a service merged with its chain of base services. `chain` holds the services being expanded,
    /// for cycle detection.
    fn service(&mut self, id: Id, chain: &mut Vec<Id>) -> Option<Node> {
        if self.run.is_full() {
            return None;
        }
        if let Some(done) = self.done.get(&id) {
            return Some(done.clone());
        }
        let mut body = self.body(&id)?;
        let extends = match &mut body.value {
            Value::Map(map) => map.take("extends"),
            Value::Scalar(_) | Value::List(_) => None,
        };
        if let Some(extends) = extends.filter(|extends| !extends.value.is_null()) {
            let base = self.base(&id, &extends, chain);
            if let Some(base) = base {
                let path = Path::Root.key("services");
                body = merge::service(base, body, path.key(&id.1), self.run.findings);
            }
            if !self.run.count(&body) {
                return None;
            }
        }
        self.done.insert(id, body.clone());
        Some(body)
    }

    /// Returns a service's own definition, interpolated and normalised.
    fn body(&mut self, (book, name): &Id) -> Option<Node> {
        let book = &self.books[*book];
        let entry = book.services.get(name)?;
        let Some((file, folder)) = &book.other else {
            return Some(entry.value.clone());
        };
        // Interpolate only this service. Other services in its file may require variables that this project
        // does not set.
        let place = entry.place;
        let services = Entry {
            key: "services".to_owned(),
            place,
            value: Node::map_at(place, vec![entry.clone()]),
        };
        let mut alone = Node::map_at(place, vec![services]);
        project::fill(self.run, self.project, *file, &mut alone);
        relocate(&mut alone, folder, &self.project.folder);
        let body = self::services(&alone)?.get(name);
        body.cloned()
    }

    /// Returns the fully expanded base of a service, or reports why it cannot be resolved.
    fn base(&mut self, id: &Id, extends: &Entry, chain: &mut Vec<Id>) -> Option<Node> {
        let path = Path::Root.key("services");
        let path = path.key(&id.1);
        let path = path.key("extends");
        check::below(&extends.value, "services.*.extends", path, self.run.findings);
        let outcome = self.named(id, &extends.value).and_then(|base| {
            if base == *id || chain.contains(&base) {
                return Err(format!("{} extends itself{}", base.1, through(id, &base)));
            }
            if chain.len() >= MAX_CHAIN {
                return Err(format!("more than {MAX_CHAIN} services extend one another"));
            }
            Ok(base)
        });
        match outcome {
            Ok(base) => {
                chain.push(id.clone());
                let body = self.service(base, chain);
                chain.pop();
                body
            }
            Err(message) => {
                let finding = Finding::error(path.to_string(), message);
                self.run.findings.push(finding.at(extends.value.place));
                // Suppress follow-up errors about keys that the services in the chain would have inherited.
                for (book, name) in chain.iter().chain([id]) {
                    if let Some(entry) = self.books[*book].services.get(name) {
                        self.run.findings.pass_over(entry.place);
                    }
                }
                None
            }
        }
    }

    /// Resolves the value of `extends:` to a service, loading its file if necessary.
    fn named(&mut self, id: &Id, extends: &Node) -> Result<Id, String> {
        let expected = "expected the name of a service, or service: and file:";
        let map = extends.as_map().ok_or(expected)?;
        let text = |key: &str| {
            map.get(key)
                .and_then(Node::as_scalar)
                .map(|scalar| scalar.text.as_str())
        };
        let service = text("service").ok_or(expected)?;
        let book = match text("file") {
            Some(file) => self.open(id.0, file)?,
            None => id.0,
        };
        let known = &self.books[book].services;
        if known.contains_key(service) {
            return Ok((book, service.to_owned()));
        }
        // Once the error limit is reached, skip the expensive search for a suggestion.
        let names = known.keys().filter(|_| !self.run.findings.is_full());
        let near = shoal_proto::nearest::nearest(service, names.map(String::as_str));
        let near = near.map_or_else(String::new, |near| format!("; did you mean {near}?"));
        let place = text("file").unwrap_or("this file");
        Err(format!("there is no service {service} in {place}{near}"))
    }

    /// Loads `file`, relative to the file with index `from`, unless it is cached. Returns its index.
    fn open(&mut self, from: usize, file: &str) -> Result<usize, String> {
        include::local(file)?;
        let folder = match &self.books[from].other {
            Some((_, folder)) => folder,
            None => &self.project.folder,
        };
        let shown = folder.join(file);
        let path = project::same_file(&shown);
        if let Some(known) = self.books.iter().position(|book| book.path == path) {
            return Ok(known);
        }
        let id = self.run.open_named(&shown)?;
        let broken = || format!("{file} cannot be read as a Compose file");
        let tree = self.run.tree(id).ok_or_else(broken)?;
        let folder = shown.parent().map(PathBuf::from).unwrap_or_default();
        self.books.push(Book {
            services: by_name(&tree),
            path,
            other: Some((id, folder)),
        });
        Ok(self.books.len() - 1)
    }
}

fn through(id: &Id, base: &Id) -> String {
    if id == base {
        String::new()
    } else {
        format!(", by way of {}", id.1)
    }
}

#[cfg(test)]
#[path = "extends_test.rs"]
mod tests;
