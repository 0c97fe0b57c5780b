//! Whether what was read fits together, and whether every key is one we know: all that can be said offline, before
//! anything is touched. What a key means is in `keys`, the one table.

mod adjust;
mod names;
mod paths;
mod ports;
mod services;
mod unknown;

use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;

use shoal_proto::limits::TRANSACTION_OBJECTS_MAX;
use shoal_proto::stack::StackSpec;
use shoal_proto::validate;

use super::finding::{Finding, Findings};
use super::keys::{self, Verdict};
use super::model::Model;
use super::normal::child_pattern;
use super::path::Path;
use super::tree::{Node, Value};

pub use names::{InvalidName, check_stack_name};

/// The table by pattern, and which patterns have keys of their own.
static TABLE: LazyLock<HashMap<&'static str, Verdict>> = LazyLock::new(|| keys::all().collect());
static CHILDREN: LazyLock<BTreeMap<&'static str, Vec<&'static str>>> = LazyLock::new(|| {
    let mut children: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (pattern, _) in keys::all() {
        let (parent, key) = pattern.rsplit_once('.').unwrap_or(("", pattern));
        children.entry(parent).or_default().push(key);
    }
    children
});

/// Looks at every key of a tree and pushes what its verdict says.
pub fn every_key(tree: &Node, findings: &mut Findings) {
    walk(tree, "", Path::Root, findings);
}

/// Looks at every key below one that is replaced before the others are looked at.
pub fn below(node: &Node, pattern: &str, path: Path<'_>, findings: &mut Findings) {
    walk(node, pattern, path, findings);
}

fn walk(node: &Node, pattern: &str, path: Path<'_>, findings: &mut Findings) {
    match &node.value {
        Value::Scalar(_) => {}
        Value::List(items) => {
            let pattern = format!("{pattern}[]");
            for (index, item) in items.iter().enumerate() {
                walk(item, &pattern, path.item(index), findings);
            }
        }
        Value::Map(map) => {
            let Some(known) = CHILDREN.get(pattern) else {
                return;
            };
            for entry in &map.entries {
                let child = child_pattern(pattern, &entry.key);
                let path = path.key(&entry.key);
                let free = entry.key.starts_with("x-") && !TABLE.contains_key(child.as_str());
                let finding = match TABLE.get(child.as_str()) {
                    _ if free => continue,
                    Some(_) if unknown::is_workflow(&child, entry) => {
                        Some(unknown::finding(pattern, known, entry, path))
                    }
                    // Guessing what was meant costs more than saying that it is wrong.
                    None if findings.is_full() => Some(Finding::error("", "unknown key").at(entry.place)),
                    None => Some(unknown::finding(pattern, known, entry, path)),
                    Some(Verdict::Honoured | Verdict::NoEffect(_) | Verdict::ByValue(_)) => None,
                    Some(Verdict::Warned(_)) if entry.value.is_null() => None,
                    Some(Verdict::Warned(why)) => {
                        Some(Finding::warning(path.to_string(), *why).at(entry.place))
                    }
                    Some(Verdict::Refused(why)) => {
                        Some(Finding::error(path.to_string(), *why).at(entry.place))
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

/// Checks what spans keys, services and objects. `stack` is the stack's name, for the length of full names.
pub fn model(model: &mut Model, stack: &str, findings: &mut Findings) {
    if is_too_large(model, findings) {
        return;
    }
    adjust::apply(model, findings);
    names::check(model, stack, findings);
    services::check(model, findings);
    ports::check(model, findings);
    paths::check(model, findings);
}

/// Runs the checks that a manager makes without looking at the cluster. `spec` is the converted model.
pub fn specs(model: &Model, spec: &StackSpec, findings: &mut Findings) {
    for ((name, service), spec) in model.services.iter().zip(&spec.services) {
        if let Err(message) = validate::as_request(spec) {
            findings.push(Finding::error(format!("services.{name}"), message).at(service.place));
        }
    }
    // An existing stack may be larger, because only what a deploy changes counts.
    let objects = 2 * spec.services.len() + spec.networks.len() + spec.secrets.len() + spec.configs.len() + 1;
    if objects > TRANSACTION_OBJECTS_MAX {
        findings.push(Finding::warning("services", format!(
            "a first deploy changes {objects} objects, and the limit is {TRANSACTION_OBJECTS_MAX}: a service counts as two, and a \
             network, secret, config or shipped file as one. Deploy the stack in parts with --only"
        )));
    }
}

/// Whether the stack has more objects than one transaction makes. They are not held against each other then.
fn is_too_large(model: &Model, findings: &mut Findings) -> bool {
    let kinds = [
        ("services", model.services.len()),
        ("networks", model.networks.len()),
        ("volumes", model.volumes.len()),
        ("secrets", model.secrets.len()),
        ("configs", model.configs.len()),
    ];
    let mut large = false;
    for (kind, count) in kinds {
        if count > TRANSACTION_OBJECTS_MAX {
            let message = format!("{count} {kind} in one stack, the limit is {TRANSACTION_OBJECTS_MAX}");
            findings.push(Finding::error(kind, message));
            large = true;
        }
    }
    large
}

#[cfg(test)]
#[path = "check_test.rs"]
mod tests;
