//! Reads `environment:`, `env_file:` and `label_file:`. Later files override earlier ones, and inline values
//! override all files. Values keep their original text, without YAML type conversion.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::rc::Rc;

use shoal_proto::value::InvalidValue;

use super::{ModelReader, Section};
use crate::load::dotenv::{self, EnvEntry};
use crate::load::file;
use crate::load::state::MAX_VALUES;
use crate::load::unset::UnsetUse;
use crate::source::{FileId, MAX_FILE_BYTES, SourceSpan, Sources};
use crate::yaml::key_path::KeyPath;
use crate::yaml::tree::{Node, QuoteStyle, Scalar};

/// A cache of environment files, which many services may share.
#[derive(Default)]
pub struct EnvFileCache {
    /// The loaded file or the read error, by path.
    texts: HashMap<PathBuf, Result<FileId, InvalidValue>>,
    /// Parsed entries, keyed by the environment file, the `raw` flag, and the Compose file that provides the
    /// variables.
    lines: HashMap<(FileId, bool, FileId), Rc<[EnvEntry]>>,
    /// Total number of entries used by all services, for enforcing `MAX_VALUES`.
    entries_used: usize,
    /// References to unset variables in these files.
    pub unset: Vec<UnsetUse>,
}

impl EnvFileCache {
    /// Reads a file on first use and registers it in `sources`.
    fn open(&mut self, path: PathBuf, sources: &mut Sources) -> Result<FileId, InvalidValue> {
        let opened = self.texts.entry(path).or_insert_with_key(|path| {
            let text = file::read_to_string(path, MAX_FILE_BYTES)?;
            Ok(sources.add_env_file(path.display().to_string(), text))
        });
        opened.clone()
    }
}

/// Returns a service's environment. A value of `None` unsets the image's variable.
pub(super) fn variables(
    reader: &mut ModelReader<'_>,
    service: &Section<'_, '_>,
) -> BTreeMap<String, Option<String>> {
    let mut out = BTreeMap::new();
    for variable in files(reader, service, "env_file") {
        // A line with only a name takes its value from the variables used for interpolation.
        let value = variable
            .value
            .or_else(|| reader.variable(variable.span, &variable.name));
        let is_passthrough = variable.unset.is_none();
        let unset = variable
            .unset
            .or_else(|| value.is_none().then(|| variable.name.clone()));
        // The last key of the section's path is the service's name.
        if let (Some(unset), KeyPath::Key(_, name)) = (unset, service.path) {
            reader.env_files.unset.push(UnsetUse {
                service: name.to_owned(),
                key: format!("environment.{}", variable.name),
                variable: unset,
                is_passthrough,
            });
        }
        if value.is_some() {
            out.insert(variable.name, value);
        } else {
            out.remove(&variable.name);
        }
    }
    out.extend(inline_variables(reader, service));
    out
}

/// Formats variables for the Engine as `NAME=value`. A variable without a value becomes `NAME`, which unsets
/// the image's variable.
pub(super) fn entries(variables: BTreeMap<String, Option<String>>) -> Vec<String> {
    let entry = |(name, value)| match value {
        Some(value) => format!("{name}={value}"),
        None => name,
    };
    variables.into_iter().map(entry).collect()
}

/// Reads the inline `environment:` of a service or hook.
pub(super) fn inline_variables(
    reader: &mut ModelReader<'_>,
    parent: &Section<'_, '_>,
) -> BTreeMap<String, Option<String>> {
    let mut out = BTreeMap::new();
    let section = reader.section_or_empty(parent, "environment");
    for entry in &section.map.entries {
        let path = section.path.key(&entry.key);
        if let Some(value) = variable(reader, &entry.key, &entry.value, path) {
            out.insert(entry.key.clone(), value);
        }
    }
    out
}

/// Reads one inline variable. A key without a value takes it from the variables used for interpolation, and
/// yields `Some(None)` if it is unset there. Returns `None` after reporting an error.
fn variable(
    reader: &mut ModelReader<'_>,
    name: &str,
    node: &Node,
    path: KeyPath<'_>,
) -> Option<Option<String>> {
    if name.is_empty() || name.contains('=') || name.contains('\0') {
        return reader.reject(node.span, path, format!("invalid variable name {name:?}"));
    }
    if let Some(scalar) = node.as_scalar() {
        if is_ambiguous_yaml(scalar) {
            let message = format!(
                "{} is passed as written, but YAML parses it as a number or date; quote it",
                scalar.text
            );
            reader.warning(node.span, path, message);
        }
        return Some(Some(scalar.text.clone()));
    }
    if !node.is_null() {
        reader.type_error(node, path, "a single value");
        return None;
    }
    Some(reader.variable(node.span, name))
}

/// Returns whether a typed YAML parser would change this unquoted scalar, by reading it as an octal,
/// hexadecimal or binary number, a float or a date.
fn is_ambiguous_yaml(scalar: &Scalar) -> bool {
    let text = scalar.text.as_str();
    if scalar.style == QuoteStyle::Text
        || !text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.'))
    {
        return false;
    }
    let digits = text.trim_start_matches(['+', '-']);
    let is_octal = digits.len() > 1 && digits.starts_with('0') && digits.bytes().all(|b| b.is_ascii_digit());
    let has_radix_prefix = ["0x", "0o", "0b"].iter().any(|prefix| digits.starts_with(prefix));
    let is_reformatted_float = digits.contains(['.', 'e', 'E'])
        && text
            .parse::<f64>()
            .is_ok_and(|number| number.is_finite() && number.to_string() != text);
    is_octal || has_radix_prefix || is_reformatted_float || is_date(text)
}

/// Returns whether `text` starts with `YYYY-MM-DD`.
fn is_date(text: &str) -> bool {
    let bytes = text.as_bytes();
    bytes.len() >= 10
        && bytes[..10].iter().enumerate().all(|(index, b)| match index {
            4 | 7 => *b == b'-',
            _ => b.is_ascii_digit(),
        })
}

/// Reads the labels from `label_file:`.
pub(super) fn labels(reader: &mut ModelReader<'_>, service: &Section<'_, '_>) -> BTreeMap<String, String> {
    let variables = files(reader, service, "label_file");
    variables
        .into_iter()
        .map(|variable| (variable.name, variable.value.unwrap_or_default()))
        .collect()
}

/// Returns the entries of all files listed under `key`, in order.
fn files(reader: &mut ModelReader<'_>, service: &Section<'_, '_>, key: &str) -> Vec<EnvEntry> {
    let mut out = Vec::new();
    let Some((node, list_path)) = service.get(key) else {
        return out;
    };
    for (index, item) in reader.items(node, list_path).iter().enumerate() {
        let Some(file) = read_file_ref(reader, item, list_path.item(index)) else {
            continue;
        };
        let lines = load_entries(reader, &file, list_path.item(index));
        reader.env_files.entries_used += lines.len();
        if reader.env_files.entries_used > MAX_VALUES {
            let message = format!(
                "the variables loaded from files exceed the limit of {MAX_VALUES} across all services"
            );
            reader.error(file.span, list_path.item(index), message);
            break;
        }
        out.extend(lines.iter().cloned());
    }
    out
}

/// One item of `env_file:` or `label_file:`.
struct EnvFileRef {
    path: String,
    span: SourceSpan,
    /// Whether a missing file is an error.
    required: bool,
    /// Set by `format: raw`, which turns off quoting and interpolation.
    raw: bool,
}

/// Reads one item, which is either a path or a mapping with `path:`.
fn read_file_ref(reader: &mut ModelReader<'_>, item: &Node, path: KeyPath<'_>) -> Option<EnvFileRef> {
    if let Some(scalar) = item.as_scalar() {
        return Some(EnvFileRef {
            path: scalar.text.clone(),
            span: item.span,
            required: true,
            raw: false,
        });
    }
    let section = reader.as_section(item, path)?;
    let Some(file) = reader.spanned_text(&section, "path") else {
        return reader.reject(item.span, path, "expected path: and the name of a file");
    };
    let required = reader.flag(&section, "required").unwrap_or(true);
    let format = reader.parse_spanned(&section, "format", |text| match text {
        "raw" => Ok(()),
        _ => Err(format!("invalid format {text:?}; expected raw")),
    });
    Some(EnvFileRef {
        path: file.value,
        span: file.span,
        required,
        raw: format.is_some(),
    })
}

/// Returns the parsed entries of a file, from the cache if possible. A missing optional file has none.
fn load_entries(reader: &mut ModelReader<'_>, file: &EnvFileRef, path: KeyPath<'_>) -> Rc<[EnvEntry]> {
    let full_path = reader.resolve_path(&file.path);
    if !file.required && !full_path.exists() {
        return Rc::default();
    }
    let id = match reader.env_files.open(full_path, reader.sources) {
        Ok(id) => id,
        Err(message) => {
            reader.error(file.span, path, message);
            return Rc::default();
        }
    };
    let key = (id, file.raw, file.span.file);
    if let Some(cached) = reader.env_files.lines.get(&key) {
        return Rc::clone(cached);
    }
    let lines: Rc<[EnvEntry]> = if file.raw {
        dotenv::parse_raw(reader.sources, id, reader.findings).into()
    } else {
        let (scope, lookup) = (reader.scopes.get(&file.span.file), reader.lookup);
        let resolve = |name: &str| scope.map_or_else(|| lookup(name), |scope| scope.get(name).cloned());
        dotenv::parse(reader.sources, id, &resolve, reader.findings).into()
    };
    reader.env_files.lines.insert(key, Rc::clone(&lines));
    lines
}
