//! Incremental updates of a node's assignment set. A diff lists the changed tasks and networks, and every
//! removal explicitly.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::container::LogDriver;
use shoal_proto::id::{ClusterId, NetworkId, NodeId, TaskId};
use shoal_proto::network::Network;
use shoal_proto::view::ViewChange;

use super::assignment::{Assignment, AssignmentSet, assignment, assignments_for, networks_used};
use super::news::News;
use super::view::{self, view_for};
use crate::orchestrator::slot::is_open;
use crate::state::{Event, Object, State};

/// The changes between a node's assignment sets at two log indexes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Difference {
    /// The cluster id.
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

impl Difference {
    /// Computes the diff from `old` to `new`.
    #[must_use]
    pub fn between(old: &AssignmentSet, new: &AssignmentSet) -> Self {
        let changed = |task: &&Assignment| {
            old.tasks
                .get(&task.task.id)
                .is_none_or(|before| !before.asks_the_same(task))
        };
        Self {
            cluster: new.cluster,
            incarnation: new.incarnation,
            from_index: old.index,
            index: new.index,
            tasks: new.tasks.values().filter(changed).cloned().collect(),
            removed_tasks: missing(&old.tasks, &new.tasks),
            networks: changed_networks(&old.networks, &new.networks),
            removed_networks: missing(&old.networks, &new.networks),
            view: old.view.change_to(&new.view),
        }
    }

    /// Returns whether the diff has no changes. An empty diff need not be sent; its index only has to be
    /// acknowledged on the node's behalf.
    #[must_use]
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
    /// `news` holds the events since the set's index, and the cost is proportional to the changes that affect
    /// this node. If it is `None`, because the events are unknown or affect all assignments, the whole set is
    /// recomputed.
    pub fn follow(&mut self, state: &State, news: Option<&News<'_>>) -> Difference {
        let node = self.view.node;
        let Some(news) = news else {
            let anew = assignments_for(state, node);
            let difference = Difference::between(self, &anew);
            *self = anew;
            return difference;
        };
        let mut difference = Difference {
            cluster: self.cluster,
            incarnation: self.incarnation,
            from_index: self.index,
            index: state.index(),
            tasks: Vec::new(),
            removed_tasks: Vec::new(),
            networks: Vec::new(),
            removed_networks: Vec::new(),
            view: ViewChange::none(node),
        };
        self.index = state.index();
        let mut moves = news.networks.iter().any(|event| is_seen_anew(event, node));
        let touched = self.touched_by(news);
        if !touched.is_empty() {
            let default_log_driver = Arc::new(state.cluster_spec().log_driver.clone());
            for id in touched {
                moves |= self.look_at(state, id, &default_log_driver, &mut difference);
            }
        }
        if moves {
            self.look_at_networks(state, &mut difference);
        }
        self.take_reports(state, news);
        difference.view = view::follow(&mut self.view, state, &news.views).unwrap_or_else(|| {
            let anew = view_for(state, node);
            let change = self.view.change_to(&anew);
            self.view = anew;
            change
        });
        difference
    }

    /// Returns the node's tasks for which the plan or the service metadata may have changed.
    fn touched_by(&self, news: &News<'_>) -> BTreeSet<TaskId> {
        let own = news.planned.iter().filter(|(node, _)| *node == self.view.node);
        let mut touched: BTreeSet<TaskId> = own.map(|(_, task)| *task).collect();
        if !news.described.is_empty() {
            let own = self.tasks.values().map(|assignment| &assignment.task);
            let own = own.filter(|task| news.described.contains(&task.plan.service));
            touched.extend(own.map(|task| task.id));
        }
        touched
    }

    /// Recomputes one task's assignment and records any change in `difference`. Returns whether the node's
    /// set of networks may have changed.
    fn look_at(
        &mut self,
        state: &State,
        id: TaskId,
        default_log_driver: &Arc<LogDriver>,
        difference: &mut Difference,
    ) -> bool {
        let is_there = |assignment: &Assignment| is_open(&assignment.task);
        let node = self.view.node;
        let task = state.task(id).filter(|task| task.plan.node == Some(node));
        let Some(next) = task.and_then(|task| assignment(state, task, default_log_driver)) else {
            let gone = self.tasks.remove(&id);
            difference.removed_tasks.extend(gone.as_ref().map(|_| id));
            return gone.as_ref().is_some_and(is_there);
        };
        let before = self.tasks.get(&id);
        if before.is_none_or(|before| !before.asks_the_same(&next)) {
            difference.tasks.push(next.clone());
        }
        let moves = before.is_some_and(is_there) != is_there(&next);
        self.tasks.insert(id, next);
        moves
    }

    /// Recomputes the networks of the node's tasks. Compares only the node's gateway, because a network's
    /// spec is immutable.
    fn look_at_networks(&mut self, state: &State, difference: &mut Difference) {
        let node = self.view.node;
        let used = networks_used(&self.tasks);
        self.networks.retain(|id, _| {
            let stays = used.contains(id) && state.network(*id).is_some();
            if !stays {
                difference.removed_networks.push(*id);
            }
            stays
        });
        for network in used.into_iter().filter_map(|id| state.network(id)) {
            let known = self.networks.get(&network.id);
            if known.is_none_or(|known| known.gateway_of(node) != network.gateway_of(node)) {
                let seen = Arc::new(network.seen_from(node));
                difference.networks.push(Arc::clone(&seen));
                self.networks.insert(network.id, seen);
            }
        }
    }

    /// Refreshes the tasks that changed only in their status. These are not part of the diff.
    fn take_reports(&mut self, state: &State, news: &News<'_>) {
        let own = news.reported.iter().filter(|(node, _)| *node == self.view.node);
        for (_, id) in own {
            if let (Some(known), Some(task)) = (self.tasks.get_mut(id), state.task(*id)) {
                known.task = Arc::clone(task);
            }
        }
    }

    /// Applies a diff as an agent would. Returns `None` if the diff is not based on this set.
    #[must_use]
    pub fn advanced(mut self, difference: Difference) -> Option<Self> {
        if difference.from_index != self.index || difference.cluster != self.cluster {
            return None;
        }
        self.index = difference.index;
        self.incarnation = difference.incarnation;
        self.tasks
            .extend(difference.tasks.into_iter().map(|task| (task.task.id, task)));
        self.networks.extend(
            difference
                .networks
                .into_iter()
                .map(|network| (network.id, network)),
        );
        for task in difference.removed_tasks {
            self.tasks.remove(&task);
        }
        for network in difference.removed_networks {
            self.networks.remove(&network);
        }
        self.view.take(difference.view);
        Some(self)
    }
}

/// Returns whether `event` creates or deletes a network, or changes the node's gateway on one. A network's
/// spec is immutable.
fn is_seen_anew(event: &Event, node: NodeId) -> bool {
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
        before.is_some_and(|before| before.asks_the_same(network))
    };
    new.values()
        .filter(|network| !is_same(network))
        .cloned()
        .collect()
}

fn missing<K: Ord + Copy, V>(old: &BTreeMap<K, V>, new: &BTreeMap<K, V>) -> Vec<K> {
    old.keys().filter(|key| !new.contains_key(key)).copied().collect()
}

#[cfg(test)]
#[path = "difference_test.rs"]
mod tests;
