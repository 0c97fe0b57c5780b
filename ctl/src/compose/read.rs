//! Reads the merged YAML tree into the typed model.
//!
//! `ModelReader` provides typed accessors for strings, numbers, durations, lists and mappings, and the submodules
//! use them to read one group of keys each. An accessor reports an invalid value as a finding and then treats
//! it as absent, so reading never stops early and one run reports every error.
//!
//! Unknown keys are ignored here, because `check` reports them.

mod build;
mod content;
mod deploy;
mod engine;
mod environment;
mod generic_resources;
mod hook;
mod links;
mod local;
mod mount;
mod network;
mod port;
mod pull;
mod reference;
mod security;
mod service;
mod shell_words;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path as FilePath, PathBuf};
use std::str::FromStr;

use shoal_proto::object::stack::StackFailureAction;

use super::build::{ImageBuild, ImageSource};
use super::finding::{Finding, Findings};
use super::load::interpolate::Lookup;
use super::load::state::Scopes;
use super::model::{ComposeModel, Spanned};
use super::source::{SourceSpan, Sources};
use super::yaml::key_path::KeyPath;
use super::yaml::tree::{Entry, Map, Node, QuoteStyle, Scalar};

pub use super::load::file::FileCache;
pub use environment::EnvFileCache;
pub(super) use local::volume_advice;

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
    /// Cache of the files read for secrets, configs and mounts.
    pub files: FileCache,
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
        reader.findings.push(Finding::error("", message).at(tree.span));
        return ComposeModel::default();
    };
    let root = Section {
        map,
        path: KeyPath::Root,
    };
    let mut model = ComposeModel {
        name: reader.spanned_text(&root, "name"),
        on_failure: on_failure(reader, &root),
        ..ComposeModel::default()
    };
    for_each(reader, &root, "services", |reader, name, span, node, path| {
        if let Some(service) = service::read(reader, span, node, path) {
            model.services.insert(name.to_owned(), service);
        }
    });
    for_each(reader, &root, "networks", |reader, name, span, node, path| {
        model
            .networks
            .insert(name.to_owned(), network::read(reader, span, node, path));
    });
    for_each(reader, &root, "volumes", |reader, name, span, node, path| {
        model
            .volumes
            .insert(name.to_owned(), network::read_volume(reader, span, node, path));
    });
    for_each(reader, &root, "secrets", |reader, name, span, node, path| {
        model.secrets.insert(
            name.to_owned(),
            content::read(reader, content::SecretOrConfig::Secret, span, node, path),
        );
    });
    for_each(reader, &root, "configs", |reader, name, span, node, path| {
        model.configs.insert(
            name.to_owned(),
            content::read(reader, content::SecretOrConfig::Config, span, node, path),
        );
    });
    remove_inactive(&mut model, reader.profiles);
    links::apply(reader, &root, &mut model);
    model
}

/// Reads the `build:` sections, by service key. Returns an empty map if building is disabled.
pub fn builds(tree: &Node, reader: &mut ModelReader<'_>) -> BTreeMap<String, ImageBuild> {
    let mut out = BTreeMap::new();
    let Some(map) = tree.as_map().filter(|_| reader.images == ImageSource::Built) else {
        return out;
    };
    let root = Section {
        map,
        path: KeyPath::Root,
    };
    for_each(reader, &root, "services", |reader, name, _, node, path| {
        if let Some(build) = build::read(reader, map, node, path) {
            out.insert(name.to_owned(), build);
        }
    });
    out
}

/// Reads the top-level `x-shoal.on_failure`.
fn on_failure(reader: &mut ModelReader<'_>, root: &Section<'_, '_>) -> Option<StackFailureAction> {
    let extension = reader.section(root, "x-shoal")?;
    let action = reader.parse_key(&extension, "on_failure", |text| match text {
        "pause" => Ok(StackFailureAction::Pause),
        "rollback" => Ok(StackFailureAction::Rollback),
        _ => Err(format!("invalid value {text:?}; expected pause or rollback")),
    });
    action.map(|at| at.value)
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

/// Calls `each` for every entry of the top-level mapping `key`.
fn for_each(
    reader: &mut ModelReader<'_>,
    root: &Section<'_, '_>,
    key: &str,
    mut each: impl FnMut(&mut ModelReader<'_>, &str, SourceSpan, &Node, KeyPath<'_>),
) {
    let Some((node, path)) = root.get(key) else { return };
    if node.is_null() {
        return;
    }
    let Some(map) = node.as_map() else {
        reader.type_error(node, path, "a mapping of names");
        return;
    };
    for entry in &map.entries {
        each(reader, &entry.key, entry.span, &entry.value, path.key(&entry.key));
    }
}

/// A YAML mapping with its key path.
pub struct Section<'t, 'p> {
    /// The mapping's entries.
    pub map: &'t Map,
    /// The key path, for diagnostics.
    pub path: KeyPath<'p>,
}

impl<'t> Section<'t, '_> {
    /// Returns the value and path of `key`, even if the value is null.
    pub fn get<'s>(&'s self, key: &'s str) -> Option<(&'t Node, KeyPath<'s>)> {
        self.map.get(key).map(|node| (node, self.path.key(key)))
    }
}

impl ModelReader<'_> {
    /// Looks up a variable in the scope of the file that contains `span`. An included file may have
    /// additional variables.
    #[must_use]
    pub fn variable(&self, span: SourceSpan, name: &str) -> Option<String> {
        match self.scopes.get(&span.file) {
            Some(scope) => scope.get(name).cloned(),
            None => (self.lookup)(name),
        }
    }

    /// Resolves a path from a Compose file: expands a leading `~` component to the caller's home directory,
    /// and joins relative paths to the project directory. `~user` is an ordinary file name.
    #[must_use]
    pub fn resolve_path(&self, path: &str) -> PathBuf {
        match (FilePath::new(path).strip_prefix("~"), (self.lookup)("HOME")) {
            (Ok(rest), Some(home)) => FilePath::new(&home).join(rest),
            _ => self.base.join(path),
        }
    }

    /// Reports a value of the wrong type.
    pub fn type_error(&mut self, node: &Node, path: KeyPath<'_>, expected: &str) {
        let message = match node.as_scalar() {
            Some(scalar) => format!("{} is not {expected}", describe_scalar(scalar)),
            None => format!("expected {expected}, found {}", node.type_name()),
        };
        self.error(node.span, path, message);
    }

    /// Reports an error.
    pub fn error(&mut self, span: SourceSpan, path: KeyPath<'_>, message: impl Into<String>) {
        self.findings
            .push(Finding::error(path.to_string(), message).at(span));
    }

    /// Reports a warning.
    pub fn warning(&mut self, span: SourceSpan, path: KeyPath<'_>, message: impl Into<String>) {
        self.findings
            .push(Finding::warning(path.to_string(), message).at(span));
    }

    /// Reads the mapping at `key`. Null is treated as absent.
    pub fn section<'t, 's>(&mut self, parent: &'s Section<'t, '_>, key: &'s str) -> Option<Section<'t, 's>> {
        let (node, path) = parent.get(key).filter(|(node, _)| !node.is_null())?;
        self.as_section(node, path)
    }

    /// Like [`ModelReader::section`], but takes the entry instead of looking it up.
    pub fn entry_section<'t, 's>(
        &mut self,
        parent: &'s Section<'t, '_>,
        entry: &'t Entry,
    ) -> Option<Section<'t, 's>> {
        let node = Some(&entry.value).filter(|node| !node.is_null())?;
        self.as_section(node, parent.path.key(&entry.key))
    }

    /// Returns `node` as a section, or reports that it is not a mapping.
    pub fn as_section<'t, 's>(&mut self, node: &'t Node, path: KeyPath<'s>) -> Option<Section<'t, 's>> {
        match node.as_map() {
            Some(map) => Some(Section { map, path }),
            None => {
                self.type_error(node, path, "a mapping");
                None
            }
        }
    }

    /// Parses the scalar at `key` with `read`. A parse error is reported as the finding's message, so it
    /// should state the expected format.
    pub fn parse_key<T, E: Display>(
        &mut self,
        parent: &Section<'_, '_>,
        key: &str,
        read: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<Spanned<T>> {
        let (node, path) = parent.get(key)?;
        self.value(node, path, read)
    }

    /// Like [`ModelReader::parse_key`], but takes the node instead of looking it up. An empty string that `read`
    /// rejects is treated as absent.
    pub fn value<T, E: Display>(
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
            Ok(value) => Some(Spanned {
                value,
                span: node.span,
            }),
            // Empty strings typically come from `${NAME:-}`.
            Err(_) if scalar.text.is_empty() => None,
            Err(error) => {
                let message = match &scalar.template {
                    Some(template) => format!("{error} (from {template})"),
                    None => error.to_string(),
                };
                self.error(node.span, path, message);
                None
            }
        }
    }

    /// Reads a string with its location.
    pub fn spanned_text(&mut self, parent: &Section<'_, '_>, key: &str) -> Option<Spanned<String>> {
        self.parse_key(parent, key, |text| Ok::<_, String>(text.to_owned()))
    }

    /// Reads a string.
    pub fn text(&mut self, parent: &Section<'_, '_>, key: &str) -> Option<String> {
        self.spanned_text(parent, key).map(|at| at.value)
    }

    /// Reads a boolean. Also accepts the YAML 1.1 forms, such as `yes` and `off`.
    pub fn flag(&mut self, parent: &Section<'_, '_>, key: &str) -> Option<bool> {
        self.parse_key(parent, key, |text| match text.to_ascii_lowercase().as_str() {
            "true" | "yes" | "y" | "on" => Ok(true),
            "false" | "no" | "n" | "off" => Ok(false),
            _ => Err(format!("{text:?} is not true or false")),
        })
        .map(|at| at.value)
    }

    /// Reads an integer with its location.
    pub fn spanned_number<T: FromStr>(&mut self, parent: &Section<'_, '_>, key: &str) -> Option<Spanned<T>> {
        self.parse_key(parent, key, |text| {
            text.parse()
                .map_err(|_| format!("{text:?} is not a non-negative integer"))
        })
    }

    /// Reads an integer.
    pub fn number<T: FromStr>(&mut self, parent: &Section<'_, '_>, key: &str) -> Option<T> {
        self.spanned_number(parent, key).map(|at| at.value)
    }

    /// Reads a duration, in milliseconds.
    pub fn duration_ms(&mut self, parent: &Section<'_, '_>, key: &str) -> Option<u64> {
        self.parse_key(parent, key, crate::values::parse_duration_ms)
            .map(|at| at.value)
    }

    /// Reads a size, in bytes.
    pub fn bytes(&mut self, parent: &Section<'_, '_>, key: &str) -> Option<u64> {
        self.parse_key(parent, key, crate::values::parse_bytes)
            .map(|at| at.value)
    }

    /// Returns the items of the list at `key`. A null or absent value is an empty list.
    pub fn items<'t>(&mut self, parent: &Section<'t, '_>, key: &str) -> &'t [Node] {
        let Some((node, path)) = parent.get(key) else {
            return &[];
        };
        self.list(node, path)
    }

    fn list<'t>(&mut self, node: &'t Node, path: KeyPath<'_>) -> &'t [Node] {
        match node.as_list() {
            Some(items) => items,
            None if node.is_null() => &[],
            None => {
                self.type_error(node, path, "a list");
                &[]
            }
        }
    }

    /// Reads a list of strings with their locations.
    pub fn spanned_texts(&mut self, parent: &Section<'_, '_>, key: &str) -> Vec<Spanned<String>> {
        parent
            .get(key)
            .map_or_else(Vec::new, |(node, path)| self.spanned_texts_of(node, path))
    }

    /// Like [`ModelReader::spanned_texts`], but takes the node instead of looking it up.
    pub fn spanned_texts_of(&mut self, node: &Node, path: KeyPath<'_>) -> Vec<Spanned<String>> {
        let items = self.list(node, path);
        let mut texts = Vec::with_capacity(items.len());
        for (index, item) in items.iter().enumerate() {
            match item.as_scalar() {
                Some(scalar) => texts.push(Spanned {
                    value: scalar.text.clone(),
                    span: item.span,
                }),
                None => self.type_error(item, path.item(index), "a single value"),
            }
        }
        texts
    }

    /// Reads a list of strings.
    pub fn texts(&mut self, parent: &Section<'_, '_>, key: &str) -> Vec<String> {
        self.spanned_texts(parent, key)
            .into_iter()
            .map(|at| at.value)
            .collect()
    }

    /// Reads a mapping of strings. Null values become empty strings.
    pub fn text_map(&mut self, parent: &Section<'_, '_>, key: &str) -> BTreeMap<String, String> {
        let Some(section) = self.section(parent, key) else {
            return BTreeMap::new();
        };
        let mut out = BTreeMap::new();
        for entry in &section.map.entries {
            let value = match entry.value.as_scalar() {
                Some(scalar) => scalar.text.clone(),
                None if entry.value.is_null() => String::new(),
                None => {
                    self.type_error(&entry.value, section.path.key(&entry.key), "a single value");
                    continue;
                }
            };
            out.insert(entry.key.clone(), value);
        }
        out
    }

    /// Reads permission bits. As in Docker, an unquoted number without a leading zero is decimal, and any
    /// other value is octal.
    pub fn file_mode(&mut self, parent: &Section<'_, '_>, key: &str) -> Option<u32> {
        /// Common modes. Written in decimal, they are almost certainly missing the leading zero.
        const COMMON_OCTAL_MODES: [u32; 14] = [
            400, 440, 444, 500, 550, 555, 600, 640, 644, 660, 700, 755, 777, 1777,
        ];
        let (node, path) = parent.get(key)?;
        let is_decimal = node
            .as_scalar()
            .is_some_and(|scalar| scalar.style == QuoteStyle::Plain && !scalar.text.starts_with('0'));
        let mode = self
            .value(node, path, |text| {
                let mode =
                    u32::from_str_radix(text.trim_start_matches("0o"), if is_decimal { 10 } else { 8 });
                let mode = mode.ok().filter(|mode| *mode <= 0o7777);
                mode.ok_or_else(|| format!("{text:?} is not a file mode; expected octal bits such as 0440"))
            })?
            .value;
        if is_decimal && COMMON_OCTAL_MODES.contains(&mode) {
            self.warning(
                node.span,
                path,
                format!("{mode} is decimal and means 0{mode:o}; write 0{mode} for octal mode bits"),
            );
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
