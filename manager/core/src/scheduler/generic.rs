//! Allocates generic resources, such as GPUs, to tasks.
//!
//! Each allocation is stored on its task, so the free resources of a node are derived from the tasks on it.
//! This module only computes allocations; the caller stores them.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::generic::{Portion, Quantity, Things, Wishes};
use shoal_proto::id::TaskId;
use shoal_proto::node::Node;
use shoal_proto::reason::Obstacle;

use super::node_view::NodeView;

/// Chooses the generic resources for a task on a node. The resources of the task `inherits` count as free and
/// are preferred.
///
/// # Errors
/// Returns an obstacle for each missing resource. There are no partial allocations.
pub fn give(view: &NodeView, wishes: &Wishes, inherits: Option<TaskId>) -> Result<Things, Vec<Obstacle>> {
    let (mut given, mut missing) = (Things::new(), Vec::new());
    for (kind, wish) in wishes {
        match Shelf::of(view, kind, inherits).give(&wish.quantity) {
            Ok(portion) => drop(given.insert(kind.clone(), portion)),
            Err(obstacles) => missing.extend(obstacles),
        }
    }
    if missing.is_empty() {
        Ok(given)
    } else {
        Err(missing)
    }
}

/// Returns an obstacle for the first named resource in `given` that the node no longer advertises. A reduced
/// count does not affect existing tasks.
#[must_use]
pub fn vanished(node: &Node, given: &Things) -> Option<Obstacle> {
    let has = node.status.description.as_ref()?.generic.as_ref()?;
    given.iter().find_map(|(kind, portion)| {
        let Portion::Named(names) = portion else {
            return None;
        };
        let there = names_of(has.get(kind));
        let gone = names.iter().find(|name| !there.contains(name))?;
        Some(Obstacle::Thing {
            kind: kind.clone(),
            name: gone.clone(),
            holder: None,
        })
    })
}

/// The supply and the holders of one kind of generic resource on a node.
#[derive(Debug, Clone)]
pub struct Shelf<'v> {
    kind: &'v str,
    has: Option<&'v Portion>,
    /// The current holders, except those in the inherited reservation.
    others: Vec<Holder<'v>>,
    /// The named resources in the inherited reservation.
    own: BTreeSet<&'v str>,
}

#[derive(Debug, Clone, Copy)]
struct Holder<'v> {
    /// The id of the reservation, which a task shares with the tasks that inherit from it.
    place: TaskId,
    task: TaskId,
    portion: &'v Portion,
}

impl<'v> Shelf<'v> {
    /// Builds the inventory of `kind` on a node. The resources of the task `inherits` count as free.
    #[must_use]
    pub fn of(view: &'v NodeView, kind: &'v str, inherits: Option<TaskId>) -> Self {
        let own_place = view.place(inherits);
        let mut shelf = Self {
            kind,
            has: view.things().and_then(|things| things.get(kind)),
            others: Vec::new(),
            own: BTreeSet::new(),
        };
        for (place, task, things) in view.given() {
            let Some(portion) = things.get(kind) else {
                continue;
            };
            if Some(place) == own_place {
                shelf
                    .own
                    .extend(names_of(Some(portion)).iter().map(String::as_str));
                continue;
            }
            shelf.others.push(Holder { place, task, portion });
        }
        shelf
    }

    /// Returns the inventory with the resources of the tasks that match `gone` released.
    #[must_use]
    pub fn without(mut self, gone: impl Fn(TaskId) -> bool) -> Self {
        self.others.retain(|holder| !gone(holder.task));
        self
    }

    /// Returns the total number of units on the node.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.has.map_or(0, Portion::size)
    }

    /// Returns the number of free units.
    #[must_use]
    pub fn free(&self) -> u64 {
        match self.has {
            Some(Portion::Count(has)) => has.saturating_sub(self.counted()),
            Some(Portion::Named(names)) => {
                names.iter().filter(|name| self.holder(name).is_none()).count() as u64
            }
            None => 0,
        }
    }

    /// Returns the tasks that hold the other units.
    pub fn holders(&self) -> impl Iterator<Item = TaskId> + '_ {
        self.others.iter().map(|holder| holder.task)
    }

    /// Returns the number of unnamed units in use. A shared reservation counts once, with its largest amount.
    fn counted(&self) -> u64 {
        let mut counts = BTreeMap::<TaskId, u64>::new();
        for holder in &self.others {
            if let Portion::Count(count) = holder.portion {
                let of_place = counts.entry(holder.place).or_default();
                *of_place = (*of_place).max(*count);
            }
        }
        counts.values().sum()
    }

    /// Chooses the units that satisfy `quantity`.
    ///
    /// # Errors
    /// Returns the missing amount, or each named resource that is unavailable.
    pub fn give(&self, quantity: &Quantity) -> Result<Portion, Vec<Obstacle>> {
        let count = match quantity {
            Quantity::These(names) => return self.these(names),
            Quantity::Count(count) => *count,
            // `all` requires at least one unit.
            Quantity::All => self.size().max(1),
        };
        let missing = count.saturating_sub(self.free());
        if missing > 0 {
            let kind = self.kind.to_owned();
            return Err(vec![Obstacle::Things { kind, missing }]);
        }
        let Some(Portion::Named(names)) = self.has else {
            return Ok(Portion::Count(count));
        };
        // Prefer the predecessor's devices, which still have its caches and settings.
        let (own, others): (Vec<&String>, Vec<&String>) = names
            .iter()
            .filter(|name| self.holder(name).is_none())
            .partition(|name| self.own.contains(name.as_str()));
        let chosen = own.into_iter().chain(others).take(count as usize).collect();
        Ok(Portion::Named(in_order(names, &chosen)))
    }

    fn these(&self, asked: &[String]) -> Result<Portion, Vec<Obstacle>> {
        let names = names_of(self.has);
        let find = |asked: &String| {
            let by_place = || names.get(asked.parse::<usize>().ok()?);
            names.iter().find(|name| *name == asked).or_else(by_place)
        };
        let (mut chosen, mut missing) = (BTreeSet::new(), Vec::new());
        for asked in asked {
            let found = find(asked);
            let holder = found.and_then(|name| self.holder(name));
            match found.filter(|_| holder.is_none()) {
                Some(name) => drop(chosen.insert(name)),
                None => missing.push(Obstacle::Thing {
                    kind: self.kind.to_owned(),
                    name: found.unwrap_or(asked).clone(),
                    holder,
                }),
            }
        }
        if missing.is_empty() {
            Ok(Portion::Named(in_order(names, &chosen)))
        } else {
            Err(missing)
        }
    }

    fn holder(&self, name: &str) -> Option<TaskId> {
        let has = |portion: &Portion| names_of(Some(portion)).iter().any(|held| held == name);
        let found = self.others.iter().find(|holder| has(holder.portion));
        found.map(|holder| holder.task)
    }
}

fn names_of(portion: Option<&Portion>) -> &[String] {
    match portion {
        Some(Portion::Named(names)) => names,
        Some(Portion::Count(_)) | None => &[],
    }
}

fn in_order(names: &[String], chosen: &BTreeSet<&String>) -> Vec<String> {
    names
        .iter()
        .filter(|name| chosen.contains(name))
        .cloned()
        .collect()
}

#[cfg(test)]
#[path = "generic_test.rs"]
mod tests;
