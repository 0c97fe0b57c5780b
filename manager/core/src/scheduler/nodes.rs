//! All nodes as the scheduler sees them, kept from step to step and renewed where something changed.
//! A cache: losing it costs time and changes no decision.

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

/// A view of every node.
#[derive(Debug, Clone, Default)]
pub struct Nodes {
    /// In their order. Where a node is in this list is its number.
    ids: Vec<NodeId>,
    /// By the numbers of the nodes.
    views: Vec<Seated>,
    rows: Rows,
    /// The nodes that take no tasks, and so are in no row.
    unavailable: BTreeSet<NodeId>,
    /// Numbers of the shapes that were asked for.
    shapes: BTreeMap<Shape, usize>,
    /// By the numbers of the shapes.
    suits: Vec<Suits>,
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
            nodes.insert(nodes.ids.len(), NodeView::of(state, node));
        }
        nodes
    }

    fn insert(&mut self, number: usize, view: NodeView) {
        // Ids grow: most new nodes come at the end.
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

    /// Looks again at these nodes.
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

    /// Whoever changes a label again and again makes a new kind each time. Numbers begin anew, so nothing holds that was
    /// remembered by them.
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
        Some(&self.views[self.ids.binary_search(&node).ok()?].view)
    }

    /// Counts something on one node, or supposes that the node itself were another.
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

    /// All nodes, oldest id first.
    pub fn iter(&self) -> impl Iterator<Item = &NodeView> {
        self.views.iter().map(|seated| &seated.view)
    }

    /// What is known of the kinds of nodes that suit requests like this one, with the number of their shape. It is lent
    /// for a while: to be given back before more is lent or nodes are renewed.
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

    /// Remembers what was found out meanwhile.
    pub fn keep_suits(&mut self, (shape, suits): (usize, Suits)) {
        self.suits[shape] = suits;
    }

    /// Why no node takes a task that is bound to no volume. Equals [`explain::no_suitable_node`], but visits only one node of a
    /// row whose nodes all have the same obstacle.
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

    /// Of the nodes that `takes` accepts for a task of this request, the one with the fewest tasks. It is asked of no
    /// node that has no room or is of a kind that does not suit.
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
