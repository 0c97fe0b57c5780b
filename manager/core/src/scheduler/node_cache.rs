//! The scheduler's cache of node views (each node with its current usage). It lives across reconcile passes
//! and is refreshed for nodes that changed. Dropping it costs time but changes no decision.
//!
//! Nodes that agree in all attributes that placement filters check, except their identity, form a *class*.
//! The index groups them into *buckets* by class and free capacity. Whether a class is *suitable* for a
//! request (meets its constraints, platforms and plugins) is computed once and cached.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::Task;

use super::claims::{ClaimTable, SlotClaim};
use super::explain;
use super::filter::{PlacementRequest, VolumeBinding};
use super::node_index::{BucketPos, NodeIndex};
use super::node_view::NodeView;
use crate::state::State;

/// A view of every node, with an index for finding the least loaded one.
#[derive(Debug, Clone, Default)]
pub struct NodeCache {
    /// Sorted. A node's position in this list is its node number.
    ids: Vec<NodeId>,
    /// Indexed by node number.
    views: Vec<IndexedView>,
    buckets: NodeIndex,
    /// Nodes that accept no tasks and are therefore in no bucket.
    unavailable: BTreeSet<NodeId>,
    /// Maps each request key to its index in `suitability`.
    request_keys: BTreeMap<RequestKey, usize>,
    /// Cached suitability results, one entry per request key.
    suitability: Vec<SuitabilityCache>,
    claims: ClaimTable,
}

#[derive(Debug, Clone)]
struct IndexedView {
    view: NodeView,
    /// `None` if the node is unavailable.
    position: Option<BucketPos>,
}

/// A request's constraints, platforms and plugins, encoded as a cache key.
pub(super) type RequestKey = Vec<u8>;

/// Cache of whether each node class suits one kind of request. Indexed by class id and filled on demand.
#[derive(Debug, Clone, Default)]
pub struct SuitabilityCache(Vec<Option<bool>>);

/// Maximum number of cached request keys. The cache is cleared when it is full.
const REQUEST_KEYS_MAX: usize = 1_000;

/// The class table is rebuilt when it has this many entries more than twice the number of nodes.
const STALE_CLASSES_MAX: usize = 1_000;

impl SuitabilityCache {
    fn get(&mut self, class: usize, compute: impl FnOnce() -> bool) -> bool {
        if self.0.len() <= class {
            self.0.resize(class + 1, None);
        }
        *self.0[class].get_or_insert_with(compute)
    }
}

impl NodeCache {
    /// Builds the views of all nodes in `state`.
    pub fn new(state: &State) -> Self {
        let mut nodes = Self::default();
        nodes.refresh_claims(state, state.services().map(|service| service.id));
        nodes.refresh(state, &state.nodes().map(|node| node.id).collect());
        nodes
    }

    /// Derives the claims of `services` again. Returns the nodes that the caller must then `refresh`.
    pub fn refresh_claims(
        &mut self,
        state: &State,
        services: impl Iterator<Item = ServiceId>,
    ) -> BTreeSet<NodeId> {
        services
            .flat_map(|service| self.claims.refresh(state, service))
            .collect()
    }

    /// Returns whether any slot of the service has a claim.
    pub fn has_claims(&self, service: ServiceId) -> bool {
        !self.claims.of_service(service).is_empty()
    }

    /// Frees all claimed capacity that a task may take, until `restore_claims` receives the result.
    pub fn lift_claims(&mut self, task: &Task) -> Vec<SlotClaim> {
        let mut lifted = self.lift_slot_claims(task);
        lifted.append(&mut self.lift_spare_claims(task.plan.service));
        lifted
    }

    /// Like `lift_claims`, for the claims of the task's own slot.
    pub(super) fn lift_slot_claims(&mut self, task: &Task) -> Vec<SlotClaim> {
        self.lift(self.claims.of_slot(task))
    }

    /// Like `lift_claims`, for the claims that every slot of the service may take.
    pub(super) fn lift_spare_claims(&mut self, service: ServiceId) -> Vec<SlotClaim> {
        self.lift(self.claims.spare_for(service))
    }

    /// Like `lift_claims`, for the claims that `may_take` accepts.
    pub(super) fn lift_claims_if(&mut self, may_take: impl Fn(&SlotClaim) -> bool) -> Vec<SlotClaim> {
        let claims = self.claims.iter().filter(|claim| may_take(claim));
        self.lift(claims.map(|claim| (claim.node, claim.anchor.id)).collect())
    }

    fn lift(&mut self, claims: Vec<(NodeId, TaskId)>) -> Vec<SlotClaim> {
        let mut lifted = Vec::new();
        for (node, anchor) in claims {
            self.change(node, |view| lifted.extend(view.remove_claim(anchor)));
        }
        lifted
    }

    /// Counts lifted claims again, as far as they still fit.
    pub fn restore_claims(&mut self, lifted: Vec<SlotClaim>) {
        for claim in lifted {
            self.change(claim.node, |view| view.add_claim(claim));
        }
    }

    /// Inserts a view at node number `number`, and renumbers the nodes after it.
    fn insert(&mut self, number: usize, view: NodeView) {
        // Ids increase over time, so most new nodes are appended and need no renumbering.
        if number < self.ids.len() {
            self.renumber(|other| other + usize::from(other >= number));
        }
        let position = self.buckets.insert(number, &view);
        self.unavailable.extend(position.is_none().then(|| view.id()));
        self.ids.insert(number, view.id());
        self.views.insert(number, IndexedView { view, position });
    }

    fn remove(&mut self, number: usize) {
        self.unavailable.remove(&self.ids.remove(number));
        if let Some(position) = self.views.remove(number).position {
            self.buckets.remove(position);
        }
        self.renumber(|other| other - usize::from(other > number));
    }

    /// Replaces each node number `n` in the index with `new(n)`.
    fn renumber(&mut self, new: impl Fn(usize) -> usize) {
        let positions = self.views.iter_mut().filter_map(|entry| entry.position.as_mut());
        self.buckets.renumber(positions, new);
    }

    /// Rebuilds the views of the `changed` nodes from `state`, adding or removing nodes as needed.
    pub fn refresh(&mut self, state: &State, changed: &BTreeSet<NodeId>) {
        for id in changed {
            let view = state.node(*id).map(|node| {
                let mut view = NodeView::new(state, node);
                self.claims
                    .on_node(*id)
                    .into_iter()
                    .for_each(|claim| view.add_claim(claim));
                view
            });
            match (self.ids.binary_search(id), view) {
                (Ok(_), Some(view)) => self.change(*id, |cached| *cached = view),
                (Ok(number), None) => self.remove(number),
                (Err(number), Some(view)) => self.insert(number, view),
                (Err(_), None) => {}
            }
        }
        if self.buckets.classes() > 2 * self.views.len() + STALE_CLASSES_MAX {
            self.reset_classes();
        }
    }

    /// Clears the node-class table, which grows with each label change. Class ids restart, so caches keyed by
    /// them are cleared too.
    fn reset_classes(&mut self) {
        self.buckets = NodeIndex::default();
        self.clear_suitability();
        for (number, IndexedView { view, position }) in self.views.iter_mut().enumerate() {
            *position = self.buckets.insert(number, view);
        }
    }

    fn clear_suitability(&mut self) {
        self.request_keys.clear();
        self.suitability.clear();
    }

    /// Returns whether the cache reflects the task's current state, so that its node needs no refresh.
    pub fn reflects(&self, task: &Task) -> bool {
        // A task is active if it should run. The cache has no entry for a terminal task.
        let cached_active = task.plan.node.and_then(|node| self.get(node)?.is_active(task.id));
        if task.status.state.is_terminal() {
            return cached_active.is_none();
        }
        cached_active == Some(task.plan.desired.wants_to_run())
    }

    pub fn get(&self, node: NodeId) -> Option<&NodeView> {
        Some(&self.views[self.ids.binary_search(&node).ok()?].view)
    }

    /// Modifies the view of a node and updates the index. `change` may also replace the node object, to
    /// simulate a different node state.
    pub fn change(&mut self, node: NodeId, change: impl FnOnce(&mut NodeView)) {
        let Ok(number) = self.ids.binary_search(&node) else {
            return;
        };
        let IndexedView { view, position } = &mut self.views[number];
        let before = Arc::clone(&view.node);
        change(view);
        // A new node object may have another class or availability, so index it again.
        if !Arc::ptr_eq(&before, &view.node) {
            if let Some(position) = position.take() {
                self.buckets.remove(position);
            }
            *position = self.buckets.insert(number, view);
            self.unavailable.remove(&node);
            self.unavailable.extend(position.is_none().then_some(node));
        } else if let Some(position) = position {
            self.buckets.reposition(position, view);
        }
    }

    /// Iterates over all nodes in id order.
    pub fn iter(&self) -> impl Iterator<Item = &NodeView> {
        self.views.iter().map(|entry| &entry.view)
    }

    /// Iterates over all nodes in id order, from the one after `last` round to `last`.
    pub(super) fn iter_after(&self, last: NodeId) -> impl Iterator<Item = NodeId> {
        let (before, after) = self.ids.split_at(self.ids.partition_point(|id| *id <= last));
        after.iter().chain(before).copied()
    }

    /// Takes the suitability cache for `request`, with its index. The caller must return it with
    /// `return_suitability` before taking another or refreshing nodes.
    ///
    /// It is moved out so that `least_loaded` can fill it while the node cache is borrowed.
    #[must_use]
    pub fn take_suitability(&mut self, request: &PlacementRequest<'_>) -> (usize, SuitabilityCache) {
        if self.request_keys.len() >= REQUEST_KEYS_MAX {
            self.clear_suitability();
        }
        let key_index = *self.request_keys.entry(request.cache_key()).or_insert_with(|| {
            self.suitability.push(SuitabilityCache::default());
            self.suitability.len() - 1
        });
        (key_index, std::mem::take(&mut self.suitability[key_index]))
    }

    /// Returns a suitability cache that was taken with `take_suitability`.
    pub fn return_suitability(&mut self, (key_index, suitability): (usize, SuitabilityCache)) {
        self.suitability[key_index] = suitability;
    }

    /// Returns the pending reason for a task without a volume binding. Equivalent to
    /// [`explain::no_suitable_node`], but visits only one node of a bucket if all its nodes have the same
    /// obstacle.
    pub fn explain(&self, request: &PlacementRequest<'_>) -> Reason {
        if request.uses_node_identity() {
            return explain::no_suitable_node(request, &VolumeBinding::Free, None, self.iter());
        }
        let (bucket_obstacles, mut unsummarised_nodes) =
            self.buckets.summarise(request, |node| &self.views[node].view);
        // Check the nodes of the other buckets and the unavailable nodes one by one; each counts as one node.
        // The sort makes the result independent of the order within the buckets.
        unsummarised_nodes.sort_unstable();
        let unsummarised_nodes = unsummarised_nodes.into_iter().map(|node| &self.views[node].view);
        let views = unsummarised_nodes.chain(self.unavailable.iter().filter_map(|node| self.get(*node)));
        let node_obstacles =
            views.filter_map(|view| Some((request.obstacle(view, &VolumeBinding::Free, None)?, 1)));
        Reason::NoSuitableNode(explain::tally_counted(
            bucket_obstacles.into_iter().chain(node_obstacles),
        ))
    }

    /// Returns the node with the fewest tasks among those that `accepts` accepts. Nodes that lack CPU or
    /// memory, or belong to an unsuitable class, are skipped without calling `accepts`.
    pub fn least_loaded(
        &self,
        request: &PlacementRequest<'_>,
        suitability: &mut SuitabilityCache,
        accepts: &mut dyn FnMut(&NodeView) -> bool,
    ) -> Option<NodeId> {
        let view = |node: usize| &self.views[node].view;
        let class_suits = |class, node| suitability.get(class, || request.suits_node_class(&view(node).node));
        let found = self
            .buckets
            .least_loaded(request.demand.resources, class_suits, |node| accepts(view(node)));
        found.map(|node| self.ids[node])
    }
}

#[cfg(test)]
mod tests;
