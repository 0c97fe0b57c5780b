//! Allocates generic resources, such as GPUs, to tasks.
//!
//! Each allocation is stored on its task, so the free resources of a node are derived from the tasks on it.
//! This module only computes allocations; the caller stores them.
//!
//! A node advertises each kind either as a count (`ssd=4`) or as a list of names (`gpu=a,b`). A `NodeView` is
//! a node with its current usage. Where a function takes `inherits`, that is the task being replaced, whose
//! reservation the new task would take over.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::TaskId;
use shoal_proto::object::node::Node;
use shoal_proto::object::reason::Obstacle;
use shoal_proto::spec::generic::{GenericResources, Quantity, ResourceAmount, ResourceRequests};

use super::node_view::NodeView;

/// Chooses the generic resources for a task on a node. The resources of the task `inherits` count as free and
/// are preferred.
///
/// Returns an obstacle for each missing resource. There are no partial allocations.
pub fn allocate(
    view: &NodeView,
    requests: &ResourceRequests,
    inherits: Option<TaskId>,
) -> Result<GenericResources, Vec<Obstacle>> {
    let (mut allocated, mut missing) = (GenericResources::new(), Vec::new());
    for (kind, request) in requests {
        match Inventory::new(view, kind, inherits).allocate(&request.quantity) {
            Ok(amount) => drop(allocated.insert(kind.clone(), amount)),
            Err(obstacles) => missing.extend(obstacles),
        }
    }
    if missing.is_empty() {
        Ok(allocated)
    } else {
        Err(missing)
    }
}

/// Returns an obstacle for the first named resource in `allocated` that the node no longer advertises. A
/// reduced count does not affect existing tasks.
pub fn find_withdrawn(node: &Node, allocated: &GenericResources) -> Option<Obstacle> {
    let advertised = node.status.description.as_ref()?.generic.as_ref()?;
    allocated.iter().find_map(|(kind, amount)| {
        let ResourceAmount::Named(names) = amount else {
            return None;
        };
        let advertised_names = names_of(advertised.get(kind));
        let withdrawn = names.iter().find(|name| !advertised_names.contains(name))?;
        Some(Obstacle::NamedResource {
            kind: kind.clone(),
            name: withdrawn.clone(),
            holder: None,
        })
    })
}

/// The supply and the holders of one kind of generic resource on a node.
#[derive(Debug, Clone)]
pub struct Inventory<'v> {
    kind: &'v str,
    advertised: Option<&'v ResourceAmount>,
    /// The current holders, except those in the inherited reservation.
    others: Vec<ResourceHolder<'v>>,
    /// The named resources in the inherited reservation.
    inherited: BTreeSet<&'v str>,
}

#[derive(Debug, Clone, Copy)]
struct ResourceHolder<'v> {
    /// The id of the reservation, which a task shares with the tasks that inherit from it.
    reservation: TaskId,
    task: TaskId,
    amount: &'v ResourceAmount,
}

impl<'v> Inventory<'v> {
    /// Builds the inventory of `kind` on a node. The resources of the task `inherits` count as free.
    pub fn new(view: &'v NodeView, kind: &'v str, inherits: Option<TaskId>) -> Self {
        let inherited_reservation = view.reservation(inherits);
        let mut inventory = Self {
            kind,
            advertised: view.generic_resources().and_then(|resources| resources.get(kind)),
            others: Vec::new(),
            inherited: BTreeSet::new(),
        };
        for (reservation, task, resources) in view.generic_allocations() {
            let Some(amount) = resources.get(kind) else {
                continue;
            };
            if Some(reservation) == inherited_reservation {
                inventory
                    .inherited
                    .extend(names_of(Some(amount)).iter().map(String::as_str));
                continue;
            }
            inventory.others.push(ResourceHolder {
                reservation,
                task,
                amount,
            });
        }
        inventory
    }

    /// Returns the inventory with the resources of the tasks that match `is_released` released.
    #[must_use]
    pub fn without(mut self, is_released: impl Fn(TaskId) -> bool) -> Self {
        self.others.retain(|holder| !is_released(holder.task));
        self
    }

    /// Returns the total number of units on the node.
    pub fn total(&self) -> u64 {
        self.advertised.map_or(0, ResourceAmount::size)
    }

    /// Returns the number of free units.
    pub fn free(&self) -> u64 {
        match self.advertised {
            Some(ResourceAmount::Count(advertised)) => advertised.saturating_sub(self.used_count()),
            Some(ResourceAmount::Named(names)) => {
                names.iter().filter(|name| self.holder(name).is_none()).count() as u64
            }
            None => 0,
        }
    }

    /// Returns the tasks that hold units, except those in the inherited reservation.
    pub fn holders(&self) -> impl Iterator<Item = TaskId> + '_ {
        self.others.iter().map(|holder| holder.task)
    }

    /// Returns the number of unnamed units in use. A shared reservation counts once, with its largest amount.
    fn used_count(&self) -> u64 {
        let mut counts = BTreeMap::<TaskId, u64>::new();
        for holder in &self.others {
            if let ResourceAmount::Count(count) = holder.amount {
                let reserved = counts.entry(holder.reservation).or_default();
                *reserved = (*reserved).max(*count);
            }
        }
        counts.values().sum()
    }

    /// Chooses the units that satisfy `quantity`.
    ///
    /// Returns the missing amount, or each named resource that is unavailable.
    pub fn allocate(&self, quantity: &Quantity) -> Result<ResourceAmount, Vec<Obstacle>> {
        let count = match quantity {
            Quantity::Specific(names) => return self.allocate_specific(names),
            Quantity::Count(count) => *count,
            // `all` requires at least one unit.
            Quantity::All => self.total().max(1),
        };
        let missing = count.saturating_sub(self.free());
        if missing > 0 {
            let kind = self.kind.to_owned();
            return Err(vec![Obstacle::GenericResources { kind, missing }]);
        }
        let Some(ResourceAmount::Named(names)) = self.advertised else {
            return Ok(ResourceAmount::Count(count));
        };
        // Prefer the predecessor's devices, which still have its caches and settings.
        let (preferred, remaining): (Vec<&String>, Vec<&String>) = names
            .iter()
            .filter(|name| self.holder(name).is_none())
            .partition(|name| self.inherited.contains(name.as_str()));
        let allocated = preferred
            .into_iter()
            .chain(remaining)
            .take(count as usize)
            .collect();
        Ok(ResourceAmount::Named(in_order(names, &allocated)))
    }

    /// Allocates the `requested` resources, each given by its name or by its index in the node's list.
    fn allocate_specific(&self, requested: &[String]) -> Result<ResourceAmount, Vec<Obstacle>> {
        let names = names_of(self.advertised);
        let find = |requested: &String| {
            let by_index = || names.get(requested.parse::<usize>().ok()?);
            names.iter().find(|name| *name == requested).or_else(by_index)
        };
        let (mut allocated, mut missing) = (BTreeSet::new(), Vec::new());
        for requested in requested {
            let found = find(requested);
            let holder = found.and_then(|name| self.holder(name));
            match found.filter(|_| holder.is_none()) {
                Some(name) => drop(allocated.insert(name)),
                None => missing.push(Obstacle::NamedResource {
                    kind: self.kind.to_owned(),
                    name: found.unwrap_or(requested).clone(),
                    holder,
                }),
            }
        }
        if missing.is_empty() {
            Ok(ResourceAmount::Named(in_order(names, &allocated)))
        } else {
            Err(missing)
        }
    }

    /// Returns the task that holds the named resource.
    fn holder(&self, name: &str) -> Option<TaskId> {
        let contains = |amount: &ResourceAmount| names_of(Some(amount)).iter().any(|held| held == name);
        let found = self.others.iter().find(|holder| contains(holder.amount));
        found.map(|holder| holder.task)
    }
}

fn names_of(amount: Option<&ResourceAmount>) -> &[String] {
    match amount {
        Some(ResourceAmount::Named(names)) => names,
        Some(ResourceAmount::Count(_)) | None => &[],
    }
}

/// Returns the `chosen` names in the order of `names`.
fn in_order(names: &[String], chosen: &BTreeSet<&String>) -> Vec<String> {
    names
        .iter()
        .filter(|name| chosen.contains(name))
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests;
