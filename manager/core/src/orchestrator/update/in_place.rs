//! Reports why a start-first rolling update fell back to stop-first.
//!
//! If two tasks of a slot (one replica) cannot run at once, the scheduler lets the new task reuse the old
//! task's reservation, and sets its `inherits_from`. The new task then starts only after the old one has
//! stopped. This module only records the reason in the rollout status.

use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::Task;
use shoal_proto::object::update::Rollout;

use super::RolloutProgress;
use crate::scheduler::filter::VolumeBinding;
use crate::scheduler::node_view::NodeView;
use crate::scheduler::{explain, volumes};
use crate::state::predicates::handover;

impl RolloutProgress<'_, '_> {
    /// Records the reason for the first slot that fell back to stop-first. Does so once per rollout.
    pub(super) fn record_stop_first_reason(&self, rollout: &mut Rollout) {
        if rollout.stop_first.is_some() {
            return;
        }
        let scope = self.scope;
        let would_start_first = |old: &Task| {
            let handover = handover(scope.state, scope.service, old, &scope.desired.template);
            handover.update_obstacle().is_none()
        };
        let mut newest_tasks = self
            .slots
            .values()
            .filter_map(|slot_tasks| slot_tasks.next.or(slot_tasks.main));
        let replacement = newest_tasks.find(|task| {
            let old = task.plan.inherits_from.and_then(|old| self.scope.state.task(old));
            let created_by_rollout =
                task.meta.created_at >= rollout.started_at && self.scope.is_up_to_date(task);
            created_by_rollout
                && old.is_some_and(|old| old.status.running_since.is_some() && would_start_first(old))
        });
        rollout.stop_first = replacement.and_then(|replacement| self.stop_first_reason(replacement));
    }

    /// Returns the reason why no node could run `replacement` alongside its predecessor.
    fn stop_first_reason(&self, replacement: &Task) -> Option<Reason> {
        let revision = self.scope.state.revision(replacement.plan.revision)?;
        if let Some(volume) = volumes::exclusive_volume(&revision.template) {
            let reason = format!("two tasks must not write to volume {volume} at once");
            return Some(Reason::Other(reason));
        }
        let request = self.scope.request(replacement.plan.revision)?;
        let is_candidate =
            |view: &&NodeView| !self.scope.is_global() || Some(view.node.id) == replacement.plan.node;
        let nodes = self.capacity.nodes.iter().filter(is_candidate);
        let reason = explain::no_suitable_node(&request, &VolumeBinding::Free, None, nodes);
        // The obstacle may have disappeared since placement. Another slot may provide a reason later.
        (reason != Reason::NoSuitableNode(Vec::new())).then_some(reason)
    }
}
