//! A stale leader, which is partitioned from the other managers but still reachable by agents. It keeps
//! reconciling and responding until it detects the partition. None of its new proposals commit.

use crate::coverage::CoveragePoint;
use crate::world::{Event, World};

/// Minimum and maximum time until a stale leader steps down.
const STEP_DOWN_MS: (u64, u64) = (500, 6_000);

impl World {
    /// Partitions the leader from the other managers, which then elect a new one.
    pub(crate) fn partition_leader(&mut self) {
        let Some(leadership) = self.leadership.take() else {
            return;
        };
        self.coverage.count(CoveragePoint::LeaderPartitioned);
        let term = leadership.term;
        self.stale_leader = Some(leadership);
        self.end_term(term);
        let delay_ms = self.between(STEP_DOWN_MS.0, STEP_DOWN_MS.1);
        self.schedule_after(delay_ms, Event::StaleLeaderStepsDown(term));
    }

    /// Returns whether `manager` is the partitioned, stale leader.
    pub(crate) fn is_partitioned(&self, manager: usize) -> bool {
        let stale = self.stale_leader.as_ref();
        stale.is_some_and(|stale| stale.manager == manager)
    }

    /// Makes the stale leader of `term` step down and rejoin as a follower.
    pub(crate) fn step_down_stale_leader(&mut self, term: u64) {
        if self.stale_leader.as_ref().is_none_or(|stale| stale.term != term) {
            return;
        }
        self.stale_leader = None;
        if self.leadership.is_none() {
            self.schedule_after(300, Event::Elect);
        }
    }

    /// Runs `act` as the leader of `term`, which may be the current leader or the stale one.
    pub(crate) fn as_leader_of(&mut self, term: u64, act: impl FnOnce(&mut Self)) {
        let is_stale = self.stale_leader.as_ref().is_some_and(|stale| stale.term == term);
        if is_stale {
            std::mem::swap(&mut self.leadership, &mut self.stale_leader);
        }
        act(self);
        if is_stale {
            std::mem::swap(&mut self.leadership, &mut self.stale_leader);
        }
    }
}
