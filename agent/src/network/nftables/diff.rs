//! Computes the nftables transactions that turn an observed table into the desired one.
//!
//! Adding or removing an endpoint changes one or two elements and one rule, regardless of the size of the
//! table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::network::model::nft::{Elements, NftChange, ObservedRuleset, POOL, Ruleset, SetType};

/// Returns at most two transactions. The first adds and updates objects, and the second deletes unused ones.
/// Old kernels cannot delete a chain in the transaction that removes its last reference.
pub(crate) fn difference(
    desired: Option<&Ruleset>,
    observed: Option<&ObservedRuleset>,
) -> Vec<Vec<NftChange>> {
    let Some(desired) = desired else {
        return Vec::from_iter(observed.map(|_| vec![NftChange::RemoveTable]));
    };
    let empty = ObservedRuleset::default();
    let mut updates = Vec::new();
    let observed = match observed {
        Some(observed) if is_compatible(desired, observed) => observed,
        Some(_) => {
            // Another version or an administrator declared the table differently. Recreate it atomically.
            updates.extend([NftChange::RemoveTable, NftChange::AddTable]);
            &empty
        }
        None => {
            updates.push(NftChange::AddTable);
            &empty
        }
    };
    declare(&mut updates, desired, observed);
    elements(&mut updates, desired, observed);
    let mut transactions = vec![updates, leftovers(desired, observed)];
    transactions.retain(|changes| !changes.is_empty());
    transactions
}

/// Returns whether all existing sets and chains with a desired name have the desired type and hook.
fn is_compatible(desired: &Ruleset, observed: &ObservedRuleset) -> bool {
    let sets_fit = set_types(desired).all(|(name, kind)| {
        let existing = observed.sets.get(name);
        existing.is_none_or(|(existing, _)| *existing == kind.text(desired.family))
    });
    let chains_fit = desired.chains.iter().all(|(name, chain)| {
        let existing = observed.chains.get(name);
        existing.is_none_or(|existing| existing.base == chain.base.map(|base| base.text()))
    });
    sets_fit && chains_fit
}

/// Returns the names and types of all sets, maps and pools.
fn set_types(table: &Ruleset) -> impl Iterator<Item = (&String, SetType)> {
    let sets = table.sets.iter().map(|(name, set)| (name, set.kind));
    sets.chain(table.pools.keys().map(|name| (name, POOL)))
}

/// Adds the missing timeout policies, sets and chains, and replaces the rules of chains that differ.
fn declare(changes: &mut Vec<NftChange>, desired: &Ruleset, observed: &ObservedRuleset) {
    let ct_timeouts = desired.ct_timeouts.difference(&observed.ct_timeouts);
    changes.extend(ct_timeouts.map(|name| NftChange::AddCtTimeout(name.clone())));
    let new = set_types(desired).filter(|(name, _)| !observed.sets.contains_key(*name));
    changes.extend(new.map(|(name, kind)| NftChange::AddSet(name.clone(), kind)));
    let new = desired.chains.iter();
    let new = new.filter(|(name, _)| !observed.chains.contains_key(*name));
    changes.extend(new.map(|(name, chain)| NftChange::AddChain(name.clone(), chain.base)));
    for (name, chain) in &desired.chains {
        let existing = observed.chains.get(name);
        let fingerprints = existing.map_or(&[][..], |existing| &existing.fingerprints);
        if fingerprints != chain.to_observed().fingerprints {
            changes.push(NftChange::ReplaceRules(name.clone(), chain.rules.clone()));
        }
    }
}

/// Updates the elements of every desired set, map and pool.
fn elements(changes: &mut Vec<NftChange>, desired: &Ruleset, observed: &ObservedRuleset) {
    let empty = Elements::new();
    for (name, set) in &desired.sets {
        let existing = observed.sets.get(name).map_or(&empty, |(_, elements)| elements);
        set_elements(changes, name, &set.elements, existing);
    }
    for (name, pool) in &desired.pools {
        let existing = observed.sets.get(name).map_or(&empty, |(_, elements)| elements);
        set_elements(changes, name, &assign_indexes(pool, existing), existing);
    }
}

/// Updates the elements of one set. A map element with a new value is removed and added again.
fn set_elements(changes: &mut Vec<NftChange>, set: &str, desired: &Elements, observed: &Elements) {
    let remove = |key: &String| NftChange::RemoveElement(set.to_owned(), key.clone());
    let mut additions = Vec::new();
    // Both maps are sorted, so one pass over each finds all differences.
    let mut existing = observed.iter().peekable();
    for element in desired {
        if existing.next_if_eq(&element).is_some() {
            continue;
        }
        let (key, value) = element;
        while let Some((stale, _)) = existing.next_if(|other| other.0 <= key && *other != element) {
            changes.push(remove(stale));
        }
        if existing.next_if_eq(&element).is_none() {
            additions.push(NftChange::AddElement(set.to_owned(), key.clone(), value.clone()));
        }
    }
    changes.extend(existing.map(|(key, _)| remove(key)));
    changes.extend(additions);
}

/// Assigns the indexes `0..n` to the members of a pool. Members keep their current index if it is still in
/// range, and the others fill the gaps.
fn assign_indexes(pool: &BTreeSet<IpAddr>, observed: &Elements) -> Elements {
    let mut unassigned: BTreeSet<String> = pool.iter().map(ToString::to_string).collect();
    let count = unassigned.len();
    let mut assigned: BTreeMap<usize, String> = BTreeMap::new();
    for (key, value) in observed {
        let (Ok(index), Some(value)) = (key.parse::<usize>(), value) else {
            continue;
        };
        if index < count && unassigned.remove(value) {
            assigned.insert(index, value.clone());
        }
    }
    let gaps: Vec<_> = (0..count).filter(|index| !assigned.contains_key(index)).collect();
    let members = assigned.into_iter().chain(gaps.into_iter().zip(unassigned));
    members.map(|(index, ip)| (index.to_string(), Some(ip))).collect()
}

/// Returns the changes that delete unwanted chains and sets.
fn leftovers(desired: &Ruleset, observed: &ObservedRuleset) -> Vec<NftChange> {
    let chains = observed.chains.keys();
    let chains: Vec<_> = chains
        .filter(|name| !desired.chains.contains_key(*name))
        .collect();
    let sets = observed.sets.keys();
    let sets = sets.filter(|name| !desired.sets.contains_key(*name) && !desired.pools.contains_key(*name));
    // Flush all chains before deleting any, because they may refer to each other.
    let flush = chains
        .iter()
        .map(|name| NftChange::ReplaceRules((*name).clone(), Vec::new()));
    let remove = chains.iter().map(|name| NftChange::RemoveChain((*name).clone()));
    let sets = sets.map(|name| NftChange::RemoveSet(name.clone()));
    flush.chain(sets).chain(remove).collect()
}

#[cfg(test)]
mod tests;
