//! Tracks the addresses and blocks that one leader step, a single reconcile pass, allocates and releases. A
//! task gets an address on each of its networks, and its node gets a block there: the range that holds the
//! node's gateway. A released address is in quarantine for a while before it is reused.
//!
//! A network is loaded from the state on first use, and each changed network becomes one transaction in the
//! Raft proposal. The allocation rules are in `address` and `block`.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use shoal_proto::id::{NetworkId, NodeId};
use shoal_proto::object::network::Network;
use shoal_proto::object::task::Task;
use shoal_proto::time::Timestamp;

use super::{NetworkFull, QUARANTINE_MS, address, block, ingress_move};
use crate::state::{Guard, Object, ObjectKey, State, Transaction};

/// The allocation state of the networks that one step has used.
#[derive(Debug, Default)]
pub struct AddressPools {
    /// The networks that have been loaded so far.
    loaded: BTreeMap<NetworkId, NetworkPool>,
    /// See [`Self::frees_at`].
    frees_at: Option<Timestamp>,
}

/// One network's allocation state within a step.
#[derive(Debug)]
struct NetworkPool {
    /// The network as stored in the state.
    before: Arc<Network>,
    /// The working copy, with this step's changes to blocks and quarantined addresses.
    network: Network,
    /// Computed on the first address request, because most networks are loaded only for their blocks.
    search: Option<AddressSearch>,
    /// The error of a failed address search, cached so that later requests do not search again.
    full: Option<NetworkFull>,
    /// The nodes that got a task on the network in this step. They keep their blocks.
    new_task_nodes: BTreeSet<NodeId>,
}

/// The state of the search for free addresses in one network.
#[derive(Debug)]
struct AddressSearch {
    /// Addresses allocated in this step or in quarantine.
    excluded: BTreeSet<Ipv4Addr>,
    /// When the first address leaves quarantine.
    quarantine_ends_at: Option<Timestamp>,
    /// The address allocated last. The search continues after it.
    last: Option<Ipv4Addr>,
}

impl AddressPools {
    /// Allocates an address on each of `networks` for a task on `node`, and a block wherever the node has
    /// none. Allocates on all the networks or on none.
    ///
    /// Fails with the first network that has no free address or block.
    pub fn allocate(
        &mut self,
        (state, now): (&State, Timestamp),
        networks: &BTreeSet<NetworkId>,
        node: NodeId,
    ) -> Result<Vec<(NetworkId, Ipv4Addr)>, NetworkFull> {
        let mut addresses = Vec::with_capacity(networks.len());
        // Check every network before allocating on any, so that a failure leaves nothing allocated.
        for id in networks {
            let Some(pool) = self.load(state, *id) else {
                continue;
            };
            match pool.peek((state, now), node) {
                Ok(Some(address)) => addresses.push((*id, address)),
                Ok(None) => {}
                Err(full) => {
                    self.frees_at = self.frees_at.into_iter().chain(full.frees_at).min();
                    return Err(full);
                }
            }
        }
        for (id, address) in &addresses {
            let pool = self
                .loaded
                .get_mut(id)
                .expect("the pool was loaded by the loop above");
            pool.allocate(node, *address)?;
        }
        Ok(addresses)
    }

    /// Quarantines the addresses of a task or service that is being deleted.
    pub fn release(&mut self, state: &State, now: Timestamp, object: &Object) {
        let (addresses, until) = match object {
            Object::Task(task) if task.status.state.is_terminal() => {
                (&task.plan.addresses, task.status.since + QUARANTINE_MS)
            }
            Object::Task(task) => (&task.plan.addresses, now + QUARANTINE_MS),
            Object::Service(service) => (&service.addresses, now + QUARANTINE_MS),
            _ => return,
        };
        if until <= now {
            return;
        }
        for (network, address) in addresses {
            if let Some(pool) = self.load(state, *network) {
                address::quarantine(&mut pool.network, *address, until, now);
            }
        }
    }

    /// Allocates and releases the blocks of a network. Returns the time when the next idle block expires.
    pub fn reconcile_blocks(
        &mut self,
        state: &State,
        now: Timestamp,
        network: NetworkId,
    ) -> Option<Timestamp> {
        let stored = state.network(network)?;
        if !self.loaded.contains_key(&network)
            && stored.moving_to().is_none()
            && block::is_reconciled(state, stored)
        {
            // The common case when a task starts or ends.
            return None;
        }
        let pool = self.load(state, network)?;
        ingress_move::finish(state, &mut pool.network);
        let has_new_task = |node| pool.new_task_nodes.contains(&node);
        // The error is ignored: a node without a block waits until one is released, which changes the network
        // and triggers another pass.
        block::reconcile(state, &mut pool.network, has_new_task, now)
            .ok()
            .flatten()
    }

    /// Returns the earliest time at which an address leaves quarantine on a network where an allocation
    /// failed in this step.
    pub fn frees_at(&self) -> Option<Timestamp> {
        self.frees_at
    }

    /// Returns the networks that this step changes.
    pub fn changed(&self) -> impl Iterator<Item = NetworkId> + '_ {
        self.loaded
            .values()
            .filter(|pool| pool.is_changed())
            .map(|pool| pool.before.id)
    }

    /// Returns one transaction per changed network. They must be applied before the transactions that depend on them.
    pub fn transactions(&self) -> Vec<Transaction> {
        let changed = self.loaded.values().filter(|pool| pool.is_changed());
        changed
            .map(|pool| {
                let mut transaction = Transaction::new();
                transaction.put(pool.network.clone());
                transaction
            })
            .collect()
    }

    /// Adds guards to a task's transaction: its networks must be at the versions that this step produces, and its
    /// addresses must be free.
    pub fn rely_on(&self, transaction: &mut Transaction, task: &Task) {
        for (network, _) in &task.plan.addresses {
            let Some(pool) = self.loaded.get(network) else {
                continue;
            };
            // If this step writes the network, that raises its version by one.
            let writes = u64::from(pool.is_changed());
            transaction.guard(Guard::At {
                key: ObjectKey::Network(*network),
                version: pool.before.meta.version + writes,
            });
        }
        transaction.addresses_free(task);
    }

    /// Returns a network's pool, loading it on first use. Returns `None` if the network does not exist.
    fn load(&mut self, state: &State, id: NetworkId) -> Option<&mut NetworkPool> {
        match self.loaded.entry(id) {
            Entry::Occupied(loaded) => Some(loaded.into_mut()),
            Entry::Vacant(vacant) => {
                let before = state.network(id)?.clone();
                Some(vacant.insert(NetworkPool {
                    network: Network::clone(&before),
                    search: None,
                    full: None,
                    new_task_nodes: BTreeSet::new(),
                    before,
                }))
            }
        }
    }
}

impl NetworkPool {
    /// Returns the next free address without allocating it.
    fn peek(
        &mut self,
        (state, now): (&State, Timestamp),
        node: NodeId,
    ) -> Result<Option<Ipv4Addr>, NetworkFull> {
        if let Some(full) = &self.full {
            return Err(full.clone());
        }
        // A node that is new to the network also needs a free block.
        if !self.network.blocks.contains_key(&node) {
            block::next_free(&self.network)?;
        }
        let before = &self.before;
        let search = self
            .search
            .get_or_insert_with(|| AddressSearch::new(state, before, now));
        match address::next_free(state, &self.network, &search.excluded, search.last) {
            Ok(address) => Ok(address),
            Err(full) => {
                let frees_at = search.quarantine_ends_at;
                let full = NetworkFull { frees_at, ..full };
                self.full = Some(full.clone());
                Err(full)
            }
        }
    }

    /// Takes the address that `peek` returned, and gives the node a block if it has none.
    fn allocate(&mut self, node: NodeId, address: Ipv4Addr) -> Result<(), NetworkFull> {
        block::allocate(&mut self.network, node)?;
        if let Some(search) = &mut self.search {
            search.excluded.insert(address);
            search.last = Some(address);
        }
        self.new_task_nodes.insert(node);
        Ok(())
    }

    fn is_changed(&self) -> bool {
        self.network != *self.before
    }
}

impl AddressSearch {
    fn new(state: &State, network: &Network, now: Timestamp) -> Self {
        let (excluded, quarantine_ends_at) = address::quarantined(state, network, now);
        Self {
            excluded,
            quarantine_ends_at,
            last: address::cursor(state, network.id),
        }
    }
}

#[cfg(test)]
mod tests;
