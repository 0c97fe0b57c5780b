//! Ranks suitable nodes: first spreads replicas evenly over the values of each placement preference, then
//! applies Swarm's node order. The counts are updated after every choice.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use shoal_proto::constraint::{self, Subject};
use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::node::Node;
use shoal_proto::time::Timestamp;

use super::node_view::NodeView;
use super::succession::Succession;

/// The service and template for which nodes are ranked.
#[derive(Debug, Clone, Copy)]
pub struct Whose {
    /// The service being placed.
    pub service: ServiceId,
    /// Digest of the template. Failures of other templates are ignored.
    pub content: Digest,
    /// Cluster time, for ignoring old failures.
    pub now: Timestamp,
}

impl Whose {
    /// Returns whether the node has no replica of the service and no failure penalty.
    #[must_use]
    pub fn is_new_to(&self, view: &NodeView) -> bool {
        view.copies(self.service) == 0 && view.many_failures(self.service, self.content, self.now) == 0
    }
}

/// A decision tree with one level per placement preference. Each leaf is a heap with the best node on top.
#[derive(Debug, Default)]
pub struct Tree {
    root: Vertex,
}

#[derive(Debug, Default)]
struct Vertex {
    copies: u32,
    branches: BTreeMap<String, Vertex>,
    nodes: BinaryHeap<Reverse<Rank>>,
}

/// The sort key of a node; lower is better. Compares the failure penalty, the service's replicas, all tasks,
/// the tasks being replaced elsewhere (more is better), and finally the id, for determinism.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    many_failures: usize,
    /// Excludes tasks that are being replaced on another node.
    copies: u32,
    copies_of_all: u32,
    going: Reverse<u32>,
    node: NodeId,
}

impl Tree {
    /// Builds the tree. `views` should include unsuitable nodes, because their replicas count towards the
    /// spread.
    #[must_use]
    pub fn of<'v>(
        preferences: &[String],
        whose: Whose,
        views: impl Iterator<Item = &'v NodeView>,
        succession: &Succession,
    ) -> Self {
        let levels: Vec<Subject> = preferences
            .iter()
            .filter_map(|text| constraint::spread(text).ok())
            .collect();
        let mut root = Vertex::default();
        for view in views {
            root.insert(&levels, &view.node, Rank::of(whose, view, succession));
        }
        Self { root }
    }

    /// Returns the best node that `fits`, and counts one more replica on it. Nodes that do not fit are
    /// dropped from the tree.
    pub fn choose(&mut self, fits: &mut dyn FnMut(NodeId) -> bool) -> Option<NodeId> {
        self.root.choose(fits)
    }
}

impl Rank {
    fn of(whose: Whose, view: &NodeView, succession: &Succession) -> Self {
        let going = succession.going(view.id());
        Self {
            many_failures: view.many_failures(whose.service, whose.content, whose.now),
            copies: view.copies(whose.service).saturating_sub(going),
            copies_of_all: view.copies_of_all(),
            going: Reverse(going),
            node: view.id(),
        }
    }
}

impl Vertex {
    fn insert(&mut self, levels: &[Subject], node: &Node, rank: Rank) {
        self.copies += rank.copies;
        let Some((level, deeper)) = levels.split_first() else {
            return self.nodes.push(Reverse(rank));
        };
        let value = value_of(level, node).to_owned();
        self.branches.entry(value).or_default().insert(deeper, node, rank);
    }

    fn choose(&mut self, fits: &mut dyn FnMut(NodeId) -> bool) -> Option<NodeId> {
        let chosen = if self.branches.is_empty() {
            self.choose_here(fits)
        } else {
            self.choose_below(fits)
        };
        self.copies += u32::from(chosen.is_some());
        chosen
    }

    fn choose_here(&mut self, fits: &mut dyn FnMut(NodeId) -> bool) -> Option<NodeId> {
        while let Some(Reverse(best)) = self.nodes.pop() {
            if fits(best.node) {
                let after = Rank {
                    copies: best.copies + 1,
                    copies_of_all: best.copies_of_all + 1,
                    ..best
                };
                self.nodes.push(Reverse(after));
                return Some(best.node);
            }
        }
        None
    }

    fn choose_below(&mut self, fits: &mut dyn FnMut(NodeId) -> bool) -> Option<NodeId> {
        loop {
            let least = self.branches.iter().min_by_key(|(_, branch)| branch.copies)?;
            let value = least.0.clone();
            let branch = self.branches.get_mut(&value)?;
            if let Some(node) = branch.choose(fits) {
                return Some(node);
            }
            self.branches.remove(&value);
        }
    }
}

/// Returns a node's value for a spread label, or the empty string if the label is not set.
pub(crate) fn value_of<'n>(level: &Subject, node: &'n Node) -> &'n str {
    let value = match level {
        Subject::NodeLabel(name) => node.plan.labels.get(name),
        Subject::EngineLabel(name) => node
            .status
            .description
            .as_ref()
            .and_then(|known| known.engine_labels.get(name)),
        _ => None,
    };
    value.map_or("", String::as_str)
}

#[cfg(test)]
#[path = "spread_test.rs"]
mod tests;
