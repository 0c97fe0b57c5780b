//! Ranks suitable nodes: first spreads replicas evenly over the values of each placement preference, then
//! applies Swarm's node order. The counts are updated after every choice.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::object::node::Node;
use shoal_proto::spec::constraint::{self, NodeAttribute};
use shoal_proto::time::Timestamp;

use super::node_view::NodeView;
use super::replacements::PendingReplacements;
use crate::state::State;

/// The service and template for which nodes are ranked.
#[derive(Debug, Clone, Copy)]
pub struct SpreadSubject<'a> {
    pub state: &'a State,
    /// The service being placed.
    pub service: ServiceId,
    /// Digest of the template. Failures of other templates are ignored.
    pub digest: Digest,
    /// Cluster time, for ignoring old failures.
    pub now: Timestamp,
}

impl SpreadSubject<'_> {
    /// Returns whether the node has no replica of the service and no failure penalty.
    pub fn is_unused_node(&self, view: &NodeView) -> bool {
        view.replicas(self.service) == 0 && self.is_reliable(view)
    }

    /// Returns whether the node has no failure penalty.
    pub fn is_reliable(&self, view: &NodeView) -> bool {
        view.failure_penalty(self.state, self.service, self.digest, self.now) == 0
    }
}

/// A decision tree with one level per placement preference. Each leaf is a heap with the best node on top.
#[derive(Debug, Default)]
pub struct SpreadTree {
    root: SpreadVertex,
}

/// A vertex of the tree. An inner vertex has only `branches`, one per label value, and a leaf has only
/// `nodes`.
#[derive(Debug, Default)]
struct SpreadVertex {
    replicas: u32,
    branches: BTreeMap<String, SpreadVertex>,
    nodes: BinaryHeap<Reverse<NodeRank>>,
}

/// The sort key of a node; lower is better. Compares the failure penalty, the service's replicas, all tasks,
/// the tasks being replaced elsewhere (more is better), and finally the id, for determinism.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct NodeRank {
    failure_penalty: usize,
    /// Excludes tasks that are being replaced on another node.
    replicas: u32,
    total_replicas: u32,
    outgoing: Reverse<u32>,
    node: NodeId,
}

impl SpreadTree {
    /// Builds the tree. `views` should include unsuitable nodes, because their replicas count towards the
    /// spread.
    pub fn new<'v>(
        preferences: &[String],
        subject: SpreadSubject<'_>,
        views: impl Iterator<Item = &'v NodeView>,
        replacements: &PendingReplacements,
    ) -> Self {
        let levels = spread_labels(preferences);
        let mut root = SpreadVertex::default();
        for view in views {
            root.insert(&levels, &view.node, NodeRank::new(subject, view, replacements));
        }
        Self { root }
    }

    /// Returns the best node that `fits`, and counts one more replica on it. Nodes that do not fit are
    /// dropped from the tree.
    pub fn choose(&mut self, fits: &mut dyn FnMut(NodeId) -> bool) -> Option<NodeId> {
        self.choose_except(&[], fits)
    }

    /// Like `choose`, but passes over the `skipped` nodes, which stay in the tree.
    pub fn choose_except(
        &mut self,
        skipped: &[NodeId],
        fits: &mut dyn FnMut(NodeId) -> bool,
    ) -> Option<NodeId> {
        self.root.choose(skipped, fits)
    }
}

impl NodeRank {
    fn new(subject: SpreadSubject<'_>, view: &NodeView, replacements: &PendingReplacements) -> Self {
        let outgoing = replacements.outgoing(view.id());
        Self {
            failure_penalty: view.failure_penalty(
                subject.state,
                subject.service,
                subject.digest,
                subject.now,
            ),
            replicas: view.replicas(subject.service).saturating_sub(outgoing),
            total_replicas: view.total_replicas(),
            outgoing: Reverse(outgoing),
            node: view.id(),
        }
    }
}

impl SpreadVertex {
    fn insert(&mut self, levels: &[NodeAttribute], node: &Node, rank: NodeRank) {
        self.replicas += rank.replicas;
        let Some((level, deeper)) = levels.split_first() else {
            return self.nodes.push(Reverse(rank));
        };
        let value = label_value(level, node).to_owned();
        self.branches.entry(value).or_default().insert(deeper, node, rank);
    }

    fn choose(&mut self, skipped: &[NodeId], fits: &mut dyn FnMut(NodeId) -> bool) -> Option<NodeId> {
        let node = if self.branches.is_empty() {
            self.choose_in_leaf(skipped, fits)
        } else {
            self.choose_in_branches(skipped, fits)
        };
        self.replicas += u32::from(node.is_some());
        node
    }

    fn choose_in_leaf(&mut self, skipped: &[NodeId], fits: &mut dyn FnMut(NodeId) -> bool) -> Option<NodeId> {
        let (mut chosen, mut passed) = (None, Vec::new());
        while chosen.is_none()
            && let Some(Reverse(best)) = self.nodes.pop()
        {
            if skipped.contains(&best.node) {
                passed.push(Reverse(best));
            } else if fits(best.node) {
                let after = NodeRank {
                    replicas: best.replicas + 1,
                    total_replicas: best.total_replicas + 1,
                    ..best
                };
                self.nodes.push(Reverse(after));
                chosen = Some(best.node);
            }
        }
        self.nodes.extend(passed);
        chosen
    }

    /// Chooses from the branch with the fewest replicas. Drops branches in which no node fits.
    fn choose_in_branches(
        &mut self,
        skipped: &[NodeId],
        fits: &mut dyn FnMut(NodeId) -> bool,
    ) -> Option<NodeId> {
        let (mut chosen, mut passed) = (None, Vec::new());
        while chosen.is_none()
            && let Some((value, branch)) = self.branches.iter_mut().min_by_key(|(_, branch)| branch.replicas)
        {
            chosen = branch.choose(skipped, fits);
            if chosen.is_none() {
                let (value, has_skipped) = (
                    value.clone(),
                    !branch.nodes.is_empty() || !branch.branches.is_empty(),
                );
                passed.extend(self.branches.remove_entry(&value).filter(|_| has_skipped));
            }
        }
        self.branches.extend(passed);
        chosen
    }
}

/// Returns the labels of a template's spread preferences, widest first.
pub(crate) fn spread_labels(preferences: &[String]) -> Vec<NodeAttribute> {
    preferences
        .iter()
        .filter_map(|text| constraint::parse_spread(text).ok())
        .collect()
}

/// Returns a node's value for a spread label, or the empty string if the label is not set.
pub(crate) fn label_value<'n>(label: &NodeAttribute, node: &'n Node) -> &'n str {
    let value = match label {
        NodeAttribute::NodeLabel(name) => node.plan.labels.get(name),
        NodeAttribute::EngineLabel(name) => node
            .status
            .description
            .as_ref()
            .and_then(|description| description.engine_labels.get(name)),
        _ => None,
    };
    value.map_or("", String::as_str)
}

#[cfg(test)]
mod tests;
