//! Offline validation of a Compose project. It runs in three passes and never contacts the cluster:
//!
//! 1. `check_keys` looks up each key of the merged YAML tree in the `keys` table, and reports unknown and
//!    unsupported keys.
//! 2. `check_model` validates the typed model: names, references, ports and other rules that involve several
//!    keys. It first adjusts settings that Swarm or Compose accept but the managers would reject.
//! 3. `check_specs` runs the managers' own spec validation on the converted services.

mod adjust;
mod backups;
mod names;
mod paths;
mod ports;
mod routes;
mod services;
mod unknown;

use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;

use shoal_proto::limits::TRANSACTION_OBJECTS_MAX;
use shoal_proto::object::backup;
use shoal_proto::object::stack::StackSpec;
use shoal_proto::spec::{release, validate};

use super::finding::{Finding, Findings};
use super::keys::{self, KeySupport};
use super::load::normalise::child_pattern;
use super::model::ComposeModel;
use super::yaml::key_path::KeyPath;
use super::yaml::tree::{Node, Value};

pub use names::{InvalidStackName, check_stack_name};
pub use paths::is_standard_path;

/// The support status of each key, indexed by key pattern, such as `services.*.ports`.
static KEY_SUPPORT: LazyLock<HashMap<&'static str, KeySupport>> = LazyLock::new(|| keys::all().collect());
/// The known child keys of each pattern that has any.
static CHILD_KEYS: LazyLock<BTreeMap<&'static str, Vec<&'static str>>> = LazyLock::new(|| {
    let mut children: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (pattern, _) in keys::all() {
        let (parent, key) = pattern.rsplit_once('.').unwrap_or(("", pattern));
        children.entry(parent).or_default().push(key);
    }
    children
});

/// Reports every unknown, unsupported or partly supported key in the tree.
pub fn check_keys(tree: &Node, findings: &mut Findings) {
    walk(tree, "", KeyPath::Root, findings);
}

/// Checks the keys of a subtree at `pattern`. Used for `include:` and `extends:`, which are expanded and
/// removed before the whole tree is checked.
pub fn check_subtree_keys(node: &Node, pattern: &str, path: KeyPath<'_>, findings: &mut Findings) {
    walk(node, pattern, path, findings);
}

/// Checks the keys below `node`. `pattern` is its position in the key table, such as `services.*.ports[]`,
/// and `path` its actual position, for messages.
fn walk(node: &Node, pattern: &str, path: KeyPath<'_>, findings: &mut Findings) {
    match &node.value {
        Value::Scalar(_) => {}
        Value::List(items) => {
            let pattern = format!("{pattern}[]");
            for (index, item) in items.iter().enumerate() {
                walk(item, &pattern, path.item(index), findings);
            }
        }
        Value::Map(map) => {
            // A mapping without children in the table, such as `labels:`, has free-form keys.
            let Some(known_keys) = CHILD_KEYS.get(pattern) else {
                return;
            };
            for entry in &map.entries {
                let child = child_pattern(pattern, &entry.key);
                let path = path.key(&entry.key);
                // Skip the extension keys of other tools. Shoal's own `x-shoal` is in the table.
                if entry.key.starts_with("x-") && !KEY_SUPPORT.contains_key(child.as_str()) {
                    if matches!(pattern, "services.*" | "volumes.*")
                        && unknown::is_misspelt_extension(pattern, entry)
                    {
                        findings.warning(entry.span, path, "is ignored; did you mean x-shoal?");
                    }
                    continue;
                }
                let finding = match KEY_SUPPORT.get(child.as_str()) {
                    Some(_) if unknown::is_workflow(&child, entry) => {
                        Some(unknown::unknown_key_error(pattern, known_keys, entry, path))
                    }
                    // The error limit is reached, so skip the expensive search for a suggestion.
                    None if findings.is_full() => Some(Finding::error("", "unknown key").at(entry.span)),
                    None => Some(unknown::unknown_key_error(pattern, known_keys, entry, path)),
                    Some(KeySupport::Supported | KeySupport::NoEffect(_) | KeySupport::DependsOnValue(_)) => {
                        None
                    }
                    Some(KeySupport::Warning(_)) if entry.value.is_null() => None,
                    Some(KeySupport::Warning(reason)) => {
                        Some(Finding::warning(path.to_string(), *reason).at(entry.span))
                    }
                    Some(KeySupport::Rejected(reason)) => {
                        Some(Finding::error(path.to_string(), *reason).at(entry.span))
                    }
                };
                if let Some(finding) = finding {
                    findings.push(finding);
                }
                walk(&entry.value, &child, path, findings);
            }
        }
    }
}

/// Adjusts and validates the model as a whole. `stack` is the stack name, which counts towards the length of
/// full names.
pub fn check_model(model: &mut ComposeModel, stack: &str, findings: &mut Findings) {
    if is_too_large(model, findings) {
        return;
    }
    adjust::apply(model, findings);
    names::check(model, stack, findings);
    services::check(model, findings);
    ports::check(model, findings);
    routes::check(model, findings);
    backups::assign(model, stack, findings);
}

/// Runs the manager-side validation that needs no cluster state. `spec` must be the conversion of `model`.
pub fn check_specs(model: &ComposeModel, spec: &StackSpec, findings: &mut Findings) {
    let stack = &spec.name;
    for ((name, service), spec) in model.services.iter().zip(&spec.services) {
        if let (Some(key), Err(error)) = (&service.strategy, release::validate(spec)) {
            findings.error(key.span, &key.value, error.to_string());
        } else if let Err(error) = backup::validate(spec) {
            backups::report(model, stack, &error, findings);
        } else if let Err(message) = validate::validate_request(spec) {
            findings.error(service.span, format!("services.{name}"), message);
        }
    }
    // This is only a warning: the limit applies to the objects that one deploy changes, so an existing stack
    // may be larger. A service counts as two objects, itself and its revision, and the stack as one.
    let objects = 2 * spec.services.len() + spec.networks.len() + spec.secrets.len() + spec.configs.len() + 1;
    if objects > TRANSACTION_OBJECTS_MAX {
        findings.push(Finding::warning("services", format!(
            "a first deploy changes {objects} objects, and the limit is {TRANSACTION_OBJECTS_MAX}: a service counts as two, and a \
             network, secret, config or shipped file as one. Deploy the stack in parts with --only"
        )));
    }
}

/// Reports each object type that alone exceeds the transaction limit, and returns whether there is one. The
/// caller then skips the cross-object checks.
fn is_too_large(model: &ComposeModel, findings: &mut Findings) -> bool {
    let kinds = [
        ("services", model.services.len()),
        ("networks", model.networks.len()),
        ("volumes", model.volumes.len()),
        ("secrets", model.secrets.len()),
        ("configs", model.configs.len()),
    ];
    let mut too_large = false;
    for (kind, count) in kinds {
        if count > TRANSACTION_OBJECTS_MAX {
            let message = format!("{count} {kind} in one stack, the limit is {TRANSACTION_OBJECTS_MAX}");
            findings.push(Finding::error(kind, message));
            too_large = true;
        }
    }
    too_large
}

#[cfg(test)]
mod tests;
