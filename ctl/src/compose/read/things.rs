//! Reads requests for generic resources, such as GPUs, that each task uses exclusively: `gpus:`, and
//! `devices:` and `generic_resources:` under `reservations:`.

use std::collections::BTreeMap;

use shoal_proto::generic::{self, Quantity, Wish, Wishes};

use super::{Reader, Section};
use crate::compose::path::Path;
use crate::compose::tree::Node;

const GPU: &str = "gpu";

/// GPU driver capabilities. Nodes advertise all of them as the resource kind `gpu`.
const ABILITIES: [&str; 9] = [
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
pub(super) fn reserved(reader: &mut Reader<'_>, reservations: &Section<'_, '_>, wishes: &mut Wishes) {
    let devices = reader.items(reservations, "devices");
    for (index, item) in devices.iter().enumerate() {
        device(reader, item, reservations.path.key("devices").item(index), wishes);
    }
    let counted = reader.items(reservations, "generic_resources");
    for (index, item) in counted.iter().enumerate() {
        let path = reservations.path.key("generic_resources");
        counted_kind(reader, item, path.item(index), wishes);
    }
}

/// Reads `gpus: all`, `gpus: 2`, or a list in the syntax of `devices:`.
pub(super) fn gpus(reader: &mut Reader<'_>, service: &Section<'_, '_>, wishes: &mut Wishes) {
    let Some((node, path)) = service.at("gpus").filter(|(node, _)| !node.is_null()) else {
        return;
    };
    if let Some(items) = node.as_list() {
        for (index, item) in items.iter().enumerate() {
            device(reader, item, path.item(index), wishes);
        }
        return;
    }
    let count = reader.parsed(service, "gpus", quantity);
    if let Some(count) = count {
        add(
            reader,
            (node, path),
            wishes,
            (GPU.to_owned(), Wish::of(count.value)),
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
            .ok_or_else(|| format!("{text:?} is not how many; expected a number from 1 on, or all")),
    }
}

fn device(reader: &mut Reader<'_>, item: &Node, path: Path<'_>, wishes: &mut Wishes) {
    let Some(section) = reader.as_section(item, path) else {
        return;
    };
    let count = reader.parsed(&section, "count", quantity);
    let names = reader.texts(&section, "device_ids");
    let capabilities = reader.texts(&section, "capabilities");
    let options = reader.text_map(&section, "options");
    let driver = reader.text(&section, "driver").unwrap_or_default();
    let quantity = match count {
        Some(count) if !names.is_empty() => {
            let message = "count and device_ids exclude each other; keep one of them";
            return reader.error(count.place, path, message);
        }
        Some(count) => count.value,
        None if names.is_empty() => Quantity::All,
        None => Quantity::These(names),
    };
    let Some(kind) = kind_of(&capabilities) else {
        let message = "capabilities must name one kind of things that nodes lend, such as [gpu]";
        return reader.error(item.place, path, message);
    };
    let others = capabilities
        .into_iter()
        .filter(|one| !one.eq_ignore_ascii_case(&kind));
    let wish = Wish {
        quantity,
        driver,
        capabilities: others.collect(),
        options,
    };
    add(reader, (item, path), wishes, (kind, wish));
}

/// Returns the resource kind that the capabilities imply, or `None` if they are ambiguous. An empty list
/// means `gpu`.
fn kind_of(capabilities: &[String]) -> Option<String> {
    let is_ability = |one: &String| ABILITIES.contains(&one.to_ascii_lowercase().as_str());
    let named = |one: &String| one.eq_ignore_ascii_case(GPU);
    match capabilities {
        all if all.iter().any(named) || all.iter().all(is_ability) => Some(GPU.to_owned()),
        [one] => Some(one.to_ascii_lowercase()),
        _ => None,
    }
}

fn counted_kind(reader: &mut Reader<'_>, item: &Node, path: Path<'_>, wishes: &mut Wishes) {
    let Some(section) = reader.as_section(item, path) else {
        return;
    };
    let Some(spec) = reader.section(&section, "discrete_resource_spec") else {
        return reader.error(
            item.place,
            path,
            "expected discrete_resource_spec: with kind: and value:",
        );
    };
    let count = reader.parsed(&spec, "value", quantity);
    let kind = reader.text(&spec, "kind");
    match (kind, count) {
        (Some(kind), Some(count)) => add(reader, (item, path), wishes, (kind, Wish::of(count.value))),
        (None, _) => reader.error(item.place, path, "expected kind:, such as gpu"),
        // `parsed` reports an invalid value, but not a missing one.
        (_, None) if spec.at("value").is_none() => {
            reader.error(item.place, path, "expected value:, how many");
        }
        (_, None) => {}
    }
}

/// Validates and records a request. A second request for the same kind is an error, because it is unclear
/// whether the counts should be added or compared.
fn add(
    reader: &mut Reader<'_>,
    (node, path): (&Node, Path<'_>),
    wishes: &mut BTreeMap<String, Wish>,
    (kind, wish): (String, Wish),
) {
    let checked = generic::kind(&kind).and_then(|kind| wish.quantity.check(&kind).map(|()| kind));
    match checked {
        Ok(kind) if wishes.contains_key(&kind) => {
            let message = format!("{kind} is asked for twice; keep one entry");
            reader.error(node.place, path, message);
        }
        Ok(kind) => drop(wishes.insert(kind, wish)),
        Err(error) => reader.error(node.place, path, error.to_string()),
    }
}
