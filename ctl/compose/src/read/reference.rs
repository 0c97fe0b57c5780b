//! Reads a service's `secrets:` and `configs:` in the short and long syntax, and `x-shoal.secret_env`.

use std::collections::BTreeMap;

use shoal_proto::spec::container::FileTarget;
use shoal_text::values::DEFAULT_FILE_MODE;

use super::{ModelReader, Section};
use crate::model::{ContentReference, Spanned};
use crate::yaml::key_path::KeyPath;
use crate::yaml::tree::Node;

/// Reads one item of the list.
pub(super) fn read(
    reader: &mut ModelReader<'_>,
    item: &Node,
    path: KeyPath<'_>,
) -> Option<Spanned<ContentReference>> {
    // The short syntax is only the source name. It gets an empty section, so every setting has its default.
    let short = item.as_scalar().map(|scalar| scalar.text.clone());
    let long = match short {
        Some(_) => reader.as_section_or_empty(None, path),
        None => reader.as_section(item, path)?,
    };
    let target = reader.text(&long, "target");
    let source = reader.text(&long, "source").filter(|source| !source.is_empty());
    let Some(source) = short.or(source) else {
        // An item with only `target:` that follows another item probably has a stray dash.
        let hint = match (target, path) {
            (Some(_), KeyPath::Item(_, 1..)) => "; did you mean to merge this item with the previous one?",
            _ => "",
        };
        return reader.reject(item.span, path, format!("source: is missing{hint}"));
    };
    let file = FileTarget {
        path: target.unwrap_or_else(|| source.clone()),
        uid: reader.text(&long, "uid").unwrap_or_default(),
        gid: reader.text(&long, "gid").unwrap_or_default(),
        mode: reader.file_mode(&long, "mode").unwrap_or(DEFAULT_FILE_MODE),
    };
    Some(item.span.wrap(ContentReference { source, file }))
}

/// Reads the mapping from variables to the keys of secrets.
pub(super) fn read_variables(
    reader: &mut ModelReader<'_>,
    extension: &Section<'_, '_>,
) -> BTreeMap<String, Spanned<String>> {
    let section = reader.section_or_empty(extension, "secret_env");
    let entries = section.map.entries.iter().filter_map(|entry| {
        let path = section.path.key(&entry.key);
        let source = match entry.value.is_null() {
            true => reader.reject(entry.span, path, "expected the name of a secret"),
            false => reader.as_text(&entry.value, path),
        };
        Some((entry.key.clone(), source?))
    });
    entries.collect()
}
