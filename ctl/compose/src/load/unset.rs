//! Finds the places where a Compose project uses variables that are unset and have no default.
//!
//! Interpolation replaces such a variable with an empty string. `stack deploy` uses this list to reject a
//! deploy that would blank a value of a running service. Each interpolated scalar keeps its original text in
//! `template`, so the search runs on the merged YAML tree.

use super::interpolate::expand;
use crate::read::ModelReader;
use crate::yaml::tree::{Node, Value};

/// A use of an unset variable in a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnsetUse {
    /// Service name as written in the file.
    pub service: String,
    /// Key path within the service, such as `command`, `deploy.labels` or `environment.PASSWORD`.
    pub key: String,
    /// Name of the unset variable.
    pub variable: String,
    /// Whether the variable is only passed on by its name, so that it stays unset and blanks nothing.
    pub is_passthrough: bool,
}

/// Returns the first unset variable under each service key of the merged tree.
pub(super) fn find(tree: &Node, reader: &ModelReader<'_>) -> Vec<UnsetUse> {
    let mut uses = Vec::new();
    let services = tree.as_map().and_then(|root| root.get("services"));
    for (service, body) in services.into_iter().flat_map(entries) {
        for (key, value) in entries(body) {
            for (key, variable, is_passthrough) in unset_under_key(key, value, reader) {
                let service = service.to_owned();
                uses.push(UnsetUse {
                    service,
                    key,
                    variable,
                    is_passthrough,
                });
            }
        }
    }
    uses
}

/// Returns `(key path, variable, is_passthrough)` for the first unset variable under one key of a service. Each entry of
/// `environment`, `deploy` and `x-shoal` is searched separately.
fn unset_under_key(key: &str, value: &Node, reader: &ModelReader<'_>) -> Vec<(String, String, bool)> {
    let mut uses = Vec::new();
    if !matches!(key, "environment" | "deploy" | "x-shoal") {
        uses.extend(first_unset(value, reader).map(|variable| (key.to_owned(), variable, false)));
        return uses;
    }
    for (name, node) in entries(value) {
        // An `environment` entry without a value takes it from the variable of the same name.
        let is_passthrough = key == "environment" && node.is_null();
        let variable = if is_passthrough && reader.variable(node.span, name).is_none() {
            Some(name.to_owned())
        } else {
            first_unset(node, reader)
        };
        uses.extend(variable.map(|variable| (format!("{key}.{name}"), variable, is_passthrough)));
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

/// Returns the first unset variable in a subtree, by interpolating the original text of its scalars again.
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
