//! Enforces `max_skew`, a hard limit on the difference in replica counts between the values of a service's
//! first spread label. A spread preference alone is only best effort.
//!
//! It compares only zones with an available node that meets the constraints. A zone that is down or excluded therefore
//! blocks no placement, but a full zone does.
//!
//! A scale-down removes running tasks from the fullest zone first, and there from the fullest node. A stop-first update
//! keeps each slot on its node. With `--force`, it moves a slot if that makes the spread more even.
//!
//! A slot has two tasks during a replacement:
//!
//! | Rule | Counts the slot |
//! | --- | --- |
//! | Ranking | Once, on the new task's node; nowhere while the new task is pending |
//! | `max_skew` | Once, on the new task's node; on the old task's node while the new task is pending |
//! | `max_replicas_per_node` | Twice, because both tasks exist, unless they share a reservation |

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::object::node::Node;
use shoal_proto::object::reason::Obstacle;
use shoal_proto::spec::constraint::{self, NodeAttribute};

use super::filter::{PlacementRequest, availability_obstacle};
use super::node_view::NodeView;
use super::replacements::PendingReplacements;
use super::spread::label_value;

/// The replica count for each value of the spread label.
#[derive(Debug, Clone)]
pub struct SkewCounter {
    label: NodeAttribute,
    limit: u64,
    replicas: BTreeMap<String, u64>,
    /// Label values with an available and suitable node, regardless of free capacity. Only these are
    /// compared, so a zone that is entirely down does not block placement.
    eligible: BTreeSet<String>,
}

impl SkewCounter {
    /// Counts the replicas on `views`. Returns `None` if the template has no skew limit.
    pub fn new<'v>(
        request: &PlacementRequest<'_>,
        views: impl Iterator<Item = &'v NodeView>,
        replacements: &PendingReplacements,
    ) -> Option<Self> {
        let placement = &request.template.placement;
        let label = placement.spread.first().filter(|_| placement.max_skew > 0)?;
        let mut skew = Self {
            label: constraint::parse_spread(label).ok()?,
            limit: placement.max_skew,
            replicas: BTreeMap::new(),
            eligible: BTreeSet::new(),
        };
        for view in views {
            let value = label_value(&skew.label, &view.node).to_owned();
            if availability_obstacle(&view.node).is_none()
                && request.suitability_obstacle(&view.node).is_none()
            {
                skew.eligible.insert(value.clone());
            }
            *skew.replicas.entry(value).or_default() += u64::from(replacements.slots(view, request.service));
        }
        Some(skew)
    }

    /// Returns an obstacle if one more replica on `node` would exceed the limit.
    pub fn obstacle(&self, node: &Node) -> Option<Obstacle> {
        let value = label_value(&self.label, node);
        let replicas = |value: &str| self.replicas.get(value).copied().unwrap_or_default();
        let after = replicas(value) + 1;
        let others = self.eligible.iter().filter(|eligible| *eligible != value);
        let skew = after.saturating_sub(others.map(|eligible| replicas(eligible)).min()?);
        (skew > self.limit).then(|| Obstacle::Skew {
            value: value.to_owned(),
            skew,
            limit: self.limit,
        })
    }

    pub fn add_replica(&mut self, node: &Node) {
        let value = label_value(&self.label, node).to_owned();
        *self.replicas.entry(value).or_default() += 1;
    }

    pub fn remove_replica(&mut self, node: &Node) {
        if let Some(replicas) = self.replicas.get_mut(label_value(&self.label, node)) {
            *replicas = replicas.saturating_sub(1);
        }
    }
}
