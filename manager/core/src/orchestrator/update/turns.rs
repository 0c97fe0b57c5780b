//! Determines the order in which outdated slots are replaced.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::constraint;
use shoal_proto::service::SlotKey;

use super::super::slot::Facts;
use super::Round;
use crate::scheduler::spread::value_of;

impl Round<'_, '_> {
    /// Sorts the outdated slots: first those that are not running, then those that must leave their node.
    /// Ties alternate between zones.
    pub(super) fn put_in_order(&mut self) {
        let (scope, slots, turns) = (self.scope, self.slots, self.turns());
        self.dirty.sort_by_cached_key(|key| {
            let facts = slots.get(key);
            let stays = facts.and_then(|facts| facts.main);
            let stays = stays.is_some_and(|main| scope.standing(main).is_fine());
            (
                facts.is_some_and(Facts::is_running),
                stays,
                turns.get(key).copied(),
                *key,
            )
        });
    }

    /// Returns each slot's position within its zone, counting up-to-date slots first. A zone is a value of
    /// the service's first spread preference.
    fn turns(&self) -> BTreeMap<SlotKey, u32> {
        let first = self
            .scope
            .wanted
            .template
            .placement
            .spread
            .first()
            .filter(|_| !self.dirty.is_empty());
        let Some(level) = first.and_then(|text| constraint::spread(text).ok()) else {
            return BTreeMap::new();
        };
        let dirty: BTreeSet<&SlotKey> = self.dirty.iter().collect();
        let done = self.slots.keys().filter(|key| !dirty.contains(key));
        let mut counts = BTreeMap::new();
        let turn = |key: &SlotKey| {
            let node = self.scope.state.node(self.slots.get(key)?.main?.plan.node?)?;
            let count = counts.entry(value_of(&level, node)).or_insert(0);
            *count += 1;
            Some((*key, *count))
        };
        done.chain(&self.dirty).filter_map(turn).collect()
    }
}
