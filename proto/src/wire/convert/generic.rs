//! Wire conversions for generic resources: those that nodes advertise and those that tasks request.

use std::collections::BTreeMap;

use super::checks::{map, required, strings, text};
use super::{FieldContext as _, InvalidField};
use crate::spec::generic::{
    self, GenericResourceError, GenericResources, KINDS_MAX, Quantity, ResourceAmount, ResourceRequest,
    ResourceRequests,
};
use crate::wire::{self, Nothing, generic_wish};

impl From<GenericResourceError> for InvalidField {
    fn from(error: GenericResourceError) -> Self {
        Self::new("", error.to_string())
    }
}

pub(super) fn resources_to_wire(resources: &GenericResources) -> wire::GenericResources {
    let kinds = resources.iter().map(|(kind, amount)| {
        let (count, names) = match amount {
            ResourceAmount::Count(count) => (*count, Vec::new()),
            ResourceAmount::Named(names) => (0, names.clone()),
        };
        wire::GenericResource {
            kind: kind.clone(),
            count,
            names,
        }
    });
    wire::GenericResources {
        kinds: kinds.collect(),
    }
}

pub(super) fn resources_from_wire(
    resources: wire::GenericResources,
) -> Result<GenericResources, InvalidField> {
    by_kind(resources.kinds, |entry| {
        let amount = match (entry.count, entry.names) {
            (count, names) if names.is_empty() => ResourceAmount::Count(count),
            (0, names) => ResourceAmount::Named(names),
            _ => {
                return Err(InvalidField::new(
                    "names",
                    "cannot be combined with a count: set only one of them",
                ));
            }
        };
        let kind = generic::kind(&entry.kind).in_field("kind")?;
        amount.validate(&kind)?;
        Ok((kind, amount))
    })
    .in_field("kinds")
}

pub(super) fn requests_to_wire(requests: &ResourceRequests) -> Vec<wire::GenericWish> {
    let out = requests.iter().map(|(kind, request)| wire::GenericWish {
        kind: kind.clone(),
        quantity: Some(match &request.quantity {
            Quantity::Count(count) => generic_wish::Quantity::Count(*count),
            Quantity::All => generic_wish::Quantity::All(Nothing {}),
            Quantity::Specific(names) => generic_wish::Quantity::These(wire::StringList {
                values: names.clone(),
            }),
        }),
        driver: request.driver.clone(),
        capabilities: request.capabilities.clone(),
        options: request.options.clone(),
    });
    out.collect()
}

pub(super) fn requests_from_wire(requests: Vec<wire::GenericWish>) -> Result<ResourceRequests, InvalidField> {
    by_kind(requests, |entry| {
        let quantity = match required(entry.quantity, "quantity")? {
            generic_wish::Quantity::Count(count) => Quantity::Count(count),
            generic_wish::Quantity::All(_) => Quantity::All,
            generic_wish::Quantity::These(names) => Quantity::Specific(names.values),
        };
        let kind = generic::kind(&entry.kind).in_field("kind")?;
        quantity.validate(&kind)?;
        let request = ResourceRequest {
            quantity,
            driver: text(entry.driver, "driver")?,
            capabilities: strings(entry.capabilities, "capabilities")?,
            options: map(entry.options, "options")?,
        };
        Ok((kind, request))
    })
    .in_field("generic")
}

/// Converts a list into a map keyed by resource kind. Rejects duplicate kinds and too many kinds.
fn by_kind<W, D>(
    list: Vec<W>,
    convert: impl Fn(W) -> Result<(String, D), InvalidField>,
) -> Result<BTreeMap<String, D>, InvalidField> {
    if list.len() > KINDS_MAX {
        let problem = format!("has {} kinds: the limit is {KINDS_MAX}", list.len());
        return Err(InvalidField::new("", problem));
    }
    let mut out = BTreeMap::new();
    for (index, entry) in list.into_iter().enumerate() {
        let (kind, value) = convert(entry).in_field(&format!("[{index}]"))?;
        if out.contains_key(&kind) {
            return Err(InvalidField::new(
                format!("[{index}]"),
                format!("{kind} is listed twice"),
            ));
        }
        out.insert(kind, value);
    }
    Ok(out)
}
