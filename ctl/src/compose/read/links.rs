//! Reads `links:`. Services on a shared network resolve each other without links, so a plain link only sets
//! the start order. A `service:alias` link also adds the alias on every network that both services use.

use std::collections::BTreeSet;

use super::{ModelReader, Section};
use crate::compose::model::{
    ComposeModel, Dependency, DependencyCondition, NetworkAttachment, Requirement, Service, Spanned,
};
use crate::compose::source::SourceSpan;

/// The network for services without a `networks:` key.
const DEFAULT_NETWORK: &str = "default";

/// Converts each link into a dependency and network aliases.
pub(super) fn apply(reader: &mut ModelReader<'_>, root: &Section<'_, '_>, model: &mut ComposeModel) {
    let Some(services) = reader.section(root, "services") else {
        return;
    };
    for entry in &services.map.entries {
        let Some(map) = entry.value.as_map().filter(|map| map.get("links").is_some()) else {
            continue;
        };
        let path = services.path.key(&entry.key);
        let service = Section { map, path };
        for link in reader.spanned_texts(&service, "links") {
            let path = path.key("links");
            if reader.findings.is_full() {
                return;
            }
            let name = link.value.split(':').next().unwrap_or_default();
            add_start_dependency(model, &entry.key, name, link.span);
            match link.value.split_once(':').filter(|(name, alias)| name != alias) {
                None => reader.warning(
                    link.span,
                    path,
                    "links are not needed: services on the same network can reach each other by name",
                ),
                Some((name, alias)) => match add_alias(model, &entry.key, name, alias) {
                    Ok(networks) => {
                        let message =
                            format!("the alias {alias} for {name} is visible to every service on {networks}");
                        reader.warning(link.span, path, message);
                    }
                    Err(message) => {
                        reader.warning(link.span, path, format!("{message}; the link is ignored"))
                    }
                },
            }
        }
    }
}

/// Adds an optional dependency of `from` on `name`, unless one is already declared or it would create a
/// cycle.
fn add_start_dependency(model: &mut ComposeModel, from: &str, name: &str, span: SourceSpan) {
    if !model.services.contains_key(name) || depends_transitively(model, name, from) {
        return;
    }
    if let Some(service) = model.services.get_mut(from) {
        let dependency = Dependency {
            condition: DependencyCondition::Started,
            requirement: Requirement::Optional,
            restart: false,
        };
        let entry = service.depends_on.entry(name.to_owned());
        entry.or_insert(Spanned {
            value: dependency,
            span,
        });
    }
}

/// Returns whether `name` depends on `other`, directly or transitively.
fn depends_transitively(model: &ComposeModel, name: &str, other: &str) -> bool {
    let (mut pending, mut seen) = (vec![name], BTreeSet::new());
    while let Some(name) = pending.pop() {
        if name == other {
            return true;
        }
        if let Some(service) = model.services.get(name).filter(|_| seen.insert(name)) {
            pending.extend(service.depends_on.keys().map(String::as_str));
        }
    }
    false
}

/// Adds `alias` to the service `name` on every network that it shares with `from`. Returns the network names,
/// formatted for a message.
fn add_alias(model: &mut ComposeModel, from: &str, name: &str, alias: &str) -> Result<String, String> {
    let Some(source_networks) = model.services.get(from).map(networks) else {
        // Links of an inactive service have no effect.
        return Ok("no network".to_owned());
    };
    let Some(linked) = model.services.get_mut(name) else {
        return Err(format!("{name} is not an active service"));
    };
    let span = linked.span;
    let shared: Vec<String> = source_networks.intersection(&networks(linked)).cloned().collect();
    if shared.is_empty() {
        return Err(format!("{from} and {name} do not share a network"));
    }
    for network in &shared {
        let attachment = linked.networks.entry(network.clone()).or_insert_with(|| Spanned {
            value: NetworkAttachment::default(),
            span,
        });
        attachment.value.aliases.push(alias.to_owned());
    }
    Ok(shared.join(" and "))
}

fn networks(service: &Service) -> BTreeSet<String> {
    if service.network_mode.is_some() {
        return BTreeSet::new();
    }
    if service.networks.is_empty() {
        return BTreeSet::from([DEFAULT_NETWORK.to_owned()]);
    }
    service.networks.keys().cloned().collect()
}
