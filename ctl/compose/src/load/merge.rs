//! Merges Compose files by the rules of the Compose Specification. The trees must already be normalised to
//! the long syntax.
//!
//! Mappings are merged by key. Lists are appended, or merged by an identifying key such as a mount's target.
//! Other values are replaced. The `!reset` tag removes a value, and `!override` replaces it without merging.

use std::collections::HashMap;

use shoal_text::values::parse_boolean;
use shoal_text::values::route::parse_location;

use super::normalise::child_pattern;
use crate::finding::{Finding, Findings};
use crate::short_syntax;
use crate::yaml::key_path::KeyPath;
use crate::yaml::tree::{Entry, Map, MergeTag, Node, Scalar, Value};

/// The strategy for merging a later value into an earlier one.
#[derive(Debug, Clone, Copy)]
enum MergeRule {
    /// Merge mappings by key, append lists and replace scalars.
    Default,
    /// Replace the earlier value.
    Replace,
    /// Replace list items for which this function returns the same key, and append the others.
    ByItemKey(fn(&Node) -> Option<String>),
    /// Match ports by published port, or by target port if none is published.
    Ports,
    /// Match routes by host and path. A later route keeps the restrictions that it does not mention.
    Routes,
    /// Drop the earlier options if the driver changes.
    Logging,
    /// `disable` and `test` replace each other.
    HealthCheck,
    /// `file`, `environment`, `content`, `external` and `driver` replace each other.
    Source,
    /// `stop`, `live` and `command` replace each other.
    Backup,
}

/// Returns the rule for a key pattern, which is a key path with `*` for each user-defined name.
fn rule(pattern: &str) -> MergeRule {
    match pattern {
        "services.*.command" | "services.*.entrypoint" | "services.*.healthcheck.test" => MergeRule::Replace,
        "services.*.ulimits.*" | "services.*.credential_spec" => MergeRule::Replace,
        "services.*.logging" => MergeRule::Logging,
        "services.*.healthcheck" => MergeRule::HealthCheck,
        "services.*.ports" => MergeRule::Ports,
        "services.*.volumes" => MergeRule::ByItemKey(mount_key),
        "services.*.secrets" | "services.*.configs" => MergeRule::ByItemKey(reference_key),
        "services.*.devices" => MergeRule::ByItemKey(device_key),
        "services.*.x-shoal.routes" => MergeRule::Routes,
        "services.*.tmpfs" => MergeRule::ByItemKey(tmpfs_key),
        "services.*.env_file" | "services.*.label_file" => MergeRule::ByItemKey(file_key),
        "services.*.dns"
        | "services.*.dns_search"
        | "services.*.dns_opt"
        | "services.*.cap_add"
        | "services.*.cap_drop"
        | "services.*.expose"
        | "services.*.group_add"
        | "services.*.security_opt"
        | "services.*.profiles"
        | "services.*.networks.*.aliases"
        | "services.*.deploy.placement.constraints" => MergeRule::ByItemKey(text_key),
        "networks.*.ipam.config" => MergeRule::ByItemKey(|node| field(node, "subnet")),
        "secrets.*" | "configs.*" => MergeRule::Source,
        "volumes.*.x-shoal.backup" => MergeRule::Backup,
        _ if pattern.starts_with("services.*.extra_hosts.") => MergeRule::Replace,
        _ => MergeRule::Default,
    }
}

/// Merges the trees in order. Returns `None` if there are none.
pub fn merge(trees: Vec<Node>, findings: &mut Findings) -> Option<Node> {
    let merged = trees
        .into_iter()
        .reduce(|base, over| merge_nodes(base, over, "", KeyPath::Root, findings))?;
    Some(apply_resets(merged))
}

/// Merges the definition of `name` in a top-level section, such as `services`, over one that it extends or includes.
pub fn merge_definition(base: Node, over: Node, section: &str, name: &str, findings: &mut Findings) -> Node {
    let path = KeyPath::Root.key(section);
    merge_nodes(
        base,
        over,
        &child_pattern(section, name),
        path.key(name),
        findings,
    )
}

/// Removes the values tagged `!reset`, and clears all tags.
fn apply_resets(mut node: Node) -> Node {
    node.tag = MergeTag::None;
    match &mut node.value {
        Value::Scalar(_) => {}
        Value::List(items) => {
            let kept = std::mem::take(items)
                .into_iter()
                .filter(|item| item.tag != MergeTag::Reset);
            *items = kept.map(apply_resets).collect();
        }
        Value::Map(map) => {
            map.entries.retain(|entry| entry.value.tag != MergeTag::Reset);
            for entry in &mut map.entries {
                let span = entry.value.span;
                entry.value = apply_resets(std::mem::replace(&mut entry.value, Node::null_at(span)));
            }
        }
    }
    node
}

/// Merges the later value `over` into the earlier value `base`. `pattern`, such as `services.*.ports`,
/// selects the rule, and `path` is used in messages.
fn merge_nodes(base: Node, over: Node, pattern: &str, path: KeyPath<'_>, findings: &mut Findings) -> Node {
    let is_replaced = matches!(over.tag, MergeTag::Override | MergeTag::Reset) || base.tag == MergeTag::Reset;
    if is_replaced || matches!(rule(pattern), MergeRule::Replace) || base.is_null() {
        return over;
    }
    let span = base.span;
    match (base.value, over.value) {
        (Value::Map(base), Value::Map(over)) => {
            let merged = merge_maps(
                remove_overridden(base, &over, pattern),
                over,
                pattern,
                path,
                findings,
            );
            Node {
                span,
                tag: MergeTag::None,
                value: Value::Map(merged),
            }
        }
        (Value::List(base), Value::List(over)) => Node {
            span,
            tag: MergeTag::None,
            value: Value::List(merge_lists(base, over, rule(pattern))),
        },
        (Value::Scalar(_), value @ Value::Scalar(_)) => Node {
            span: over.span,
            tag: MergeTag::None,
            value,
        },
        // A later null leaves a mapping or list unchanged, as in `networks: {default: }`.
        (value, Value::Scalar(scalar)) if scalar.is_null() => Node {
            span,
            tag: base.tag,
            value,
        },
        // The types differ. Report an error, and continue with the later value.
        (earlier, later) => {
            let over = Node {
                span: over.span,
                tag: MergeTag::None,
                value: later,
            };
            let base = Node {
                span,
                tag: MergeTag::None,
                value: earlier,
            };
            let message = format!(
                "{} here cannot be merged with {} in the earlier file; use !override to replace it",
                over.type_name(),
                base.type_name()
            );
            let finding = Finding::error(path.to_string(), message)
                .at(over.span)
                .with_related(base.span, "earlier value");
            findings.push(finding);
            over
        }
    }
}

/// Removes the keys of `base` that are incompatible with `over`.
fn remove_overridden(mut base: Map, over: &Map, pattern: &str) -> Map {
    match rule(pattern) {
        MergeRule::Logging => {
            let driver = |map: &Map| {
                map.get("driver")
                    .and_then(Node::as_scalar)
                    .map(|driver| driver.text.clone())
            };
            if driver(over).is_some_and(|later| driver(&base).is_some_and(|earlier| earlier != later)) {
                base.remove("options");
            }
        }
        MergeRule::HealthCheck => {
            if over.get("disable").is_some() {
                base.remove("test");
            }
            if over.get("test").is_some() {
                base.remove("disable");
            }
        }
        MergeRule::Source => {
            let sources = ["file", "environment", "content", "external", "driver"];
            if sources.iter().any(|source| over.get(source).is_some()) {
                for source in sources {
                    base.remove(source);
                }
            }
        }
        MergeRule::Backup => {
            let methods = ["stop", "live", "command"];
            if methods
                .iter()
                .any(|method| over.get(method).is_some_and(is_switched_on))
            {
                base.entries
                    .retain(|entry| !methods.contains(&entry.key.as_str()));
            }
        }
        MergeRule::Default
        | MergeRule::Replace
        | MergeRule::ByItemKey(_)
        | MergeRule::Ports
        | MergeRule::Routes => {}
    }
    base
}

fn is_switched_on(node: &Node) -> bool {
    node.tag != MergeTag::Reset && text_key(node).is_none_or(|text| parse_boolean(&text) != Ok(false))
}

fn merge_maps(base: Map, over: Map, pattern: &str, path: KeyPath<'_>, findings: &mut Findings) -> Map {
    let mut merged = base;
    let index: HashMap<String, usize> = merged
        .entries
        .iter()
        .enumerate()
        .map(|(position, entry)| (entry.key.clone(), position))
        .collect();
    for entry in over.entries {
        let Some(position) = index.get(&entry.key) else {
            merged.entries.push(entry);
            continue;
        };
        let existing = &mut merged.entries[*position];
        let earlier = std::mem::replace(&mut existing.value, Node::null_at(entry.span));
        let pattern = child_pattern(pattern, &entry.key);
        existing.value = merge_nodes(earlier, entry.value, &pattern, path.key(&entry.key), findings);
        existing.span = entry.span;
    }
    merged
}

/// Appends the items of `over` to `base`. If `rule` gives items a key, an item instead replaces the first
/// item of `base` that has the same key.
fn merge_lists(base: Vec<Node>, over: Vec<Node>, rule: MergeRule) -> Vec<Node> {
    let key: fn(&Node) -> Option<String> = match rule {
        MergeRule::ByItemKey(key) => key,
        MergeRule::Ports => port_key,
        MergeRule::Routes => route_key,
        MergeRule::Default
        | MergeRule::Replace
        | MergeRule::Logging
        | MergeRule::HealthCheck
        | MergeRule::Source
        | MergeRule::Backup => |_| None,
    };
    let mut merged = base;
    let mut position_by_key: HashMap<String, usize> = HashMap::new();
    for (position, item) in merged.iter().enumerate() {
        if let Some(key) = key(item) {
            position_by_key.entry(key).or_insert(position);
        }
    }
    for item in over {
        match key(&item).and_then(|key| position_by_key.get(&key)) {
            Some(position) if matches!(rule, MergeRule::Routes) => {
                merged[*position] = with_restrictions(item, &merged[*position]);
            }
            Some(position) => merged[*position] = item,
            None => merged.push(item),
        }
    }
    merged
}

/// Returns the route `over` with the `basic_auth` and `allow` of `base`, unless it sets or resets them.
fn with_restrictions(over: Node, base: &Node) -> Node {
    let earlier = base.as_map().filter(|_| base.tag != MergeTag::Reset);
    let restrictions = ["basic_auth", "allow"].map(|key| earlier?.entry(key));
    if over.tag != MergeTag::None || restrictions.iter().all(Option::is_none) {
        return over;
    }
    let mut route = match over.value {
        Value::Map(map) => map,
        Value::Scalar(ref short) => long_route(&over, short),
        Value::List(_) => return over,
    };
    for entry in restrictions.into_iter().flatten() {
        if route.entry(&entry.key).is_none() {
            route.entries.push(entry.clone());
        }
    }
    Node {
        span: over.span,
        tag: MergeTag::None,
        value: Value::Map(route),
    }
}

/// Converts `HOST[/PATH]:PORT`, the text of `node`, to the long syntax.
fn long_route(node: &Node, short: &Scalar) -> Map {
    let (location, port) = short.text.split_once(':').unwrap_or((&short.text, ""));
    let (host, path) = location
        .find('/')
        .map_or((location, "/"), |slash| location.split_at(slash));
    let entry = |(key, text): (&str, &str)| Entry {
        key: key.to_owned(),
        span: node.span,
        value: Node {
            span: node.span,
            tag: MergeTag::None,
            value: Value::Scalar(Scalar {
                text: text.to_owned(),
                ..short.clone()
            }),
        },
    };
    Map {
        entries: [("host", host), ("path", path), ("port", port)].map(entry).into(),
    }
}

fn text_key(node: &Node) -> Option<String> {
    node.as_scalar().map(|scalar| scalar.text.clone())
}

fn field(node: &Node, key: &str) -> Option<String> {
    text_key(node.as_map()?.get(key)?)
}

fn mount_key(node: &Node) -> Option<String> {
    let target = match text_key(node) {
        Some(text) => short_syntax::mount(&text)?.target,
        None => field(node, "target")?,
    };
    Some(target.trim_end_matches('/').to_owned())
}

/// Identifies a secret or config reference by its target, which defaults to its source name.
fn reference_key(node: &Node) -> Option<String> {
    text_key(node)
        .or_else(|| field(node, "target"))
        .or_else(|| field(node, "source"))
}

fn device_key(node: &Node) -> Option<String> {
    match text_key(node) {
        Some(text) => short_syntax::device(&text).map(|(_, container, _)| container.to_owned()),
        None => field(node, "target").or_else(|| field(node, "source")),
    }
}

/// Identifies a route by its host and path.
fn route_key(node: &Node) -> Option<String> {
    let location = match text_key(node) {
        Some(text) => text.split(':').next()?.to_owned(),
        None => field(node, "host")? + &field(node, "path").unwrap_or_default(),
    };
    parse_location(&location).ok().map(|(host, path)| host + &path)
}

fn tmpfs_key(node: &Node) -> Option<String> {
    text_key(node).map(|text| text.split(':').next().unwrap_or_default().to_owned())
}

fn file_key(node: &Node) -> Option<String> {
    text_key(node).or_else(|| field(node, "path"))
}

/// Identifies a port by host IP, published port and protocol. A published port maps to one container port, so
/// a later entry replaces an earlier one. If the cluster chooses the published port, the target port is used
/// instead.
fn port_key(node: &Node) -> Option<String> {
    let port = match text_key(node) {
        Some(text) => short_syntax::port(&text),
        None => short_syntax::ShortPort {
            host_ip: field(node, "host_ip").unwrap_or_default(),
            published: field(node, "published").unwrap_or_default(),
            target: field(node, "target")?,
            protocol: field(node, "protocol")
                .unwrap_or_else(|| "tcp".to_owned())
                .to_ascii_lowercase(),
        },
    };
    let target = if port.published.is_empty() {
        port.target
    } else {
        String::new()
    };
    Some(format!(
        "{} {} {target} {}",
        port.host_ip, port.published, port.protocol
    ))
}

#[cfg(test)]
mod tests;
