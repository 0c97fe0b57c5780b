//! Differences between two versions of the state. Shared subtrees are skipped, so the cost is proportional to
//! the number of changes.

use std::sync::Arc;

use shoal_proto::object::network::Network;
use shoal_proto::object::node::Node;
use shoal_proto::object::service::{Revision, Service, Slot};
use shoal_proto::object::task::Task;
use shoal_proto::object::volume::Volume;

use super::State;

/// An object before and after a change. `None` means that it did not exist on that side.
pub type ObjectDiff<'a, T> = (Option<&'a Arc<T>>, Option<&'a Arc<T>>);

impl State {
    /// Returns the nodes that differ from `older`.
    pub fn nodes_since<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = ObjectDiff<'a, Node>> {
        self.tables.nodes.differences(&older.tables.nodes)
    }

    /// Returns the services that differ from `older`.
    pub fn services_since<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = ObjectDiff<'a, Service>> {
        self.tables.services.differences(&older.tables.services)
    }

    /// Returns the revisions that differ from `older`.
    pub fn revisions_since<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = ObjectDiff<'a, Revision>> {
        self.tables.revisions.differences(&older.tables.revisions)
    }

    /// Returns the slots that differ from `older`.
    pub fn slots_since<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = ObjectDiff<'a, Slot>> {
        self.tables.slots.differences(&older.tables.slots)
    }

    /// Returns the tasks that differ from `older`.
    pub fn tasks_since<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = ObjectDiff<'a, Task>> {
        self.tables.tasks.differences(&older.tables.tasks)
    }

    /// Returns the networks that differ from `older`.
    pub fn networks_since<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = ObjectDiff<'a, Network>> {
        self.tables.networks.differences(&older.tables.networks)
    }

    /// Returns the volumes that differ from `older`.
    pub fn volumes_since<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = ObjectDiff<'a, Volume>> {
        self.tables.volumes.differences(&older.tables.volumes)
    }
}
