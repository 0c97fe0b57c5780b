//! Wire conversions for generic resources: those that nodes advertise and those that tasks request.

use std::collections::BTreeMap;

use super::checks::{map, required, text, texts};
use super::{At as _, Invalid};
use crate::generic::{self, InvalidThings, KINDS_MAX, Portion, Quantity, Things, Wish, Wishes};
use crate::wire::{self, Nothing, generic_wish};

impl From<InvalidThings> for Invalid {
    fn from(error: InvalidThings) -> Self {
        Self::new("", error.to_string())
    }
}

pub(super) fn things_out(things: &Things) -> wire::GenericResources {
    let kinds = things.iter().map(|(kind, portion)| {
        let (count, names) = match portion {
            Portion::Count(count) => (*count, Vec::new()),
            Portion::Named(names) => (0, names.clone()),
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

pub(super) fn things_in(things: wire::GenericResources) -> Result<Things, Invalid> {
    by_kind(things.kinds, |one| {
        let portion = match (one.count, one.names) {
            (count, names) if names.is_empty() => Portion::Count(count),
            (0, names) => Portion::Named(names),
            _ => {
                return Err(Invalid::new(
                    "names",
                    "are there beside a count: one of them counts",
                ));
            }
        };
        let kind = generic::kind(&one.kind).at("kind")?;
        portion.check(&kind)?;
        Ok((kind, portion))
    })
    .at("kinds")
}

pub(super) fn wishes_out(wishes: &Wishes) -> Vec<wire::GenericWish> {
    let out = wishes.iter().map(|(kind, wish)| wire::GenericWish {
        kind: kind.clone(),
        quantity: Some(match &wish.quantity {
            Quantity::Count(count) => generic_wish::Quantity::Count(*count),
            Quantity::All => generic_wish::Quantity::All(Nothing {}),
            Quantity::These(names) => generic_wish::Quantity::These(wire::StringList {
                values: names.clone(),
            }),
        }),
        driver: wish.driver.clone(),
        capabilities: wish.capabilities.clone(),
        options: wish.options.clone(),
    });
    out.collect()
}

pub(super) fn wishes_in(wishes: Vec<wire::GenericWish>) -> Result<Wishes, Invalid> {
    by_kind(wishes, |one| {
        let quantity = match required(one.quantity, "quantity")? {
            generic_wish::Quantity::Count(count) => Quantity::Count(count),
            generic_wish::Quantity::All(_) => Quantity::All,
            generic_wish::Quantity::These(names) => Quantity::These(names.values),
        };
        let kind = generic::kind(&one.kind).at("kind")?;
        quantity.check(&kind)?;
        let wish = Wish {
            quantity,
            driver: text(one.driver, "driver")?,
            capabilities: texts(one.capabilities, "capabilities")?,
            options: map(one.options, "options")?,
        };
        Ok((kind, wish))
    })
    .at("generic")
}

/// Converts a list into a map keyed by resource kind. Rejects duplicate kinds and too many kinds.
fn by_kind<W, D>(
    list: Vec<W>,
    convert: impl Fn(W) -> Result<(String, D), Invalid>,
) -> Result<BTreeMap<String, D>, Invalid> {
    if list.len() > KINDS_MAX {
        let why = format!("holds {} kinds: at most {KINDS_MAX} are taken", list.len());
        return Err(Invalid::new("", why));
    }
    let mut out = BTreeMap::new();
    for (at, one) in list.into_iter().enumerate() {
        let (kind, value) = convert(one).at(&format!("[{at}]"))?;
        if out.contains_key(&kind) {
            return Err(Invalid::new(format!("[{at}]"), format!("{kind} is named twice")));
        }
        out.insert(kind, value);
    }
    Ok(out)
}
