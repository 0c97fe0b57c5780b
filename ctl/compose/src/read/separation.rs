//! Reads `apart_from`, whose entries are a service's name or a mapping with `service`, `across` and `required`.

use shoal_proto::spec::separation::Separation;

use super::{ModelReader, Section};
use crate::model::Spanned;

/// Reads the rules in a service's placement extension. They name the other services by their keys.
pub(super) fn read(reader: &mut ModelReader<'_>, placement: &Section<'_, '_>) -> Vec<Spanned<Separation>> {
    reader.list(placement, "apart_from", |reader, item, path| {
        let rule = match item.as_map() {
            Some(map) => {
                let entry = &Section { map, path };
                Separation {
                    service: reader.text(entry, "service").unwrap_or_default(),
                    across: reader.text(entry, "across").unwrap_or_default(),
                    is_preference: reader.flag(entry, "required") == Some(false),
                }
            }
            None if item.is_null() => Separation::by_node(""),
            None => {
                reader
                    .value(item, path, |name| Ok::<_, !>(Separation::by_node(name)))?
                    .value
            }
        };
        if rule.service.is_empty() {
            return reader.reject(
                item.span,
                path,
                "expected the name of a service, alone or in service:",
            );
        }
        Some(item.span.wrap(rule))
    })
}
