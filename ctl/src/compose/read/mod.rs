//! Reads the merged YAML tree into the typed model.
//!
//! `Reader` provides typed accessors for strings, numbers, durations, lists and mappings, and the submodules
//! use them to read one group of keys each. An accessor reports an invalid value as a finding and then treats
//! it as absent, so reading never stops early and one run reports every error.
//!
//! Unknown keys are ignored here, because `check` reports them.

mod build;
mod content;
mod deploy;
mod engine;
mod environment;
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
mod things;
mod words;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path as FilePath, PathBuf};
use std::str::FromStr;

use shoal_proto::stack::OnFailure;

use super::build::{Build, Images};
use super::finding::{Finding, Findings};
use super::interpolate::Lookup;
use super::model::{At, Model};
use super::path::Path;
use super::run::Scopes;
use super::source::{Place, Sources};
use super::tree::{Entry, Map, Node, Scalar, Style};

pub use super::bounded::Files;
pub use environment::EnvFiles;
pub(super) use local::volume_advice;

/// The shared state for reading a tree, with typed accessors that report invalid values.
pub struct Reader<'a> {
    /// Collects errors and warnings.
    pub findings: &'a mut Findings,
    /// The loaded source files. Environment files are added as they are read.
    pub sources: &'a mut Sources,
    /// The top-level project's variables.
    pub lookup: Lookup<'a>,
    /// The variables in scope for each Compose file. Files without an entry use `lookup`.
    pub scopes: &'a Scopes,
    /// Cache of the files read for secrets, configs and mounts.
    pub files: Files,
    /// Cache of environment files.
    pub env_files: EnvFiles,
    /// The base directory for relative paths.
    pub base: &'a FilePath,
    /// Whether images will be built.
    pub images: Images,
    /// The active profiles; `*` activates all.
    pub profiles: &'a [String],
}

/// Reads the model from a merged tree.
pub fn model(tree: &Node, reader: &mut Reader<'_>) -> Model {
    let Some(map) = tree.as_map() else {
        let message = format!("expected a mapping with services:, found {}", tree.shape());
        reader.findings.push(Finding::error("", message).at(tree.place));
        return Model::default();
    };
    let root = Section {
        map,
        path: Path::Root,
    };
    let mut model = Model {
        name: reader.text_at(&root, "name"),
        on_failure: on_failure(reader, &root),
        ..Model::default()
    };
    for_each(reader, &root, "services", |reader, name, place, node, path| {
        if let Some(service) = service::read(reader, place, node, path) {
            model.services.insert(name.to_owned(), service);
        }
    });
    for_each(reader, &root, "networks", |reader, name, place, node, path| {
        model
            .networks
            .insert(name.to_owned(), network::read(reader, place, node, path));
    });
    for_each(reader, &root, "volumes", |reader, name, place, node, path| {
        model
            .volumes
            .insert(name.to_owned(), network::read_volume(reader, place, node, path));
    });
    for_each(reader, &root, "secrets", |reader, name, place, node, path| {
        model.secrets.insert(
            name.to_owned(),
            content::read(reader, content::Kind::Secret, place, node, path),
        );
    });
    for_each(reader, &root, "configs", |reader, name, place, node, path| {
        model.configs.insert(
            name.to_owned(),
            content::read(reader, content::Kind::Config, place, node, path),
        );
    });
    leave_out_inactive(&mut model, reader.profiles);
    links::apply(reader, &root, &mut model);
    model
}

/// Reads the `build:` sections, by service key. Returns an empty map if building is disabled.
pub fn builds(tree: &Node, reader: &mut Reader<'_>) -> BTreeMap<String, Build> {
    let mut out = BTreeMap::new();
    let Some(map) = tree.as_map().filter(|_| reader.images == Images::Built) else {
        return out;
    };
    let root = Section {
        map,
        path: Path::Root,
    };
    for_each(reader, &root, "services", |reader, name, _, node, path| {
        if let Some(build) = build::read(reader, map, node, path) {
            out.insert(name.to_owned(), build);
        }
    });
    out
}

/// Reads the top-level `x-shoal.on_failure`.
fn on_failure(reader: &mut Reader<'_>, root: &Section<'_, '_>) -> Option<OnFailure> {
    let ours = reader.section(root, "x-shoal")?;
    let action = reader.parsed(&ours, "on_failure", |text| match text {
        "pause" => Ok(OnFailure::Pause),
        "rollback" => Ok(OnFailure::Rollback),
        _ => Err(format!("{text:?} is not possible; expected pause or rollback")),
    });
    action.map(|at| at.value)
}

/// Returns whether the `active` profiles enable a service that has `profiles`.
pub(super) fn is_active(profiles: &[String], active: &[String]) -> bool {
    profiles.is_empty()
        || active
            .iter()
            .any(|wanted| wanted == "*" || profiles.contains(wanted))
}

fn leave_out_inactive(model: &mut Model, active: &[String]) {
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
    reader: &mut Reader<'_>,
    root: &Section<'_, '_>,
    key: &str,
    mut each: impl FnMut(&mut Reader<'_>, &str, Place, &Node, Path<'_>),
) {
    let Some((node, path)) = root.at(key) else { return };
    if node.is_null() {
        return;
    }
    let Some(map) = node.as_map() else {
        reader.wrong(node, path, "a mapping of names");
        return;
    };
    for entry in &map.entries {
        each(
            reader,
            &entry.key,
            entry.place,
            &entry.value,
            path.key(&entry.key),
        );
    }
}

/// A YAML mapping with its key path.
pub struct Section<'t, 'p> {
    /// The mapping's entries.
    pub map: &'t Map,
    /// The key path, for diagnostics.
    pub path: Path<'p>,
}

impl<'t> Section<'t, '_> {
    /// Returns the value and path of `key`, even if the value is null.
    pub fn at<'s>(&'s self, key: &'s str) -> Option<(&'t Node, Path<'s>)> {
        self.map.get(key).map(|node| (node, self.path.key(key)))
    }
}

impl Reader<'_> {
    /// Looks up a variable in the scope of the file that contains `place`. An included file may have
    /// additional variables.
    #[must_use]
    pub fn variable(&self, place: Place, name: &str) -> Option<String> {
        match self.scopes.get(&place.file) {
            Some(own) => own.get(name).cloned(),
            None => (self.lookup)(name),
        }
    }

    /// Resolves a path from a Compose file: expands `~` to the caller's home directory, and joins relative
    /// paths to the project directory.
    #[must_use]
    pub fn full_path(&self, path: &str) -> PathBuf {
        match path.strip_prefix('~').zip((self.lookup)("HOME")) {
            Some((rest, home)) => PathBuf::from(home).join(rest.trim_start_matches('/')),
            None => self.base.join(path),
        }
    }

    /// Reports a value of the wrong type.
    pub fn wrong(&mut self, node: &Node, path: Path<'_>, expected: &str) {
        let message = match node.as_scalar() {
            Some(scalar) => format!("{} is not {expected}", shown(scalar)),
            None => format!("expected {expected}, found {}", node.shape()),
        };
        self.error(node.place, path, message);
    }

    /// Reports an error.
    pub fn error(&mut self, place: Place, path: Path<'_>, message: impl Into<String>) {
        self.findings
            .push(Finding::error(path.to_string(), message).at(place));
    }

    /// Reports a warning.
    pub fn warning(&mut self, place: Place, path: Path<'_>, message: impl Into<String>) {
        self.findings
            .push(Finding::warning(path.to_string(), message).at(place));
    }

    /// Reads the mapping at `key`. Null is treated as absent.
    pub fn section<'t, 's>(&mut self, of: &'s Section<'t, '_>, key: &'s str) -> Option<Section<'t, 's>> {
        let (node, path) = of.at(key).filter(|(node, _)| !node.is_null())?;
        self.as_section(node, path)
    }

    /// Like [`Reader::section`], but takes the entry instead of looking it up.
    pub fn below<'t, 's>(&mut self, of: &'s Section<'t, '_>, entry: &'t Entry) -> Option<Section<'t, 's>> {
        let node = Some(&entry.value).filter(|node| !node.is_null())?;
        self.as_section(node, of.path.key(&entry.key))
    }

    /// Returns `node` as a section, or reports that it is not a mapping.
    pub fn as_section<'t, 's>(&mut self, node: &'t Node, path: Path<'s>) -> Option<Section<'t, 's>> {
        match node.as_map() {
            Some(map) => Some(Section { map, path }),
            None => {
                self.wrong(node, path, "a mapping");
                None
            }
        }
    }

    /// Parses the scalar at `key` with `read`. A parse error is reported as the finding's message, so it
    /// should state the expected format.
    pub fn parsed<T, E: Display>(
        &mut self,
        of: &Section<'_, '_>,
        key: &str,
        read: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<At<T>> {
        let (node, path) = of.at(key)?;
        self.value(node, path, read)
    }

    /// Like [`Reader::parsed`], but takes the node instead of looking it up. An empty string that `read`
    /// rejects is treated as absent.
    pub fn value<T, E: Display>(
        &mut self,
        node: &Node,
        path: Path<'_>,
        read: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<At<T>> {
        if node.is_null() {
            return None;
        }
        let Some(scalar) = node.as_scalar() else {
            self.wrong(node, path, "a single value");
            return None;
        };
        match read(&scalar.text) {
            Ok(value) => Some(At {
                value,
                place: node.place,
            }),
            // Empty strings typically come from `${NAME:-}`.
            Err(_) if scalar.text.is_empty() => None,
            Err(error) => {
                let message = match &scalar.template {
                    Some(template) => format!("{error} (from {template})"),
                    None => error.to_string(),
                };
                self.error(node.place, path, message);
                None
            }
        }
    }

    /// Reads a string with its location.
    pub fn text_at(&mut self, of: &Section<'_, '_>, key: &str) -> Option<At<String>> {
        self.parsed(of, key, |text| Ok::<_, String>(text.to_owned()))
    }

    /// Reads a string.
    pub fn text(&mut self, of: &Section<'_, '_>, key: &str) -> Option<String> {
        self.text_at(of, key).map(|at| at.value)
    }

    /// Reads a boolean. Also accepts the YAML 1.1 forms, such as `yes` and `off`.
    pub fn flag(&mut self, of: &Section<'_, '_>, key: &str) -> Option<bool> {
        self.parsed(of, key, |text| match text.to_ascii_lowercase().as_str() {
            "true" | "yes" | "y" | "on" => Ok(true),
            "false" | "no" | "n" | "off" => Ok(false),
            _ => Err(format!("{text:?} is not true or false")),
        })
        .map(|at| at.value)
    }

    /// Reads an integer with its location.
    pub fn number_at<T: FromStr>(&mut self, of: &Section<'_, '_>, key: &str) -> Option<At<T>> {
        self.parsed(of, key, |text| {
            text.parse()
                .map_err(|_| format!("{text:?} is not a whole number from zero on"))
        })
    }

    /// Reads an integer.
    pub fn number<T: FromStr>(&mut self, of: &Section<'_, '_>, key: &str) -> Option<T> {
        self.number_at(of, key).map(|at| at.value)
    }

    /// Reads a duration, in milliseconds.
    pub fn duration_ms(&mut self, of: &Section<'_, '_>, key: &str) -> Option<u64> {
        self.parsed(of, key, crate::values::duration_ms)
            .map(|at| at.value)
    }

    /// Reads a size, in bytes.
    pub fn bytes(&mut self, of: &Section<'_, '_>, key: &str) -> Option<u64> {
        self.parsed(of, key, crate::values::bytes).map(|at| at.value)
    }

    /// Returns the items of the list at `key`. A null or absent value is an empty list.
    pub fn items<'t>(&mut self, of: &Section<'t, '_>, key: &str) -> &'t [Node] {
        let Some((node, path)) = of.at(key) else {
            return &[];
        };
        self.list(node, path)
    }

    fn list<'t>(&mut self, node: &'t Node, path: Path<'_>) -> &'t [Node] {
        match node.as_list() {
            Some(items) => items,
            None if node.is_null() => &[],
            None => {
                self.wrong(node, path, "a list");
                &[]
            }
        }
    }

    /// Reads a list of strings with their locations.
    pub fn texts_at(&mut self, of: &Section<'_, '_>, key: &str) -> Vec<At<String>> {
        of.at(key)
            .map_or_else(Vec::new, |(node, path)| self.texts_in(node, path))
    }

    /// Like [`Reader::texts_at`], but takes the node instead of looking it up.
    pub fn texts_in(&mut self, node: &Node, path: Path<'_>) -> Vec<At<String>> {
        let items = self.list(node, path);
        let mut texts = Vec::with_capacity(items.len());
        for (index, item) in items.iter().enumerate() {
            match item.as_scalar() {
                Some(scalar) => texts.push(At {
                    value: scalar.text.clone(),
                    place: item.place,
                }),
                None => self.wrong(item, path.item(index), "a single value"),
            }
        }
        texts
    }

    /// Reads a list of strings.
    pub fn texts(&mut self, of: &Section<'_, '_>, key: &str) -> Vec<String> {
        self.texts_at(of, key).into_iter().map(|at| at.value).collect()
    }

    /// Reads a mapping of strings. Null values become empty strings.
    pub fn text_map(&mut self, of: &Section<'_, '_>, key: &str) -> BTreeMap<String, String> {
        let Some(section) = self.section(of, key) else {
            return BTreeMap::new();
        };
        let mut out = BTreeMap::new();
        for entry in &section.map.entries {
            let value = match entry.value.as_scalar() {
                Some(scalar) => scalar.text.clone(),
                None if entry.value.is_null() => String::new(),
                None => {
                    self.wrong(&entry.value, section.path.key(&entry.key), "a single value");
                    continue;
                }
            };
            out.insert(entry.key.clone(), value);
        }
        out
    }

    /// Reads permission bits. As in Docker, an unquoted number without a leading zero is decimal, and any
    /// other value is octal.
    pub fn file_mode(&mut self, of: &Section<'_, '_>, key: &str) -> Option<u32> {
        /// Common modes. Written in decimal, they are almost certainly missing the leading zero.
        const USUAL: [u32; 14] = [
            400, 440, 444, 500, 550, 555, 600, 640, 644, 660, 700, 755, 777, 1777,
        ];
        let (node, path) = of.at(key)?;
        let is_decimal = node
            .as_scalar()
            .is_some_and(|scalar| scalar.style == Style::Plain && !scalar.text.starts_with('0'));
        let mode = self
            .value(node, path, |text| {
                let mode =
                    u32::from_str_radix(text.trim_start_matches("0o"), if is_decimal { 10 } else { 8 });
                let mode = mode.ok().filter(|mode| *mode <= 0o7777);
                mode.ok_or_else(|| format!("{text:?} is not a file mode; expected octal bits such as 0440"))
            })?
            .value;
        if is_decimal && USUAL.contains(&mode) {
            self.warning(
                node.place,
                path,
                format!("{mode} is decimal and means 0{mode:o}; write 0{mode} for octal mode bits"),
            );
        }
        Some(mode)
    }
}

/// Formats a scalar for an error message, with its original template if it was interpolated.
fn shown(scalar: &Scalar) -> String {
    match &scalar.template {
        Some(template) => format!("{:?} (from {template})", scalar.text),
        None => format!("{:?}", scalar.text),
    }
}
