//! Reads requests for generic resources, such as GPUs, that each task uses exclusively: `gpus:`, and
//! `devices:` and `generic_resources:` under `reservations:`.

use std::collections::BTreeMap;

use shoal_proto::spec::generic::{self, Quantity, ResourceRequest, ResourceRequests};

use super::{ModelReader, Section};
use crate::compose::yaml::key_path::KeyPath;
use crate::compose::yaml::tree::Node;

const GPU: &str = "gpu";

/// GPU driver capabilities. Nodes advertise all of them as the resource kind `gpu`.
const GPU_CAPABILITIES: [&str; 9] = [
    "nvidia",
    "nvidia-compute",
    "compute",
    "compat32",
    "display",
    "graphics",
    "ngx",
    "utility",
    "video",
];

/// Reads `devices:` and `generic_resources:` under `reservations:`.
pub(super) fn read_reservations(
    reader: &mut ModelReader<'_>,
    reservations: &Section<'_, '_>,
    requests: &mut ResourceRequests,
) {
    let devices = reader.items(reservations, "devices");
    for (index, item) in devices.iter().enumerate() {
        read_device(
            reader,
            item,
            reservations.path.key("devices").item(index),
            requests,
        );
    }
    let resources = reader.items(reservations, "generic_resources");
    for (index, item) in resources.iter().enumerate() {
        let path = reservations.path.key("generic_resources");
        read_discrete_resource(reader, item, path.item(index), requests);
    }
}

/// Reads `gpus: all`, `gpus: 2`, or a list in the syntax of `devices:`.
pub(super) fn read_gpus(
    reader: &mut ModelReader<'_>,
    service: &Section<'_, '_>,
    requests: &mut ResourceRequests,
) {
    let Some((node, path)) = service.get("gpus").filter(|(node, _)| !node.is_null()) else {
        return;
    };
    if let Some(items) = node.as_list() {
        for (index, item) in items.iter().enumerate() {
            read_device(reader, item, path.item(index), requests);
        }
        return;
    }
    let count = reader.parse_key(service, "gpus", quantity);
    if let Some(count) = count {
        add_request(
            reader,
            (node, path),
            requests,
            (GPU.to_owned(), ResourceRequest::new(count.value)),
        );
    }
}

fn quantity(text: &str) -> Result<Quantity, String> {
    match text {
        "all" | "-1" => Ok(Quantity::All),
        text => text
            .parse()
            .ok()
            .filter(|count| *count > 0)
            .map(Quantity::Count)
            .ok_or_else(|| format!("invalid count {text:?}; expected a positive integer or all")),
    }
}

fn read_device(
    reader: &mut ModelReader<'_>,
    item: &Node,
    path: KeyPath<'_>,
    requests: &mut ResourceRequests,
) {
    let Some(section) = reader.as_section(item, path) else {
        return;
    };
    let count = reader.parse_key(&section, "count", quantity);
    let names = reader.texts(&section, "device_ids");
    let capabilities = reader.texts(&section, "capabilities");
    let options = reader.text_map(&section, "options");
    let driver = reader.text(&section, "driver").unwrap_or_default();
    let quantity = match count {
        Some(count) if !names.is_empty() => {
            let message = "count and device_ids are mutually exclusive; keep one of them";
            return reader.error(count.span, path, message);
        }
        Some(count) => count.value,
        None if names.is_empty() => Quantity::All,
        None => Quantity::Specific(names),
    };
    let Some(kind) = kind_of(&capabilities) else {
        let message = "capabilities must name one kind of generic resource, such as [gpu]";
        return reader.error(item.span, path, message);
    };
    let others = capabilities
        .into_iter()
        .filter(|capability| !capability.eq_ignore_ascii_case(&kind));
    let request = ResourceRequest {
        quantity,
        driver,
        capabilities: others.collect(),
        options,
    };
    add_request(reader, (item, path), requests, (kind, request));
}

/// Returns the resource kind that the capabilities imply, or `None` if they are ambiguous. An empty list
/// means `gpu`.
fn kind_of(capabilities: &[String]) -> Option<String> {
    let is_gpu_capability =
        |capability: &String| GPU_CAPABILITIES.contains(&capability.to_ascii_lowercase().as_str());
    let is_gpu = |capability: &String| capability.eq_ignore_ascii_case(GPU);
    match capabilities {
        all if all.iter().any(is_gpu) || all.iter().all(is_gpu_capability) => Some(GPU.to_owned()),
        [capability] => Some(capability.to_ascii_lowercase()),
        _ => None,
    }
}

fn read_discrete_resource(
    reader: &mut ModelReader<'_>,
    item: &Node,
    path: KeyPath<'_>,
    requests: &mut ResourceRequests,
) {
    let Some(section) = reader.as_section(item, path) else {
        return;
    };
    let Some(spec) = reader.section(&section, "discrete_resource_spec") else {
        return reader.error(
            item.span,
            path,
            "expected discrete_resource_spec: with kind: and value:",
        );
    };
    let count = reader.parse_key(&spec, "value", quantity);
    let kind = reader.text(&spec, "kind");
    match (kind, count) {
        (Some(kind), Some(count)) => add_request(
            reader,
            (item, path),
            requests,
            (kind, ResourceRequest::new(count.value)),
        ),
        (None, _) => reader.error(item.span, path, "expected kind:, such as gpu"),
        // `parse_key` reports an invalid value, but not a missing one.
        (_, None) if spec.get("value").is_none() => {
            reader.error(item.span, path, "expected value: with a count");
        }
        (_, None) => {}
    }
}

/// Validates and records a request. A second request for the same kind is an error, because it is unclear
/// whether the counts should be added or compared.
fn add_request(
    reader: &mut ModelReader<'_>,
    (node, path): (&Node, KeyPath<'_>),
    requests: &mut BTreeMap<String, ResourceRequest>,
    (kind, request): (String, ResourceRequest),
) {
    let checked = generic::kind(&kind).and_then(|kind| request.quantity.validate(&kind).map(|()| kind));
    match checked {
        Ok(kind) if requests.contains_key(&kind) => {
            let message = format!("{kind} is requested twice; keep one entry");
            reader.error(node.span, path, message);
        }
        Ok(kind) => drop(requests.insert(kind, request)),
        Err(error) => reader.error(node.span, path, error.to_string()),
    }
}
