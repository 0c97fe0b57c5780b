//! Reads `links:`. Services on a shared network resolve each other without links, so a plain link only sets
//! the start order. A `service:alias` link also adds the alias on every network that both services use.

use std::collections::BTreeSet;

use shoal_proto::spec::dependency::{Condition, Dependency};
use shoal_proto::value::InvalidValue;

use super::{ModelReader, Section};
use crate::model::{ComposeModel, NetworkAttachment, Service};
use crate::source::SourceSpan;

/// Converts each link into a dependency and network aliases.
pub(super) fn apply(reader: &mut ModelReader<'_>, root: &Section<'_, '_>, model: &mut ComposeModel) {
    let services = reader.section_or_empty(root, "services");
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
            let message = match link.value.split_once(':').filter(|(name, alias)| name != alias) {
                None => "links are not needed: services on the same network can reach each other by name"
                    .to_owned(),
                Some((name, alias)) => match add_alias(model, &entry.key, name, alias) {
                    Ok(networks) => {
                        format!("the alias {alias} for {name} is visible to every service on {networks}")
                    }
                    Err(message) => format!("{message}; the link is ignored"),
                },
            };
            reader.warning(link.span, path, message);
        }
    }
}

/// Adds an optional dependency of `service_name` on `linked`, unless one is already declared or it would
/// create a cycle.
fn add_start_dependency(model: &mut ComposeModel, service_name: &str, linked: &str, span: SourceSpan) {
    if !model.services.contains_key(linked) || depends_transitively(model, linked, service_name) {
        return;
    }
    if let Some(service) = model.services.get_mut(service_name) {
        let mut dependency = Dependency::on(linked, Condition::Started);
        dependency.required = false;
        let entry = service.depends_on.entry(linked.to_owned());
        entry.or_insert(span.wrap(dependency));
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
fn add_alias(model: &mut ComposeModel, from: &str, name: &str, alias: &str) -> Result<String, InvalidValue> {
    let Some(source_networks) = model.services.get(from).map(networks) else {
        // Links of an inactive service have no effect.
        return Ok("no network".to_owned());
    };
    let Some(linked) = model.services.get_mut(name) else {
        return Err(InvalidValue(format!("{name} is not an active service")));
    };
    let span = linked.span;
    let shared: Vec<String> = source_networks.intersection(&networks(linked)).cloned().collect();
    if shared.is_empty() {
        return Err(InvalidValue(format!("{from} and {name} do not share a network")));
    }
    for network in &shared {
        let entry = linked.networks.entry(network.clone());
        let attachment = entry.or_insert(span.wrap(NetworkAttachment::default()));
        attachment.value.aliases.push(alias.to_owned());
    }
    Ok(shared.join(" and "))
}

fn networks(service: &Service) -> BTreeSet<String> {
    service.network_keys().map(str::to_owned).collect()
}
