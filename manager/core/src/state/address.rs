//! Queries for the addresses, tasks and nodes on a network. All results are ordered.

use std::net::Ipv4Addr;
use std::sync::Arc;

use shoal_proto::id::{NetworkId, NodeId};
use shoal_proto::object::task::Task;
use shoal_proto::time::Timestamp;

use super::State;
use super::object::ObjectKey;

impl State {
    /// Returns the holder of an address; there is at most one. A service holds its address until it is
    /// deleted, and a task until it ends.
    pub fn address_holders(
        &self,
        network: NetworkId,
        address: Ipv4Addr,
    ) -> impl Iterator<Item = &ObjectKey> + use<'_> {
        self.indexes.addresses.get(&(network, address))
    }

    /// Returns the addresses in use on a network, in ascending order.
    pub fn held_addresses(&self, network: NetworkId) -> impl Iterator<Item = Ipv4Addr> + use<'_> {
        self.indexes
            .addresses
            .keys_from(&(network, Ipv4Addr::UNSPECIFIED))
            .take_while(move |(key_network, _)| *key_network == network)
            .map(|(_, address)| *address)
    }

    /// Returns the nodes that have a non-terminal task on the network.
    pub fn nodes_on_network(&self, network: NetworkId) -> impl Iterator<Item = NodeId> + use<'_> {
        self.indexes
            .tasks_by_network_node
            .keys_from(&(network, NodeId::new(Timestamp::ZERO, 0)))
            .take_while(move |(key_network, _)| *key_network == network)
            .map(|(_, node)| *node)
    }

    /// Returns all tasks on the network, including terminal ones, oldest id first.
    pub fn tasks_on_network(
        &self,
        network: NetworkId,
    ) -> impl DoubleEndedIterator<Item = &Arc<Task>> + use<'_> {
        self.indexes
            .tasks_by_network
            .get(&network)
            .filter_map(|id| self.task(*id))
    }

    /// Returns the tasks on the network that ended after `since`, most recent first.
    pub fn ended_on_network(
        &self,
        network: NetworkId,
        since: Timestamp,
    ) -> impl Iterator<Item = &Arc<Task>> + use<'_> {
        self.indexes
            .ended_by_network
            .get(&network)
            .rev()
            .take_while(move |(ended, _)| *ended > since)
            .filter_map(|(_, id)| self.task(*id))
    }
}
