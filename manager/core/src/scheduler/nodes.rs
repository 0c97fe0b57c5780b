//! The scheduler's cache of all node views. It lives across steps and is refreshed for nodes that changed.
//! Dropping it costs time but changes no decision.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::NodeId;
use shoal_proto::reason::Reason;
use shoal_proto::task::Task;

use super::explain;
use super::filter::{Binding, Request};
use super::node_view::NodeView;
use super::rows::{Rows, Seat};
use crate::state::State;

/// A view of every node, with an index for finding the least loaded one.
#[derive(Debug, Clone, Default)]
pub struct Nodes {
    /// Sorted. A node's position in this list is its node number.
    ids: Vec<NodeId>,
    /// Indexed by node number.
    views: Vec<Seated>,
    rows: Rows,
    /// Nodes that accept no tasks and are therefore in no bucket.
    unavailable: BTreeSet<NodeId>,
    /// Maps each request key to its index in `suits`.
    shapes: BTreeMap<Shape, usize>,
    /// Cached suitability results, one entry per request key.
    suits: Vec<Suits>,
}

#[derive(Debug, Clone)]
struct Seated {
    view: NodeView,
    /// `None` if the node is unavailable.
    seat: Option<Seat>,
}

/// A request's constraints, platforms and plugins, encoded as a cache key.
pub(super) type Shape = Vec<u8>;

/// Cache of whether each node class suits one kind of request. Indexed by class id and filled on demand.
#[derive(Debug, Clone, Default)]
pub struct Suits(Vec<Option<bool>>);

/// Maximum number of cached request keys. The cache is cleared when it is full.
const SHAPES_MAX: usize = 1_000;

/// The class table is rebuilt when it has this many entries more than twice the number of nodes.
const KINDS_PAST_MAX: usize = 1_000;

impl Suits {
    fn get(&mut self, kind: usize, ask: impl FnOnce() -> bool) -> bool {
        if self.0.len() <= kind {
            self.0.resize(kind + 1, None);
        }
        *self.0[kind].get_or_insert_with(ask)
    }
}

impl Nodes {
    /// Builds the views of all nodes in `state`.
    #[must_use]
    pub fn of(state: &State) -> Self {
        let mut nodes = Self::default();
        for node in state.nodes() {
            nodes.insert(nodes.ids.len(), NodeView::of(state, node));
        }
        nodes
    }

    fn insert(&mut self, number: usize, view: NodeView) {
        // Ids increase over time, so most new nodes are appended and need no renumbering.
        if number < self.ids.len() {
            self.renumber(|other| other + usize::from(other >= number));
        }
        let seat = self.rows.insert(number, &view);
        self.unavailable.extend(seat.is_none().then(|| view.id()));
        self.ids.insert(number, view.id());
        self.views.insert(number, Seated { view, seat });
    }

    fn remove(&mut self, number: usize) {
        self.unavailable.remove(&self.ids.remove(number));
        if let Some(seat) = self.views.remove(number).seat {
            self.rows.remove(seat);
        }
        self.renumber(|other| other - usize::from(other > number));
    }

    fn renumber(&mut self, new: impl Fn(usize) -> usize) {
        let seats = self.views.iter_mut().filter_map(|seated| seated.seat.as_mut());
        self.rows.renumber(seats, new);
    }

    /// Rebuilds the views of the `changed` nodes from `state`, adding or removing nodes as needed.
    pub fn renew(&mut self, state: &State, changed: &BTreeSet<NodeId>) {
        for id in changed {
            let view = state.node(*id).map(|node| NodeView::of(state, node));
            match (self.ids.binary_search(id), view) {
                (Ok(_), Some(view)) => self.change(*id, |known| *known = view),
                (Ok(number), None) => self.remove(number),
                (Err(number), Some(view)) => self.insert(number, view),
                (Err(_), None) => {}
            }
        }
        if self.rows.kinds() > 2 * self.views.len() + KINDS_PAST_MAX {
            self.forget_kinds();
        }
    }

    /// Clears the node-class table, which grows with each label change. Class ids restart, so caches keyed by
    /// them are cleared too.
    fn forget_kinds(&mut self) {
        self.rows = Rows::default();
        self.forget_shapes();
        for (number, Seated { view, seat }) in self.views.iter_mut().enumerate() {
            *seat = self.rows.insert(number, view);
        }
    }

    fn forget_shapes(&mut self) {
        self.shapes.clear();
        self.suits.clear();
    }

    /// Returns whether the cache reflects the task's current state, so that its node needs no refresh.
    #[must_use]
    pub fn shows(&self, task: &Task) -> bool {
        let counted = task.plan.node.and_then(|node| self.get(node)?.is_wanted(task.id));
        let is_open = !task.status.state.is_terminal();
        counted == is_open.then(|| task.plan.desired.wants_to_run())
    }

    /// Returns the view of a node.
    #[must_use]
    pub fn get(&self, node: NodeId) -> Option<&NodeView> {
        Some(&self.views[self.ids.binary_search(&node).ok()?].view)
    }

    /// Modifies the view of a node and updates the index. `change` may also replace the node object, to
    /// simulate a different node state.
    pub fn change(&mut self, node: NodeId, change: impl FnOnce(&mut NodeView)) {
        let Ok(number) = self.ids.binary_search(&node) else {
            return;
        };
        let Seated { view, seat } = &mut self.views[number];
        let before = Arc::clone(&view.node);
        change(view);
        if !Arc::ptr_eq(&before, &view.node) {
            if let Some(seat) = seat.take() {
                self.rows.remove(seat);
            }
            *seat = self.rows.insert(number, view);
            self.unavailable.remove(&node);
            self.unavailable.extend(seat.is_none().then_some(node));
        } else if let Some(seat) = seat {
            self.rows.count(seat, view);
        }
    }

    /// Iterates over all nodes in id order.
    pub fn iter(&self) -> impl Iterator<Item = &NodeView> {
        self.views.iter().map(|seated| &seated.view)
    }

    /// Takes the suitability cache for `request`, with its index. The caller must return it with `keep_suits`
    /// before taking another or refreshing nodes.
    #[must_use]
    pub fn lend_suits(&mut self, request: &Request<'_>) -> (usize, Suits) {
        if self.shapes.len() >= SHAPES_MAX {
            self.forget_shapes();
        }
        let shape = *self.shapes.entry(request.shape()).or_insert_with(|| {
            self.suits.push(Suits::default());
            self.suits.len() - 1
        });
        (shape, std::mem::take(&mut self.suits[shape]))
    }

    /// Returns a suitability cache that was taken with `lend_suits`.
    pub fn keep_suits(&mut self, (shape, suits): (usize, Suits)) {
        self.suits[shape] = suits;
    }

    /// Returns the pending reason for a task without a volume binding. Equivalent to
    /// [`explain::no_suitable_node`], but visits only one node of a bucket if all its nodes have the same
    /// obstacle.
    #[must_use]
    pub fn explain(&self, request: &Request<'_>) -> Reason {
        if request.singles_out() {
            return explain::no_suitable_node(request, &Binding::Free, None, self.iter());
        }
        let (shared, mut others) = self.rows.summarise(request, |node| &self.views[node].view);
        others.sort_unstable();
        let others = others.into_iter().map(|node| &self.views[node].view);
        let views = others.chain(self.unavailable.iter().filter_map(|node| self.get(*node)));
        let single = views.filter_map(|view| Some((request.obstacle(view, &Binding::Free, None)?, 1)));
        Reason::NoSuitableNode(explain::tally_counted(shared.into_iter().chain(single)))
    }

    /// Returns the node with the fewest tasks among those that `takes` accepts. Nodes that lack CPU or
    /// memory, or belong to an unsuitable class, are skipped without calling `takes`.
    pub fn emptiest(
        &self,
        request: &Request<'_>,
        suits: &mut Suits,
        takes: &mut dyn FnMut(&NodeView) -> bool,
    ) -> Option<NodeId> {
        let view = |node: usize| &self.views[node].view;
        let suits = |kind, node| suits.get(kind, || request.suits_the_like_of(&view(node).node));
        let found = self
            .rows
            .first(request.demand.resources, suits, |node| takes(view(node)));
        found.map(|node| self.ids[node])
    }
}

#[cfg(test)]
#[path = "nodes_test.rs"]
mod tests;
