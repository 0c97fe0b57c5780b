//! Rewrites short syntax as long syntax, so that later stages handle one form per key. For example, lists of
//! `NAME=value` become mappings, and scalars become lists.
//!
//! Each file is normalised before merging. Source locations are preserved.

use std::collections::HashMap;

use crate::finding::{Finding, Findings};
use crate::short_syntax;
use crate::yaml::key_path::KeyPath;
use crate::yaml::tree::{Entry, Node, Value};

/// A conversion from short syntax to long syntax.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LongForm {
    /// `[A=1, B]` → `{A: 1, B: }`
    KeyValue,
    /// Like [`LongForm::KeyValue`], but an item without `=` gets an empty string.
    Labels,
    /// `[a, b]` → `{a: , b: }`
    Names,
    /// `a` → `[a]`
    List,
    /// `["a:1.1.1.1"]` → `{a: [1.1.1.1]}`
    Hosts,
    /// `x` → `{KEY: x}`
    Nested(&'static str),
}

/// Patterns of the mappings that have user-defined names as keys.
const USER_NAMED: &[&str] = &[
    "services",
    "networks",
    "volumes",
    "secrets",
    "configs",
    "services.*.networks",
    "services.*.depends_on",
    "services.*.ulimits",
];

/// Returns the pattern of `key` under the pattern `parent`. A pattern is a key path with `*` for each
/// user-defined name and `[]` for each list index, such as `services.*.ports[]`.
pub fn child_pattern(parent: &str, key: &str) -> String {
    let name = if USER_NAMED.contains(&parent) { "*" } else { key };
    if parent.is_empty() {
        name.to_owned()
    } else {
        format!("{parent}.{name}")
    }
}

/// Returns the conversion for a key pattern, if it has one.
pub fn long_form_of(pattern: &str) -> Option<LongForm> {
    let form = match pattern {
        "services.*.environment"
        | "services.*.sysctls"
        | "services.*.build.args"
        | "services.*.build.additional_contexts"
        | "services.*.annotations"
        | "services.*.post_start[].environment"
        | "services.*.pre_stop[].environment" => LongForm::KeyValue,
        "services.*.labels"
        | "services.*.deploy.labels"
        | "networks.*.labels"
        | "volumes.*.labels"
        | "secrets.*.labels"
        | "configs.*.labels"
        | "services.*.build.labels" => LongForm::Labels,
        "services.*.networks" | "services.*.depends_on" => LongForm::Names,
        "services.*.extra_hosts" | "services.*.build.extra_hosts" => LongForm::Hosts,
        "services.*.build" => LongForm::Nested("context"),
        "services.*.extends" => LongForm::Nested("service"),
        "services.*.x-shoal.error_rate" => LongForm::Nested("max"),
        "services.*.x-shoal.schedule" => LongForm::Nested("cron"),
        "services.*.env_file"
        | "services.*.label_file"
        | "services.*.x-shoal.placement.apart_from"
        | "services.*.deploy.placement.x-shoal.apart_from"
        | "services.*.dns"
        | "services.*.dns_search"
        | "services.*.dns_opt"
        | "services.*.tmpfs"
        | "services.*.ports"
        | "services.*.volumes"
        | "services.*.secrets"
        | "services.*.configs"
        | "services.*.build.cache_from"
        | "services.*.build.cache_to"
        | "services.*.build.entitlements"
        | "services.*.build.no_cache_filter"
        | "services.*.build.platforms"
        | "services.*.build.secrets"
        | "services.*.build.ssh"
        | "services.*.build.tags"
        | "services.*.cap_add"
        | "services.*.cap_drop"
        | "services.*.devices"
        | "services.*.expose"
        | "services.*.profiles"
        | "services.*.group_add"
        | "services.*.security_opt"
        | "services.*.networks.*.aliases"
        | "services.*.x-shoal.routes"
        | "services.*.x-shoal.routes[].allow"
        | "services.*.x-shoal.routes[].redirect_from"
        | "services.*.deploy.placement.constraints" => LongForm::List,
        _ => return None,
    };
    Some(form)
}

/// Converts a whole file to long syntax.
pub fn normalise(tree: &mut Node, findings: &mut Findings) {
    walk(tree, "", KeyPath::Root, findings);
}

fn walk(node: &mut Node, pattern: &str, path: KeyPath<'_>, findings: &mut Findings) {
    if let Some(form) = long_form_of(pattern) {
        reshape(node, form, path, findings);
    }
    match &mut node.value {
        Value::Scalar(_) => {}
        Value::List(items) => {
            let pattern = format!("{pattern}[]");
            for (position, item) in items.iter_mut().enumerate() {
                walk(item, &pattern, path.item(position), findings);
            }
        }
        Value::Map(map) => {
            for entry in &mut map.entries {
                let pattern = child_pattern(pattern, &entry.key);
                walk(&mut entry.value, &pattern, path.key(&entry.key), findings);
            }
        }
    }
}

/// Converts one node to its long form, without descending into its children.
fn reshape(node: &mut Node, form: LongForm, path: KeyPath<'_>, findings: &mut Findings) {
    let span = node.span;
    let is_scalar = node.as_scalar().is_some();
    match form {
        LongForm::List if is_scalar => *node = with_tag_of(node, Node::list_at(span, vec![node.clone()])),
        LongForm::Nested(key) if is_scalar => {
            let entry = Entry {
                key: key.to_owned(),
                span,
                value: node.clone(),
            };
            *node = with_tag_of(node, Node::map_at(span, vec![entry]));
        }
        LongForm::KeyValue | LongForm::Labels | LongForm::Names => list_to_map(node, form, path, findings),
        LongForm::Hosts => normalise_hosts(node, path, findings),
        LongForm::List | LongForm::Nested(_) => {}
    }
}

/// Returns `new` with the merge tag of `old`.
fn with_tag_of(old: &Node, mut new: Node) -> Node {
    new.tag = old.tag;
    new
}

/// Converts a list of `NAME=value` items or of names to a mapping. A repeated name keeps its last value.
fn list_to_map(node: &mut Node, form: LongForm, path: KeyPath<'_>, findings: &mut Findings) {
    let Value::List(items) = &node.value else { return };
    let mut entries: Vec<Entry> = Vec::new();
    let mut index_by_key: HashMap<&str, usize> = HashMap::new();
    for (index, item) in items.iter().enumerate() {
        let Some(scalar) = item.as_scalar() else {
            let message = format!("expected a string, found {}", item.type_name());
            findings.error(item.span, path.item(index), message);
            continue;
        };
        let (key, mut value) = match scalar.text.split_once('=') {
            Some((key, value)) if form != LongForm::Names => (key, Node::text_at(item.span, value)),
            _ if form == LongForm::Labels => (&*scalar.text, Node::text_at(item.span, "")),
            _ => (&*scalar.text, Node::null_at(item.span)),
        };
        value.tag = item.tag;
        // Keep the item's text from before interpolation, for error messages and for finding unset variables.
        if let (Value::Scalar(value), Some(template)) = (&mut value.value, &scalar.template) {
            value.template = Some(template.clone());
        }
        match index_by_key.get(key) {
            None => {
                index_by_key.insert(key, entries.len());
                entries.push(Entry {
                    key: key.to_owned(),
                    span: item.span,
                    value,
                });
            }
            Some(position) => {
                let entry = &mut entries[*position];
                let finding = Finding::warning(
                    path.item(index).to_string(),
                    format!("{key} is set twice; this value is used"),
                );
                findings.push(finding.at(item.span).with_related(entry.span, "first set here"));
                entry.value = value;
            }
        }
    }
    *node = with_tag_of(node, Node::map_at(node.span, entries));
}

/// Converts `extra_hosts:` to a mapping from each host name to its list of addresses.
fn normalise_hosts(node: &mut Node, path: KeyPath<'_>, findings: &mut Findings) {
    if let Value::Map(map) = &mut node.value {
        for entry in &mut map.entries {
            reshape(&mut entry.value, LongForm::List, path, findings);
        }
        return;
    }
    // A single value counts as a list of one, and null as an empty list.
    let single = std::slice::from_ref(node);
    let items = node
        .as_list()
        .unwrap_or(if node.is_null() { &[] } else { single });
    let mut entries: Vec<Entry> = Vec::new();
    let mut index_by_key: HashMap<&str, usize> = HashMap::new();
    for (index, item) in items.iter().enumerate() {
        let Some((name, address)) = item
            .as_scalar()
            .and_then(|scalar| short_syntax::host(&scalar.text))
        else {
            let message = "expected name:address or name=address";
            findings.error(item.span, path.item(index), message);
            continue;
        };
        let address = with_tag_of(item, Node::text_at(item.span, address));
        let position = *index_by_key.entry(name).or_insert_with(|| {
            entries.push(Entry {
                key: name.to_owned(),
                span: item.span,
                value: Node::list_at(item.span, Vec::new()),
            });
            entries.len() - 1
        });
        if let Value::List(addresses) = &mut entries[position].value.value {
            addresses.push(address);
        }
    }
    *node = with_tag_of(node, Node::map_at(node.span, entries));
}
