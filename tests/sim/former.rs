//! A stale leader, which is partitioned from the other managers but still reachable by agents. It keeps
//! reconciling and responding until it detects the partition. None of its new proposals commit.

use crate::tally::Met;
use crate::world::{Event, World};

/// Minimum and maximum time until a stale leader steps down.
const UNAWARE_MS: (u64, u64) = (500, 6_000);

impl World {
    /// Partitions the leader from the other managers, which then elect a new one.
    pub(crate) fn part_from_leader(&mut self) {
        let Some(lead) = self.lead.take() else {
            return;
        };
        self.tally.count(Met::LeaderUnaware);
        let term = lead.term;
        self.former = Some(lead);
        self.end_term(term);
        let aware = self.between(UNAWARE_MS.0, UNAWARE_MS.1);
        self.after(aware, Event::FormerAware(term));
    }

    /// Returns whether `manager` is the partitioned, stale leader.
    pub(crate) fn is_apart(&self, manager: usize) -> bool {
        let former = self.former.as_ref();
        former.is_some_and(|former| former.manager == manager)
    }

    /// Makes the stale leader of `term` step down and rejoin as a follower.
    pub(crate) fn former_aware(&mut self, term: u64) {
        if self.former.as_ref().is_none_or(|former| former.term != term) {
            return;
        }
        self.former = None;
        if self.lead.is_none() {
            self.after(300, Event::Elect);
        }
    }

    /// Runs `act` as the leader of `term`, which may be the current leader or the stale one.
    pub(crate) fn as_leader_of(&mut self, term: u64, act: impl FnOnce(&mut Self)) {
        let is_former = self.former.as_ref().is_some_and(|former| former.term == term);
        if is_former {
            std::mem::swap(&mut self.lead, &mut self.former);
        }
        act(self);
        if is_former {
            std::mem::swap(&mut self.lead, &mut self.former);
        }
    }
}
