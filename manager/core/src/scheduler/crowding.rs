//! Decides which replicas a forced stop-first update moves. A replica leaves its node only if that makes the
//! service's spread more even, so the update of a balanced service moves none.

use std::collections::BTreeMap;

use shoal_proto::id::NodeId;

use super::NodeCache;
use super::filter::PlacementRequest;
use super::node_view::NodeView;
use super::replacements::PendingReplacements;
use super::spread::{label_value, spread_labels};

/// The number of a service's slots in each *domain*, which is a branch of its spread preferences or a node.
#[derive(Debug, Default)]
pub(super) struct Crowding {
    /// Indexed by domain.
    slots: Vec<i64>,
    /// The domains of each node, widest first.
    domains: BTreeMap<NodeId, Vec<usize>>,
}

impl Crowding {
    pub(super) fn new(
        nodes: &NodeCache,
        request: &PlacementRequest<'_>,
        replacements: &PendingReplacements,
    ) -> Self {
        let labels = spread_labels(&request.template.placement.spread);
        let (mut crowding, mut branches) = (Self::default(), BTreeMap::new());
        for view in nodes.iter() {
            let mut new_domain = || {
                crowding.slots.push(0);
                crowding.slots.len() - 1
            };
            let mut domains: Vec<usize> = Vec::new();
            for label in &labels {
                let branch = (domains.last().copied(), label_value(label, &view.node));
                domains.push(*branches.entry(branch).or_insert_with(&mut new_domain));
            }
            domains.push(new_domain());
            crowding.domains.insert(view.id(), domains);
            crowding.add(view.id(), replacements.slots(view, request.service).into());
        }
        crowding
    }

    /// Returns the emptiest node that `fits`, if it is a better place for one slot of `from`, and counts the move.
    pub(super) fn relieve(
        &mut self,
        from: NodeId,
        nodes: &NodeCache,
        fits: impl Fn(&NodeView) -> bool,
    ) -> Option<NodeId> {
        self.add(from, -1);
        // No node has fewer than zero tasks, so `from` wins all ties.
        let (mut best, mut best_domains, mut best_tasks) = (from, self.domains.get(&from)?, 0);
        for (view, domains) in nodes.iter().zip(self.domains.values()) {
            let slots = |domain: &usize| self.slots[*domain];
            let order = domains.iter().map(slots).cmp(best_domains.iter().map(slots));
            if order.then(view.total_replicas().cmp(&best_tasks)).is_lt() && fits(view) {
                (best, best_domains, best_tasks) = (view.id(), domains, view.total_replicas());
            }
        }
        self.add(best, 1);
        (best != from).then_some(best)
    }

    fn add(&mut self, node: NodeId, slots: i64) {
        for domain in self.domains.get(&node).into_iter().flatten() {
            self.slots[*domain] += slots;
        }
    }
}
