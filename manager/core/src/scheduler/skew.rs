//! Enforces `max_skew`, a hard limit on the difference in replica counts between the values of a service's
//! first spread label. A spread preference alone is only best effort.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::constraint::{self, Subject};
use shoal_proto::node::Node;
use shoal_proto::reason::Obstacle;

use super::filter::{Request, availability};
use super::node_view::NodeView;
use super::spread::value_of;
use super::succession::Succession;

/// The replica count for each value of the spread label.
#[derive(Debug, Clone)]
pub struct Skew {
    over: Subject,
    limit: u64,
    copies: BTreeMap<String, u64>,
    /// Label values with an available and suitable node, regardless of free capacity. Only these are
    /// compared, so a zone that is entirely down does not block placement.
    open: BTreeSet<String>,
}

impl Skew {
    /// Counts the replicas on `views`. Returns `None` if the template has no skew limit.
    #[must_use]
    pub fn of<'v>(
        request: &Request<'_>,
        views: impl Iterator<Item = &'v NodeView>,
        succession: &Succession,
    ) -> Option<Self> {
        let placement = &request.template.placement;
        let over = placement.spread.first().filter(|_| placement.max_skew > 0)?;
        let mut skew = Self {
            over: constraint::spread(over).ok()?,
            limit: placement.max_skew,
            copies: BTreeMap::new(),
            open: BTreeSet::new(),
        };
        for view in views {
            let value = value_of(&skew.over, &view.node).to_owned();
            if availability(&view.node).is_none() && request.suitability(&view.node).is_none() {
                skew.open.insert(value.clone());
            }
            *skew.copies.entry(value).or_default() += u64::from(succession.slots(view, request.service));
        }
        Some(skew)
    }

    /// Returns an obstacle if one more replica on `node` would exceed the limit.
    #[must_use]
    pub fn obstacle(&self, node: &Node) -> Option<Obstacle> {
        let value = value_of(&self.over, node);
        let copies = |value: &str| self.copies.get(value).copied().unwrap_or_default();
        let after = copies(value) + 1;
        let others = self.open.iter().filter(|open| *open != value);
        let ahead = after.saturating_sub(others.map(|open| copies(open)).min()?);
        (ahead > self.limit).then(|| Obstacle::Skew {
            value: value.to_owned(),
            ahead,
            limit: self.limit,
        })
    }

    /// Adds one replica on `node`.
    pub fn count(&mut self, node: &Node) {
        let value = value_of(&self.over, node).to_owned();
        *self.copies.entry(value).or_default() += 1;
    }

    /// Removes one replica on `node`.
    pub fn leave(&mut self, node: &Node) {
        if let Some(copies) = self.copies.get_mut(value_of(&self.over, node)) {
            *copies = copies.saturating_sub(1);
        }
    }
}
