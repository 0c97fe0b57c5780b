//! Reads the merged YAML tree into the typed model.
//!
//! `ModelReader` provides typed accessors for strings, numbers, durations, lists and mappings, and the
//! submodules use them to read one group of keys each. An accessor reports an invalid value as an error and
//! then treats it as absent, so reading never stops early and one run reports every error.
//!
//! Unknown keys are ignored here, because `check` reports them.

mod build;
mod content;
mod deploy;
mod engine;
mod environment;
mod extension;
mod generic_resources;
mod hook;
mod links;
mod local;
mod mount;
mod network;
mod port;
mod pull;
mod reference;
mod release;
mod route;
mod schedule;
mod security;
mod separation;
mod service;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path as FilePath, PathBuf};
use std::str::FromStr;

use shoal_proto::object::stack::StackFailureAction;

use self::content::SecretOrConfig::{Config, Secret};
use super::build::{ImageBuild, ImageSource};
use super::finding::Findings;
use super::load::interpolate::Lookup;
use super::load::state::Scopes;
use super::model::{ComposeModel, Spanned};
use super::source::{SourceSpan, Sources};
use super::yaml::key_path::KeyPath;
use super::yaml::tree::{Entry, Map, Node, QuoteStyle, Scalar};

pub use super::load::file::FileCache;
pub use environment::EnvFileCache;

/// The shared state for reading a tree, with typed accessors that report invalid values.
pub struct ModelReader<'a> {
    /// Collects errors and warnings.
    pub findings: &'a mut Findings,
    /// The loaded source files. Environment files are added as they are read.
    pub sources: &'a mut Sources,
    /// The top-level project's variables.
    pub lookup: Lookup<'a>,
    /// The variables in scope for each Compose file. Files without an entry use `lookup`.
    pub scopes: &'a Scopes,
    /// Cache of the files read for secrets and configs.
    pub(crate) files: FileCache,
    /// Cache of environment files.
    pub env_files: EnvFileCache,
    /// The base directory for relative paths.
    pub base: &'a FilePath,
    /// Whether images will be built.
    pub images: ImageSource,
    /// The active profiles; `*` activates all.
    pub profiles: &'a [String],
}

/// Reads the model from a merged tree.
pub fn model(tree: &Node, reader: &mut ModelReader<'_>) -> ComposeModel {
    let Some(map) = tree.as_map() else {
        let message = format!("expected a mapping with services:, found {}", tree.type_name());
        reader.findings.error(tree.span, "", message);
        return ComposeModel::default();
    };
    let root = Section {
        map,
        path: KeyPath::Root,
    };
    let mut model = ComposeModel {
        name: reader.spanned_text(&root, "name"),
        on_failure: on_failure(reader, &root),
        services: objects(reader, &root, "services", service::read),
        networks: objects(reader, &root, "networks", |reader, entry, path| {
            Some(network::read(reader, entry, path))
        }),
        volumes: objects(reader, &root, "volumes", |reader, entry, path| {
            let volume = network::read_volume(reader, entry, path);
            local::check_device(reader, &volume, path);
            Some(volume)
        }),
        secrets: objects(reader, &root, "secrets", |reader, entry, path| {
            Some(content::read(reader, Secret, entry, path))
        }),
        configs: objects(reader, &root, "configs", |reader, entry, path| {
            Some(content::read(reader, Config, entry, path))
        }),
        inactive: BTreeMap::new(),
        paths: local::project_paths(reader, &root),
        data_volumes: Vec::new(),
    };
    remove_inactive(&mut model, reader.profiles);
    links::apply(reader, &root, &mut model);
    model
}

/// Reads the `build:` sections, by service key. Returns an empty map with [`ImageSource::Registry`].
pub fn builds(tree: &Node, reader: &mut ModelReader<'_>) -> BTreeMap<String, ImageBuild> {
    if reader.images == ImageSource::Registry {
        return BTreeMap::new();
    }
    let Some(map) = tree.as_map() else {
        return BTreeMap::new();
    };
    let path = KeyPath::Root;
    objects(
        reader,
        &Section { map, path },
        "services",
        |reader, entry, path| build::read(reader, map, &entry.value, path),
    )
}

/// Reads the top-level `x-shoal.on_failure`.
fn on_failure(reader: &mut ModelReader<'_>, root: &Section<'_, '_>) -> Option<StackFailureAction> {
    let extension = reader.section(root, "x-shoal")?;
    reader.parse(&extension, "on_failure", |text| match text {
        "pause" => Ok(StackFailureAction::Pause),
        "rollback" => Ok(StackFailureAction::Rollback),
        _ => Err(format!("invalid value {text:?}; expected pause or rollback")),
    })
}

/// Returns whether the `active` profiles enable a service that has `profiles`.
pub(super) fn is_active(profiles: &[String], active: &[String]) -> bool {
    profiles.is_empty()
        || active
            .iter()
            .any(|profile| profile == "*" || profiles.contains(profile))
}

fn remove_inactive(model: &mut ComposeModel, active: &[String]) {
    let services = std::mem::take(&mut model.services);
    for (name, service) in services {
        if is_active(&service.profiles, active) {
            model.services.insert(name, service);
        } else {
            model.inactive.insert(name, service.profiles);
        }
    }
}

/// Reads each entry of the top-level mapping `key`.
fn objects<T>(
    reader: &mut ModelReader<'_>,
    root: &Section<'_, '_>,
    key: &str,
    read: impl Fn(&mut ModelReader<'_>, &Entry, KeyPath<'_>) -> Option<T>,
) -> BTreeMap<String, T> {
    let Some((node, path)) = root.get(key) else {
        return BTreeMap::new();
    };
    let Some(map) = node.as_map() else {
        reader.type_error(node, path, "a mapping of names");
        return BTreeMap::new();
    };
    let object = |entry: &Entry| Some((entry.key.clone(), read(reader, entry, path.key(&entry.key))?));
    map.entries.iter().filter_map(object).collect()
}

/// A YAML mapping with its key path.
struct Section<'t, 'p> {
    /// The mapping's entries.
    map: &'t Map,
    /// The key path, for diagnostics.
    path: KeyPath<'p>,
}

impl<'t> Section<'t, '_> {
    /// Returns the value and path of `key`. Null is treated as absent.
    fn get<'s>(&'s self, key: &'s str) -> Option<(&'t Node, KeyPath<'s>)> {
        let node = self.map.get(key).filter(|node| !node.is_null())?;
        Some((node, self.path.key(key)))
    }

    /// Returns the location of `key` itself. Null is treated as absent.
    fn key_span(&self, key: &str) -> Option<SourceSpan> {
        let entry = self.map.entry(key).filter(|entry| !entry.value.is_null())?;
        Some(entry.span)
    }
}

impl ModelReader<'_> {
    /// Looks up a variable in the scope of the file that contains `span`. An included file may have
    /// additional variables.
    pub fn variable(&self, span: SourceSpan, name: &str) -> Option<String> {
        match self.scopes.get(&span.file) {
            Some(scope) => scope.get(name).cloned(),
            None => (self.lookup)(name),
        }
    }

    /// Resolves a path from a Compose file: expands `~` to the caller's home directory, and joins relative
    /// paths to the project directory.
    fn resolve_path(&self, path: &str) -> PathBuf {
        if let Some(rest) = path.strip_prefix('~')
            && let Some(home) = (self.lookup)("HOME")
        {
            return PathBuf::from(home).join(rest.trim_start_matches('/'));
        }
        self.base.join(path)
    }

    /// Reports a value of the wrong type.
    fn type_error(&mut self, node: &Node, path: KeyPath<'_>, expected: &str) {
        let message = match node.as_scalar() {
            Some(scalar) => format!("{} is not {expected}", describe_scalar(scalar)),
            None => format!("expected {expected}, found {}", node.type_name()),
        };
        self.error(node.span, path, message);
    }

    fn error(&mut self, span: SourceSpan, path: KeyPath<'_>, message: impl Display) {
        self.findings.error(span, path, message);
    }

    /// Reports an error and returns `None`.
    fn reject<T>(&mut self, span: SourceSpan, path: KeyPath<'_>, message: impl Display) -> Option<T> {
        self.error(span, path, message);
        None
    }

    fn warning(&mut self, span: SourceSpan, path: KeyPath<'_>, message: impl Display) {
        self.findings.warning(span, path, message);
    }

    /// Reads the mapping at `key`. Null is treated as absent.
    fn section<'t, 's>(&mut self, parent: &'s Section<'t, '_>, key: &'s str) -> Option<Section<'t, 's>> {
        let (node, path) = parent.get(key)?;
        self.as_section(node, path)
    }

    /// Like [`ModelReader::section`], but returns an empty section in place of a missing or invalid one.
    fn section_or_empty<'t, 's>(&mut self, parent: &'s Section<'t, '_>, key: &'s str) -> Section<'t, 's> {
        self.as_section_or_empty(parent.map.get(key), parent.path.key(key))
    }

    /// Like [`ModelReader::section_or_empty`], but takes the node instead of looking it up.
    fn as_section_or_empty<'t, 's>(&mut self, node: Option<&'t Node>, path: KeyPath<'s>) -> Section<'t, 's> {
        static EMPTY: Map = Map { entries: Vec::new() };
        let node = node.filter(|node| !node.is_null());
        let section = node.and_then(|node| self.as_section(node, path));
        section.unwrap_or(Section { map: &EMPTY, path })
    }

    /// Returns `node` as a section, or reports that it is not a mapping.
    fn as_section<'t, 's>(&mut self, node: &'t Node, path: KeyPath<'s>) -> Option<Section<'t, 's>> {
        if node.as_map().is_none() {
            self.type_error(node, path, "a mapping");
        }
        node.as_map().map(|map| Section { map, path })
    }

    /// Like [`ModelReader::parse_spanned`], but without the location.
    fn parse<T, E: Display>(
        &mut self,
        parent: &Section<'_, '_>,
        key: &str,
        read: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        self.parse_spanned(parent, key, read).map(|spanned| spanned.value)
    }

    /// Parses the scalar at `key` with `read`. A parse error is reported as the finding's message, so it
    /// should state the expected format.
    fn parse_spanned<T, E: Display>(
        &mut self,
        parent: &Section<'_, '_>,
        key: &str,
        read: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<Spanned<T>> {
        let (node, path) = parent.get(key)?;
        self.value(node, path, read)
    }

    /// Like [`ModelReader::parse_spanned`], but takes the node instead of looking it up. An empty string that `read`
    /// rejects is treated as absent.
    fn value<T, E: Display>(
        &mut self,
        node: &Node,
        path: KeyPath<'_>,
        read: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<Spanned<T>> {
        if node.is_null() {
            return None;
        }
        let Some(scalar) = node.as_scalar() else {
            self.type_error(node, path, "a single value");
            return None;
        };
        match read(&scalar.text) {
            Ok(value) => Some(node.span.wrap(value)),
            // Empty strings typically come from `${NAME:-}`.
            Err(_) if scalar.text.is_empty() => None,
            Err(error) => {
                let message = match &scalar.template {
                    Some(template) => format!("{error} (from {template})"),
                    None => error.to_string(),
                };
                self.reject(node.span, path, message)
            }
        }
    }

    /// Reads a string with its location.
    fn spanned_text(&mut self, parent: &Section<'_, '_>, key: &str) -> Option<Spanned<String>> {
        self.parse_spanned(parent, key, |text| Ok::<_, !>(text.to_owned()))
    }

    /// Reads a string.
    fn text(&mut self, parent: &Section<'_, '_>, key: &str) -> Option<String> {
        self.spanned_text(parent, key).map(|spanned| spanned.value)
    }

    /// Reads a boolean.
    fn flag(&mut self, parent: &Section<'_, '_>, key: &str) -> Option<bool> {
        self.parse(parent, key, shoal_text::values::parse_boolean)
    }

    /// Reads a boolean that defaults to false.
    fn is_true(&mut self, parent: &Section<'_, '_>, key: &str) -> bool {
        self.flag(parent, key) == Some(true)
    }

    /// Reads an integer with its location.
    fn spanned_number<T: FromStr>(&mut self, parent: &Section<'_, '_>, key: &str) -> Option<Spanned<T>> {
        self.parse_spanned(parent, key, |text| {
            text.parse()
                .map_err(|_| format!("{text:?} is not a non-negative integer"))
        })
    }

    /// Reads an integer.
    fn number<T: FromStr>(&mut self, parent: &Section<'_, '_>, key: &str) -> Option<T> {
        self.spanned_number(parent, key).map(|spanned| spanned.value)
    }

    /// Reads a duration, in milliseconds.
    fn duration_ms(&mut self, parent: &Section<'_, '_>, key: &str) -> Option<u64> {
        self.parse(parent, key, shoal_text::values::parse_duration_ms)
    }

    /// Reads a size, in bytes.
    fn bytes(&mut self, parent: &Section<'_, '_>, key: &str) -> Option<u64> {
        self.parse(parent, key, shoal_text::values::parse_bytes)
    }

    /// Reads each item of the list at `key`, and keeps those that `read` accepts. A null or absent value is an
    /// empty list.
    fn list<T>(
        &mut self,
        parent: &Section<'_, '_>,
        key: &str,
        read: impl FnMut(&mut Self, &Node, KeyPath<'_>) -> Option<T>,
    ) -> Vec<T> {
        let list = parent.get(key).map(|(node, path)| self.list_of(node, path, read));
        list.unwrap_or_default()
    }

    /// Like [`ModelReader::list`], but takes the node instead of looking it up.
    fn list_of<T>(
        &mut self,
        node: &Node,
        path: KeyPath<'_>,
        mut read: impl FnMut(&mut Self, &Node, KeyPath<'_>) -> Option<T>,
    ) -> Vec<T> {
        let items = self.items(node, path).iter().enumerate();
        items
            .filter_map(|(index, item)| read(self, item, path.item(index)))
            .collect()
    }

    /// Returns the items of a list, or reports that `node` is neither a list nor null.
    fn items<'t>(&mut self, node: &'t Node, path: KeyPath<'_>) -> &'t [Node] {
        if node.as_list().is_none() && !node.is_null() {
            self.type_error(node, path, "a list");
        }
        node.as_list().unwrap_or_default()
    }

    /// Returns the text of a scalar with its location, or reports that `node` is not a scalar.
    fn as_text(&mut self, node: &Node, path: KeyPath<'_>) -> Option<Spanned<String>> {
        if node.as_scalar().is_none() {
            self.type_error(node, path, "a single value");
        }
        node.as_scalar().map(|scalar| node.span.wrap(scalar.text.clone()))
    }

    /// Reads a list of strings with their locations.
    fn spanned_texts(&mut self, parent: &Section<'_, '_>, key: &str) -> Vec<Spanned<String>> {
        self.list(parent, key, Self::as_text)
    }

    /// Reads a list of strings.
    fn texts(&mut self, parent: &Section<'_, '_>, key: &str) -> Vec<String> {
        self.list(parent, key, |reader, item, path| {
            Some(reader.as_text(item, path)?.value)
        })
    }

    /// Reads a list of strings and parses each with `read`. A parse error is reported as the finding's
    /// message, under the key path of the list.
    fn parse_texts<T, E: Display>(
        &mut self,
        parent: &Section<'_, '_>,
        key: &str,
        read: impl Fn(&Self, &str) -> Result<T, E>,
    ) -> Vec<T> {
        self.list(parent, key, |reader, item, path| {
            match reader.as_text(item, path).map(|text| read(reader, &text.value))? {
                Ok(value) => Some(value),
                Err(message) => reader.reject(item.span, parent.path.key(key), message),
            }
        })
    }

    /// Reads a mapping of strings. Null values become empty strings.
    fn text_map(&mut self, parent: &Section<'_, '_>, key: &str) -> BTreeMap<String, String> {
        let section = self.section_or_empty(parent, key);
        let mut out = BTreeMap::new();
        for Entry { key, value, .. } in &section.map.entries {
            if value.is_null() {
                out.insert(key.clone(), String::new());
            } else if let Some(text) = self.as_text(value, section.path.key(key)) {
                out.insert(key.clone(), text.value);
            }
        }
        out
    }

    /// Reads permission bits. As in Docker, an unquoted number without a leading zero is decimal, and any
    /// other value is octal.
    fn file_mode(&mut self, parent: &Section<'_, '_>, key: &str) -> Option<u32> {
        /// Common modes. Written in decimal, they are almost certainly missing the leading zero.
        const COMMON_OCTAL_MODES: [u32; 14] = [
            400, 440, 444, 500, 550, 555, 600, 640, 644, 660, 700, 755, 777, 1777,
        ];
        let (node, path) = parent.get(key)?;
        let is_decimal = node
            .as_scalar()
            .is_some_and(|scalar| scalar.style == QuoteStyle::Plain && !scalar.text.starts_with('0'));
        let radix = if is_decimal { 10 } else { 8 };
        let mode = self.parse(parent, key, |text| {
            shoal_text::values::parse_file_mode(text, radix)
        })?;
        if is_decimal && COMMON_OCTAL_MODES.contains(&mode) {
            let message = format!("{mode} is decimal and means 0{mode:o}; write 0{mode} for octal mode bits");
            self.warning(node.span, path, message);
        }
        Some(mode)
    }
}

/// Formats a scalar for an error message, with its original template if it was interpolated.
fn describe_scalar(scalar: &Scalar) -> String {
    match &scalar.template {
        Some(template) => format!("{:?} (from {template})", scalar.text),
        None => format!("{:?}", scalar.text),
    }
}
