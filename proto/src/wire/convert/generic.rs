//! Wire conversions for generic resources: those that nodes advertise and those that tasks request. The
//! schema calls a request `GenericWish`.

use std::collections::BTreeMap;

use super::checks::required;
use super::field::Convert;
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

impl Convert<wire::GenericResources> for GenericResources {
    fn to_wire(&self) -> wire::GenericResources {
        let kinds = self.iter().map(|(kind, amount)| {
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

    fn from_wire(resources: wire::GenericResources, field: &str) -> Result<Self, InvalidField> {
        by_kind(resources.kinds, |entry| {
            let amount = match (entry.count, entry.names) {
                (count, names) if names.is_empty() => ResourceAmount::Count(count),
                (0, names) => ResourceAmount::Named(names),
                _ => {
                    let problem = "cannot be combined with a count: set only one of them";
                    return Err(InvalidField::new("names", problem));
                }
            };
            let kind = generic::parse_kind(&entry.kind).in_field("kind")?;
            amount.validate(&kind)?;
            Ok((kind, amount))
        })
        .in_field("kinds")
        .in_field(field)
    }
}

/// An empty set of resources is sent as an absent message.
impl Convert<Option<wire::GenericResources>> for GenericResources {
    fn to_wire(&self) -> Option<wire::GenericResources> {
        (!self.is_empty()).then(|| self.to_wire())
    }

    fn from_wire(resources: Option<wire::GenericResources>, field: &str) -> Result<Self, InvalidField> {
        Self::from_wire(resources.unwrap_or_default(), field)
    }
}

impl Convert<Vec<wire::GenericWish>> for ResourceRequests {
    fn to_wire(&self) -> Vec<wire::GenericWish> {
        let requests = self.iter().map(|(kind, request)| wire::GenericWish {
            kind: kind.clone(),
            quantity: Some(match &request.quantity {
                Quantity::Count(count) => generic_wish::Quantity::Count(*count),
                Quantity::All => generic_wish::Quantity::All(Nothing {}),
                Quantity::Specific(names) => generic_wish::Quantity::These(names.to_wire()),
            }),
            driver: request.driver.clone(),
            capabilities: request.capabilities.clone(),
            options: request.options.clone(),
        });
        requests.collect()
    }

    fn from_wire(requests: Vec<wire::GenericWish>, field: &str) -> Result<Self, InvalidField> {
        by_kind(requests, |entry| {
            let quantity = match required(entry.quantity, "quantity")? {
                generic_wish::Quantity::Count(count) => Quantity::Count(count),
                generic_wish::Quantity::All(_) => Quantity::All,
                generic_wish::Quantity::These(names) => Quantity::Specific(names.values),
            };
            let kind = generic::parse_kind(&entry.kind).in_field("kind")?;
            quantity.validate(&kind)?;
            let request = ResourceRequest {
                quantity,
                driver: Convert::from_wire(entry.driver, "driver")?,
                capabilities: Convert::from_wire(entry.capabilities, "capabilities")?,
                options: Convert::from_wire(entry.options, "options")?,
            };
            Ok((kind, request))
        })
        .in_field(field)
    }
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
    let mut map = BTreeMap::new();
    for (index, entry) in list.into_iter().enumerate() {
        let (kind, value) = convert(entry).map_err(|error| error.at_index(index))?;
        if map.contains_key(&kind) {
            return Err(InvalidField::new("", format!("{kind} is listed twice")).at_index(index));
        }
        map.insert(kind, value);
    }
    Ok(map)
}
