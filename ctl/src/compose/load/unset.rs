//! Finds uses of variables that are unset and have no default.

use super::interpolate::expand;
use crate::compose::read::ModelReader;
use crate::compose::yaml::tree::{Node, Value};

/// A use of an unset variable in a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnsetUse {
    /// Service name as written in the file.
    pub service: String,
    /// Key path within the service, such as `command`, `deploy.labels` or `environment.PASSWORD`.
    pub key: String,
    /// Name of the unset variable.
    pub variable: String,
}

/// Returns the first unset variable under each service key of the merged tree.
pub(super) fn find(tree: &Node, reader: &ModelReader<'_>) -> Vec<UnsetUse> {
    let mut uses = Vec::new();
    let services = tree.as_map().and_then(|root| root.get("services"));
    for (service, body) in services.into_iter().flat_map(entries) {
        for (key, value) in entries(body) {
            let parts: Vec<(String, Option<String>)> = match key {
                "environment" | "deploy" => entries(value)
                    .map(|(name, inner)| {
                        // An entry without a value takes it from the variable of the same name.
                        let is_unset_passthrough = key == "environment"
                            && inner.is_null()
                            && reader.variable(inner.span, name).is_none();
                        (
                            format!("{key}.{name}"),
                            is_unset_passthrough
                                .then(|| name.to_owned())
                                .or_else(|| first_unset(inner, reader)),
                        )
                    })
                    .collect(),
                _ => vec![(key.to_owned(), first_unset(value, reader))],
            };
            uses.extend(parts.into_iter().filter_map(|(key, variable)| {
                Some(UnsetUse {
                    service: service.to_owned(),
                    key,
                    variable: variable?,
                })
            }));
        }
    }
    uses
}

/// Returns `(config key, variable)` for each config that uses an unset variable in its `content`.
pub(super) fn find_in_configs(tree: &Node, reader: &ModelReader<'_>) -> Vec<(String, String)> {
    let configs = tree.as_map().and_then(|root| root.get("configs"));
    let unset = |(key, body): (&str, &Node)| {
        Some((
            key.to_owned(),
            first_unset(body.as_map()?.get("content")?, reader)?,
        ))
    };
    configs.into_iter().flat_map(entries).filter_map(unset).collect()
}

fn entries(node: &Node) -> impl Iterator<Item = (&str, &Node)> {
    node.as_map()
        .into_iter()
        .flat_map(|map| &map.entries)
        .map(|entry| (entry.key.as_str(), &entry.value))
}

fn first_unset(node: &Node, reader: &ModelReader<'_>) -> Option<String> {
    match &node.value {
        Value::Scalar(scalar) => {
            let expanded = expand(scalar.template.as_ref()?, &|name| {
                reader.variable(node.span, name)
            });
            expanded.ok()?.unset.into_iter().next()
        }
        Value::List(items) => items.iter().find_map(|item| first_unset(item, reader)),
        Value::Map(_) => entries(node).find_map(|(_, value)| first_unset(value, reader)),
    }
}
