//! Slots that cannot leave their node: those of a global service, and those with a local volume.
//!
//! A rollout skips such a slot while its node is unavailable, and relies on the other slots to test the new
//! template. If it would skip every slot, an update waits, so that its failure action still applies later.

use std::collections::BTreeMap;

use shoal_proto::object::reason::{Obstacle, Reason};
use shoal_proto::object::task::Task;
use shoal_proto::object::update::{Rollout, RolloutDirection};

use super::RolloutProgress;
use crate::orchestrator::slot::SlotTasks;
use crate::scheduler::explain::tally;
use crate::scheduler::filter::availability_obstacle;
use crate::state::predicates::node_of;

impl RolloutProgress<'_, '_> {
    /// Returns whether a task can be replaced now.
    pub(super) fn can_replace(&self, task: &Task) -> bool {
        self.pinned_node_obstacle(task).is_none()
    }

    /// Returns the reason to wait if every slot is pinned to an unavailable node and none has run the new template.
    pub(super) fn pinned_wait_reason(&self, rollout: &Rollout) -> Option<Reason> {
        if rollout.direction == RolloutDirection::Rollback {
            return None;
        }
        let is_updated = |task: &Task| self.scope.is_up_to_date(task) && task.status.running_since.is_some();
        let mut obstacles = BTreeMap::new();
        // A slot that a scale-up has just added gets its first task in this step.
        let is_added =
            |slot: &&SlotTasks<'_>| slot.main.is_none() && self.scope.exhausted_slot(slot.key).is_none();
        for slot_tasks in self.slots.values().filter(|slot| !is_added(slot)) {
            let main = slot_tasks.main.filter(|main| !is_updated(main))?;
            obstacles.insert(main.plan.node, self.pinned_node_obstacle(main)?);
        }
        (!obstacles.is_empty()).then(|| Reason::NoSuitableNode(tally(obstacles.into_values())))
    }

    /// Returns why the task's node is unavailable, if the task is pinned to it.
    fn pinned_node_obstacle(&self, task: &Task) -> Option<Obstacle> {
        let obstacle = availability_obstacle(node_of(self.scope.state, task)?)?;
        (self.scope.is_global() || self.scope.pinning_volume(task).is_some()).then_some(obstacle)
    }
}
