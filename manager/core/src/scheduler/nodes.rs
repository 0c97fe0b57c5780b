//! All nodes as the scheduler sees them, kept from step to step and renewed where something changed.
//! A cache: losing it costs time and changes no decision.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::NodeId;
use shoal_proto::task::Task;

use super::filter::Request;
use super::node_view::NodeView;
use super::rows::{Rows, Seat};
use crate::state::State;

/// A view of every node.
#[derive(Debug, Clone, Default)]
pub struct Nodes {
    views: BTreeMap<NodeId, Seated>,
    rows: Rows,
    shapes: BTreeMap<Shape, Suits>,
}

#[derive(Debug, Clone)]
struct Seated {
    view: NodeView,
    /// None of a node that takes no tasks.
    seat: Option<Seat>,
}

/// All that a request may ask of a node itself, as one key.
pub(super) type Shape = Vec<u8>;

/// Which kinds of nodes suit one shape of requests, by their numbers, as far as that was asked.
#[derive(Debug, Clone, Default)]
pub struct Suits(Vec<Option<bool>>);

/// Shapes that are remembered; with more than these the memory begins anew.
const SHAPES_MAX: usize = 1_000;

/// Kinds that no node is of any more and that are remembered all the same, beside as many as there are nodes.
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
    /// Views of all nodes of a state.
    #[must_use]
    pub fn of(state: &State) -> Self {
        let mut nodes = Self::default();
        for node in state.nodes() {
            nodes.insert(NodeView::of(state, node));
        }
        nodes
    }

    fn insert(&mut self, view: NodeView) {
        let seat = self.rows.insert(&view);
        self.views.insert(view.id(), Seated { view, seat });
    }

    /// Looks again at these nodes.
    pub fn renew(&mut self, state: &State, changed: &BTreeSet<NodeId>) {
        for id in changed {
            if let Some(seat) = self.views.remove(id).and_then(|before| before.seat) {
                self.rows.remove(seat);
            }
            if let Some(node) = state.node(*id) {
                self.insert(NodeView::of(state, node));
            }
        }
        if self.rows.kinds() > 2 * self.views.len() + KINDS_PAST_MAX {
            self.forget_kinds();
        }
    }

    /// Whoever changes a label again and again makes a new kind each time. Numbers begin anew, so nothing holds that was
    /// remembered by them.
    fn forget_kinds(&mut self) {
        self.rows = Rows::default();
        self.shapes.clear();
        for Seated { view, seat } in self.views.values_mut() {
            *seat = self.rows.insert(view);
        }
    }

    /// Whether a task is counted on its node as it is.
    #[must_use]
    pub fn shows(&self, task: &Task) -> bool {
        let counted = task.plan.node.and_then(|node| self.get(node)?.is_wanted(task.id));
        let is_open = !task.status.state.is_terminal();
        counted == is_open.then(|| task.plan.desired.wants_to_run())
    }

    /// One node.
    #[must_use]
    pub fn get(&self, node: NodeId) -> Option<&NodeView> {
        self.views.get(&node).map(|seated| &seated.view)
    }

    /// Counts something on one node, or supposes that the node itself were another.
    pub fn change(&mut self, node: NodeId, change: impl FnOnce(&mut NodeView)) {
        let Some(Seated { view, seat }) = self.views.get_mut(&node) else {
            return;
        };
        let before = Arc::clone(&view.node);
        change(view);
        if !Arc::ptr_eq(&before, &view.node) {
            if let Some(seat) = seat.take() {
                self.rows.remove(seat);
            }
            *seat = self.rows.insert(view);
        } else if let Some(seat) = seat {
            self.rows.count(seat, view);
        }
    }

    /// All nodes, oldest id first.
    pub fn iter(&self) -> impl Iterator<Item = &NodeView> {
        self.views.values().map(|seated| &seated.view)
    }

    /// What is known of the kinds of nodes that suit requests like this one. It is lent for a while: to be given back.
    #[must_use]
    pub fn lend_suits(&mut self, request: &Request<'_>) -> (Shape, Suits) {
        let shape = request.shape();
        let known = self.shapes.get_mut(&shape).map(std::mem::take);
        (shape, known.unwrap_or_default())
    }

    /// Remembers what was found out meanwhile.
    pub fn keep_suits(&mut self, (shape, suits): (Shape, Suits)) {
        if self.shapes.len() >= SHAPES_MAX {
            self.shapes.clear();
        }
        self.shapes.insert(shape, suits);
    }

    /// Of the nodes that `takes` accepts for a task of this request, the one with the fewest tasks. It is asked of no
    /// node that has no room or is of a kind that does not suit.
    pub fn emptiest(
        &self,
        request: &Request<'_>,
        suits: &mut Suits,
        takes: &mut dyn FnMut(&NodeView) -> bool,
    ) -> Option<NodeId> {
        let suits = |kind: usize, node: NodeId| {
            let like = || {
                self.get(node)
                    .is_some_and(|view| request.suits_the_like_of(&view.node))
            };
            suits.get(kind, like)
        };
        let takes = |node: NodeId| self.get(node).is_some_and(&mut *takes);
        self.rows.first(request.demand.resources, suits, takes)
    }
}

#[cfg(test)]
#[path = "nodes_test.rs"]
mod tests;
