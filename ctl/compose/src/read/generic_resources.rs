//! Reads requests for generic resources, such as GPUs, that each task uses exclusively: `gpus:`, and
//! `devices:` and `generic_resources:` under `reservations:`.

use shoal_proto::spec::generic::{self, Quantity, ResourceRequest, ResourceRequests};
use shoal_proto::value::InvalidValue;
use shoal_text::values::GPU;

use super::{ModelReader, Section};
use crate::yaml::key_path::KeyPath;
use crate::yaml::tree::Node;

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

/// A resource kind and the request for it.
type Request = (String, ResourceRequest);

/// Reads all requests of a service. `gpus:` is `all`, a count, or a list in the syntax of `devices:`.
pub(super) fn read(
    reader: &mut ModelReader<'_>,
    service: &Section<'_, '_>,
    reservations: &Section<'_, '_>,
) -> ResourceRequests {
    let mut requests = ResourceRequests::new();
    // The lists are read only for the side effect of `add`, which records each request.
    reader.list(reservations, "devices", |reader, item, path| {
        let request = read_device(reader, item, path)?;
        add(reader, item, path, &mut requests, request)
    });
    reader.list(reservations, "generic_resources", |reader, item, path| {
        let request = read_discrete_resource(reader, item, path)?;
        add(reader, item, path, &mut requests, request)
    });
    let Some((node, path)) = service.get("gpus") else {
        return requests;
    };
    if node.as_list().is_some() {
        reader.list_of(node, path, |reader, item, path| {
            let request = read_device(reader, item, path)?;
            add(reader, item, path, &mut requests, request)
        });
    } else if let Some(count) = reader.parse(service, "gpus", quantity) {
        let request = (GPU.to_owned(), ResourceRequest::new(count));
        add(reader, node, path, &mut requests, request);
    }
    requests
}

fn quantity(text: &str) -> Result<Quantity, InvalidValue> {
    match text {
        "all" | "-1" => Ok(Quantity::All),
        text => text
            .parse()
            .ok()
            .filter(|count| *count > 0)
            .map(Quantity::Count)
            .ok_or_else(|| {
                InvalidValue(format!(
                    "invalid count {text:?}; expected a positive integer or all"
                ))
            }),
    }
}

/// Reads one item of `devices:` or `gpus:`. Without `count:` or `device_ids:`, it requests all devices.
fn read_device(reader: &mut ModelReader<'_>, item: &Node, path: KeyPath<'_>) -> Option<Request> {
    let section = reader.as_section(item, path)?;
    let count = reader.parse_spanned(&section, "count", quantity);
    let names = reader.texts(&section, "device_ids");
    let capabilities = reader.texts(&section, "capabilities");
    let options = reader.text_map(&section, "options");
    let driver = reader.text(&section, "driver").unwrap_or_default();
    let quantity = match count {
        Some(count) if !names.is_empty() => {
            let message = "count and device_ids are mutually exclusive; keep one of them";
            return reader.reject(count.span, path, message);
        }
        Some(count) => count.value,
        None if names.is_empty() => Quantity::All,
        None => Quantity::Specific(names),
    };
    let Some(kind) = kind_of(&capabilities) else {
        let message = "capabilities must name one kind of generic resource, such as [gpu]";
        return reader.reject(item.span, path, message);
    };
    let extra_capabilities = capabilities
        .into_iter()
        .filter(|capability| !capability.eq_ignore_ascii_case(&kind));
    let request = ResourceRequest {
        quantity,
        driver,
        capabilities: extra_capabilities.collect(),
        options,
    };
    Some((kind, request))
}

/// Returns the resource kind that the capabilities imply, or `None` if they are ambiguous. An empty list
/// means `gpu`.
fn kind_of(capabilities: &[String]) -> Option<String> {
    let is_gpu_capability =
        |capability: &String| GPU_CAPABILITIES.contains(&capability.to_ascii_lowercase().as_str());
    let is_gpu = |capability: &String| capability.eq_ignore_ascii_case(GPU);
    match capabilities {
        list if list.iter().any(is_gpu) || list.iter().all(is_gpu_capability) => Some(GPU.to_owned()),
        [capability] => Some(capability.to_ascii_lowercase()),
        _ => None,
    }
}

fn read_discrete_resource(reader: &mut ModelReader<'_>, item: &Node, path: KeyPath<'_>) -> Option<Request> {
    let section = reader.as_section(item, path)?;
    let Some(spec) = reader.section(&section, "discrete_resource_spec") else {
        let message = "expected discrete_resource_spec: with kind: and value:";
        return reader.reject(item.span, path, message);
    };
    let count = reader.parse(&spec, "value", |text| match text {
        "0" => Ok(None),
        _ => quantity(text).map(Some),
    });
    if count == Some(None) {
        reader.warning(item.span, path, "is ignored: a value of 0 reserves nothing");
        return None;
    }
    let Some(kind) = reader.text(&spec, "kind") else {
        return reader.reject(item.span, path, "expected kind:, such as gpu");
    };
    // `parse` reports an invalid value, but not a missing one.
    if spec.map.get("value").is_none() {
        reader.error(item.span, path, "expected value: with a count");
    }
    Some((kind, ResourceRequest::new(count??)))
}

/// Validates and records a request. A second request for the same kind is an error, because it is unclear
/// whether the counts should be added or compared.
fn add(
    reader: &mut ModelReader<'_>,
    node: &Node,
    path: KeyPath<'_>,
    requests: &mut ResourceRequests,
    (kind, request): Request,
) -> Option<()> {
    let checked = generic::parse_kind(&kind).and_then(|kind| request.quantity.validate(&kind).map(|()| kind));
    let message = match checked {
        Ok(kind) if requests.contains_key(&kind) => format!("{kind} is requested twice; keep one entry"),
        Ok(kind) => {
            requests.insert(kind, request);
            return Some(());
        }
        Err(error) => error.to_string(),
    };
    reader.reject(node.span, path, message)
}
