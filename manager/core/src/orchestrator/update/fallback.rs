//! Handles outdated slots (replicas that a rolling update has yet to replace) that lose their task during the
//! update.
//!
//! Such slots get the new template first, because it may fix the failure. If the new template fits on no
//! node, the slot falls back to its old template, and the rollout returns to it once that task is running.
//!
//! To predict whether the template fits, this module runs the scheduler's filters and reserves the capacity
//! tentatively for the current *step* (reconcile pass). In a slot, `main` is the current task and `next` its
//! replacement. A `NodeView` is a node with its current usage.
//!
//! An outdated task that ends during an update or a pause restarts with its own revision, because only the rollout
//! updates slots. A running rollout takes such a slot first, since the new template may fix the failure. During a
//! rollback the slot gets the restored revision at once, so the failed one never starts again.
//!
//! A rollout whose new task fits on no node cannot finish, and reports the obstacle. Two kinds of slot do not hold it
//! up:
//!
//! - A slot that a volume pins to an unavailable node. It is updated when the node is available again. If that
//!   applies to every slot, the update waits, because no task has tested the new template.
//! - A slot that the restart policy had left empty and whose new task is pending. It has no running task to protect, and
//!   the other slots may need the fix.

use std::sync::Arc;

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::task::{DesiredState, Task, TaskPlan};

use super::super::slot::SlotTasks;
use super::RolloutProgress;
use crate::draft::Draft;
use crate::orchestrator::context::TaskNodeState;
use crate::orchestrator::probation;
use crate::scheduler::claims::SlotClaim;
use crate::scheduler::filter::{PlacementRequest, VolumeBinding};
use crate::scheduler::node_view::NodeView;
use crate::scheduler::replacements::PendingReplacements;
use crate::scheduler::{NodeCache, generic, volumes};
use crate::state::predicates::is_unfinished;

/// Interval for checking whether the new template fits. Polling is needed because no pending task triggers a
/// retry.
pub(super) const CAPACITY_POLL_MS: u64 = 5_000;

impl<'a> RolloutProgress<'_, 'a> {
    /// Returns whether the rollout must skip an outdated slot in this step.
    pub(super) fn should_skip(&mut self, slot_tasks: &SlotTasks<'a>, draft: &Draft<'_>) -> bool {
        let Some(main) = slot_tasks.main else {
            return false;
        };
        if slot_tasks.next.is_none() && self.on_lost_node(main) {
            // The eviction rate limit determines when this task is replaced. It must not block other slots
            // until then.
            return true;
        }
        if !self.is_recovering(slot_tasks, main, draft) {
            return false;
        }
        let claims = self.capacity.nodes.lift_claims(main);
        let falls_back = !self.try_reserve(slot_tasks, main, &claims, draft);
        self.capacity.nodes.restore_claims(claims);
        self.has_fallback |= falls_back;
        falls_back
    }

    /// Returns whether a slot is due for a new task of its old template, because its running task has ended,
    /// must leave its node, or is on a lost node.
    fn is_recovering(&self, slot_tasks: &SlotTasks<'a>, main: &Task, draft: &Draft<'_>) -> bool {
        let ran = |task: &Task| task.status.running_since.is_some();
        let must_move = self.on_lost_node(main)
            || matches!(self.scope.task_node_state(main), TaskNodeState::MustLeave(_));
        match slot_tasks.next {
            Some(_) => must_move,
            None if ran(main) => must_move || !is_unfinished(main),
            // A task that may have started gets a handover too.
            None if must_move && is_unfinished(main) && !draft.is_unstarted(main) => true,
            // In the last two cases `main` has never run. It counts only while it starts in place of a task
            // that did.
            None if !is_unfinished(main) || self.is_untried(main) => false,
            None => {
                let replaced = main.plan.replaces();
                // Assume that a predecessor ran if it has already been deleted.
                replaced.is_some_and(|(id, _)| self.scope.state.task(id).is_none_or(|task| ran(task)))
            }
        }
    }

    /// Returns whether a task waits for a node with the template of an earlier update, which has never started.
    fn is_untried(&self, task: &Task) -> bool {
        let (scope, revision) = (self.scope, task.plan.revision);
        task.plan.node.is_none()
            && scope.service.good_revision.is_some()
            && !probation::is_good(scope.state, scope.service, revision)
            && !scope.started_revisions().contains(&revision)
    }

    /// Returns whether the new template fits on a node for this slot, and if so reserves the capacity
    /// tentatively.
    ///
    /// The check must agree with the scheduler's, or the two would keep undoing each other's work.
    fn try_reserve(
        &mut self,
        slot_tasks: &SlotTasks<'a>,
        main: &'a Arc<Task>,
        claims: &[SlotClaim],
        draft: &Draft<'_>,
    ) -> bool {
        let Some(mut request) = self.request(draft) else {
            return true;
        };
        request
            .separations
            .select_slot(draft.state, request.service, slot_tasks.key);
        let newest = slot_tasks.next.unwrap_or(main);
        // The slot must not count against its own `max_skew` limit.
        let mut live = [newest, main].into_iter();
        if let Some(view) = live.find_map(|task| reserved_node(&self.capacity.nodes, task)) {
            request.remove_replica(&view.node);
        }
        // If the main task is lost, the update replaces its substitute as well, so that reservation can be
        // reused.
        let old = if self.on_lost_node(main) { newest } else { main };
        let Some((node, inherits)) = self.find_node(&request, old, claims, draft) else {
            return false;
        };
        // Count the new task on that node, so that later slots cannot use the same capacity.
        if let Some(view) = self.capacity.nodes.get(node) {
            request.add_replica(&view.node);
            let plan = TaskPlan {
                inherits_from: inherits,
                generic_resources: generic::allocate(view, &request.template.generic, inherits)
                    .unwrap_or_default(),
                ..TaskPlan::new(
                    request.service,
                    slot_tasks.key,
                    self.scope.desired.id,
                    DesiredState::Ready,
                )
            };
            self.capacity.reserve(node, plan, &request.demand, draft.now);
        }
        self.request = Some(request);
        true
    }

    /// Returns a node that fits the new template, and the task whose reservation it would reuse, if any.
    /// Tries the reservation of `old` and the lifted `claims` first.
    fn find_node(
        &mut self,
        request: &PlacementRequest<'_>,
        old: &Task,
        claims: &[SlotClaim],
        draft: &Draft<'_>,
    ) -> Option<(NodeId, Option<TaskId>)> {
        let binding = volumes::binding(draft, request.template, old);
        let fits = |view: &&NodeView, old| request.obstacle(view, &binding, old).is_none();
        if let Some(slot_node) =
            reserved_node(&self.capacity.nodes, old).filter(|slot_node| fits(slot_node, Some(old.id)))
        {
            return Some((slot_node.id(), Some(old.id)));
        }
        let nodes = &self.capacity.nodes;
        // A slot of a global service can use only its own node.
        if let SlotKey::Node(node) = old.plan.slot {
            let slot_node = nodes.get(node).filter(|view| fits(view, None));
            return slot_node.map(|view| (view.id(), None));
        }
        let mut claimed = claims.iter().filter_map(|claim| nodes.get(claim.node));
        if let Some(view) = claimed.find(|view| fits(view, None)) {
            return Some((view.id(), None));
        }
        let mut candidates = nodes.iter().enumerate().skip(self.skipped_nodes);
        let found = candidates.find(|(_, view)| fits(view, None));
        // Without volumes or a skew limit, a node that was rejected for this slot fits no later slot.
        if binding == VolumeBinding::Free && !request.has_skew_limit() {
            self.skipped_nodes = found.map_or(usize::MAX, |(index, _)| index);
        }
        found.map(|(_, view)| (view.id(), None))
    }

    /// Returns the placement requirements of the new template, including earlier tentative reservations.
    fn request(&self, draft: &Draft<'_>) -> Option<PlacementRequest<'a>> {
        let scope = self.scope;
        self.request.clone().or_else(|| {
            let request = scope.request(scope.desired.id)?;
            let replacements = PendingReplacements::for_live_set(draft, scope.service.id);
            let request = PlacementRequest::clone(&request).with_other_services(draft);
            Some(request.with_skew(self.capacity.nodes.iter(), &replacements))
        })
    }
}

/// Returns the node on which the task's reservation counts as an active replica.
fn reserved_node<'n>(nodes: &'n NodeCache, task: &Task) -> Option<&'n NodeView> {
    let view = nodes.get(task.plan.node?)?;
    view.has_active_reservation(task.id).then_some(view)
}
