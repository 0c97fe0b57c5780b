//! Incremental updates of a node's assignment set. A diff lists the changed tasks and networks, and every
//! removal explicitly.
//!
//! The assignment set is the manager's input to one agent: the node's tasks, their networks, and its network
//! view, which lists the services and endpoints that the node must reach. `AssignmentDiff::between` compares
//! two whole sets. `AssignmentSet::update` derives the same diff from the state's events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::{ClusterId, NetworkId, NodeId, TaskId};
use shoal_proto::net::view::ViewChange;
use shoal_proto::object::network::Network;

use super::assignment::{Assignment, AssignmentSet, ConfigCache, assignment, assignments_for, networks_used};
use super::change_set::ChangeSet;
use super::view::{self, view_for};
use crate::state::predicates::is_unfinished;
use crate::state::{Object, State, StateEvent};

/// The changes between a node's assignment sets at two log indexes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AssignmentDiff {
    pub cluster: Option<ClusterId>,
    /// The cluster's incarnation in the newer set.
    pub incarnation: u64,
    /// Index of the set that this diff applies to.
    pub from_index: u64,
    /// Index of the resulting set.
    pub index: u64,
    /// New and changed assignments.
    pub tasks: Vec<Assignment>,
    /// Tasks that ended and were deleted. The agent removes their remaining resources.
    pub removed_tasks: Vec<TaskId>,
    /// Networks that are new to the node, or on which the node's block changed.
    pub networks: Vec<Arc<Network>>,
    /// Networks that the node's tasks no longer use.
    pub removed_networks: Vec<NetworkId>,
    /// Changes to the node's network view.
    pub view: ViewChange,
}

impl AssignmentDiff {
    /// Computes the diff from `old` to `new`.
    pub fn between(old: &AssignmentSet, new: &AssignmentSet) -> Self {
        let is_changed = |task: &&Assignment| {
            old.tasks
                .get(&task.task.id)
                .is_none_or(|before| !before.has_same_config(task))
        };
        Self {
            cluster: new.cluster,
            incarnation: new.incarnation,
            from_index: old.index,
            index: new.index,
            tasks: new.tasks.values().filter(is_changed).cloned().collect(),
            removed_tasks: removed_keys(&old.tasks, &new.tasks),
            networks: changed_networks(&old.networks, &new.networks),
            removed_networks: removed_keys(&old.networks, &new.networks),
            view: old.view.diff(&new.view),
        }
    }

    /// Returns whether the diff has no changes. An empty diff need not be sent; its index only has to be
    /// acknowledged on the node's behalf.
    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty()
            && self.removed_tasks.is_empty()
            && self.networks.is_empty()
            && self.removed_networks.is_empty()
            && self.view.is_empty()
    }
}

impl AssignmentSet {
    /// Updates the set to match `state` and returns the diff.
    ///
    /// `changes` holds the events since the set's index, and the cost is proportional to the changes that affect
    /// this node. If it is `None`, because the events are unknown or affect all assignments, the whole set is
    /// recomputed.
    pub fn update(&mut self, state: &State, changes: Option<&ChangeSet<'_>>) -> AssignmentDiff {
        let node = self.view.node;
        let Some(changes) = changes else {
            let recomputed = assignments_for(state, node);
            let diff = AssignmentDiff::between(self, &recomputed);
            *self = recomputed;
            return diff;
        };
        let mut diff = AssignmentDiff {
            cluster: self.cluster,
            incarnation: self.incarnation,
            from_index: self.index,
            index: state.index(),
            tasks: Vec::new(),
            removed_tasks: Vec::new(),
            networks: Vec::new(),
            removed_networks: Vec::new(),
            view: ViewChange::empty(node),
        };
        self.index = state.index();

        // Update the tasks first, because they determine the networks.
        let mut networks_changed = changes
            .networks
            .iter()
            .any(|event| changes_network_for(event, node));
        let mut configs = ConfigCache::new();
        for id in self.affected_tasks(changes) {
            networks_changed |= self.update_task(state, id, &mut configs, &mut diff);
        }
        if networks_changed {
            self.update_networks(state, &mut diff);
        }
        self.update_statuses(state, changes);

        // Patch the network view, or recompute it if it cannot be patched.
        diff.view = view::update(&mut self.view, state, &changes.views).unwrap_or_else(|| {
            let recomputed = view_for(state, node);
            let change = self.view.diff(&recomputed);
            self.view = recomputed;
            change
        });
        diff
    }

    /// Returns the node's tasks for which the plan or the service metadata may have changed.
    fn affected_tasks(&self, changes: &ChangeSet<'_>) -> BTreeSet<TaskId> {
        let node_changes = changes
            .plan_changes
            .iter()
            .filter(|(node, _)| *node == self.view.node);
        let mut affected: BTreeSet<TaskId> = node_changes.map(|(_, task)| *task).collect();
        if !changes.metadata_changes.is_empty() {
            let tasks = self.tasks.values().map(|assignment| &assignment.task);
            let tasks = tasks.filter(|task| changes.metadata_changes.contains(&task.plan.service));
            affected.extend(tasks.map(|task| task.id));
        }
        affected
    }

    /// Recomputes one task's assignment and records any change in `diff`. Returns whether the node's
    /// set of networks may have changed.
    fn update_task(
        &mut self,
        state: &State,
        id: TaskId,
        configs: &mut ConfigCache,
        diff: &mut AssignmentDiff,
    ) -> bool {
        let is_active = |assignment: &Assignment| is_unfinished(&assignment.task);
        let node = self.view.node;
        let task = state.task(id).filter(|task| task.plan.node == Some(node));
        let Some(next) = task.and_then(|task| assignment(state, task, configs)) else {
            let removed = self.tasks.remove(&id);
            if removed.is_some() {
                diff.removed_tasks.push(id);
            }
            return removed.as_ref().is_some_and(is_active);
        };
        let before = self.tasks.get(&id);
        if before.is_none_or(|before| !before.has_same_config(&next)) {
            diff.tasks.push(next.clone());
        }
        let networks_changed = before.is_some_and(is_active) != is_active(&next);
        self.tasks.insert(id, next);
        networks_changed
    }

    /// Recomputes the networks of the node's tasks. Compares only the node's gateway, because a network's
    /// spec is immutable.
    fn update_networks(&mut self, state: &State, diff: &mut AssignmentDiff) {
        let node = self.view.node;
        let used = networks_used(&self.tasks);
        self.networks.retain(|id, _| {
            let keep = used.contains(id) && state.network(*id).is_some();
            if !keep {
                diff.removed_networks.push(*id);
            }
            keep
        });
        for network in used.into_iter().filter_map(|id| state.network(id)) {
            let cached = self.networks.get(&network.id);
            if cached.is_none_or(|cached| cached.gateway_of(node) != network.gateway_of(node)) {
                let node_network = Arc::new(network.for_node(node));
                diff.networks.push(Arc::clone(&node_network));
                self.networks.insert(network.id, node_network);
            }
        }
    }

    /// Refreshes the tasks that changed only in their status. These are not part of the diff.
    fn update_statuses(&mut self, state: &State, changes: &ChangeSet<'_>) {
        let node_changes = changes
            .status_changes
            .iter()
            .filter(|(node, _)| *node == self.view.node);
        for (_, id) in node_changes {
            if let (Some(cached), Some(task)) = (self.tasks.get_mut(id), state.task(*id)) {
                cached.task = Arc::clone(task);
            }
        }
    }
}

/// Returns whether `event` creates or deletes a network, or changes the node's gateway on one. A network's
/// spec is immutable.
fn changes_network_for(event: &StateEvent, node: NodeId) -> bool {
    match (event.before(), event.after()) {
        (Some(Object::Network(before)), Some(Object::Network(after))) => {
            before.gateway_of(node) != after.gateway_of(node)
        }
        _ => matches!(event.object(), Object::Network(_)),
    }
}

/// Returns the networks in `new` that are missing from `old` or differ from it.
fn changed_networks(
    old: &BTreeMap<NetworkId, Arc<Network>>,
    new: &BTreeMap<NetworkId, Arc<Network>>,
) -> Vec<Arc<Network>> {
    let is_same = |network: &Arc<Network>| {
        let before = old.get(&network.id);
        before.is_some_and(|before| before.has_same_config(network))
    };
    new.values()
        .filter(|network| !is_same(network))
        .cloned()
        .collect()
}

/// Returns the keys of `old` that are not in `new`.
fn removed_keys<K: Ord + Copy, V>(old: &BTreeMap<K, V>, new: &BTreeMap<K, V>) -> Vec<K> {
    old.keys().filter(|key| !new.contains_key(key)).copied().collect()
}

#[cfg(test)]
mod tests;
