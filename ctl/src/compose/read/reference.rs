//! Reads a service's `secrets:` and `configs:` in the short and long syntax.

use super::{ModelReader, Section};
use crate::compose::model::{ContentReference, Spanned};
use crate::compose::yaml::key_path::KeyPath;
use crate::compose::yaml::tree::Node;

/// World-readable, as in Swarm.
const DEFAULT_MODE: u32 = 0o444;

pub(super) fn read(
    reader: &mut ModelReader<'_>,
    service: &Section<'_, '_>,
    key: &str,
) -> Vec<Spanned<ContentReference>> {
    let items = reader.items(service, key);
    let list = service.path.key(key);
    let mut out = Vec::new();
    for (index, item) in items.iter().enumerate() {
        if let Some(value) = read_reference(reader, item, list.item(index), index) {
            out.push(Spanned {
                value,
                span: item.span,
            });
        }
    }
    out
}

fn read_reference(
    reader: &mut ModelReader<'_>,
    item: &Node,
    path: KeyPath<'_>,
    index: usize,
) -> Option<ContentReference> {
    if let Some(scalar) = item.as_scalar() {
        let source = scalar.text.clone();
        return Some(ContentReference {
            source,
            target: None,
            uid: String::new(),
            gid: String::new(),
            mode: DEFAULT_MODE,
        });
    }
    let section = reader.as_section(item, path)?;
    let target = reader.text(&section, "target");
    let Some(source) = reader
        .text(&section, "source")
        .filter(|source| !source.is_empty())
    else {
        let hint = if target.is_some() && index > 0 {
            "; did you mean to merge this item with the previous one?"
        } else {
            ""
        };
        reader.error(item.span, path, format!("source: is missing{hint}"));
        return None;
    };
    Some(ContentReference {
        source,
        target,
        uid: reader.text(&section, "uid").unwrap_or_default(),
        gid: reader.text(&section, "gid").unwrap_or_default(),
        mode: reader.file_mode(&section, "mode").unwrap_or(DEFAULT_MODE),
    })
}
