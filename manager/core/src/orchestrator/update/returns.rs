//! Handles outdated slots that lose their task during a rollout.
//!
//! Such slots get the new template first, because it may fix the failure. If the new template fits on no
//! node, the slot falls back to its old template, and the rollout returns to it once that task is running.

use std::sync::Arc;

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::service::SlotKey;
use shoal_proto::task::{DesiredState, Task, TaskPlan};

use super::super::draft::Draft;
use super::super::scope::Standing;
use super::super::slot::{Facts, is_open};
use super::Round;
use crate::scheduler::filter::{Binding, Request};
use crate::scheduler::node_view::NodeView;
use crate::scheduler::succession::Succession;
use crate::scheduler::{generic, volumes};

/// Interval for checking whether the new template fits. Polling is needed because no pending task triggers a
/// retry.
pub(super) const LOOK_MS: u64 = 5_000;

impl<'a> Round<'_, 'a> {
    /// Returns whether the rollout must skip an outdated slot in this step.
    pub(super) fn is_left_alone(&mut self, facts: &Facts<'a>, draft: &mut Draft<'_>) -> bool {
        let Some(main) = facts.main else {
            return false;
        };
        if facts.next.is_none() && self.on_lost_node(main) {
            // The eviction rate limit determines when this task is replaced. It must not block other slots
            // until then.
            return true;
        }
        let returns = self.comes_back(facts, main) && !self.claims_place(facts, main, draft);
        self.returns |= returns;
        returns
    }

    /// Returns whether a slot is due for a new task of its old template, because its running task has ended,
    /// must leave its node, or is on a lost node.
    fn comes_back(&self, facts: &Facts<'a>, main: &Task) -> bool {
        let ran = |task: &Task| task.status.running_since.is_some();
        let goes = self.on_lost_node(main) || matches!(self.scope.standing(main), Standing::Leaving(_));
        match facts.next {
            Some(_) => goes,
            None if ran(main) => goes || !is_open(main),
            None if !is_open(main) => false,
            None => {
                let before = main.plan.replaces();
                // Assume that a predecessor ran if it has already been deleted.
                before.is_some_and(|(before, _)| self.scope.state.task(before).is_none_or(|it| ran(it)))
            }
        }
    }

    /// Returns whether the new template fits on a node for this slot, and if so reserves the capacity
    /// tentatively.
    ///
    /// The check must agree with the scheduler's, or the two would keep undoing each other's work.
    fn claims_place(&mut self, facts: &Facts<'a>, main: &'a Arc<Task>, draft: &mut Draft<'_>) -> bool {
        let Some(mut request) = self.request(draft) else {
            return true;
        };
        let newest = facts.next.unwrap_or(main);
        let mut live = [newest, main].into_iter();
        if let Some(counted) = live.find_map(|task| place_of(draft, task)) {
            request.leave(&counted.node);
        }
        // If the main task is lost, the update replaces its substitute as well, so that reservation can be
        // reused.
        let old = if self.on_lost_node(main) { newest } else { main };
        let Some((node, inherits)) = self.find(&request, (facts.key, old), draft) else {
            return false;
        };
        if let Some(view) = draft.nodes().get(node) {
            request.count(&view.node);
            let plan = TaskPlan {
                inherits,
                given: generic::give(view, &request.template.generic, inherits).unwrap_or_default(),
                ..TaskPlan::new(
                    request.service,
                    facts.key,
                    self.scope.wanted.id,
                    DesiredState::Ready,
                )
            };
            draft.claim(node, plan, &request.demand);
        }
        self.request = Some(request);
        true
    }

    fn find(
        &mut self,
        request: &Request<'_>,
        (slot, old): (SlotKey, &Task),
        draft: &Draft<'_>,
    ) -> Option<(NodeId, Option<TaskId>)> {
        let binding = volumes::binding(draft, request.template, old);
        let fits = |view: &&NodeView, old| request.obstacle(view, &binding, old).is_none();
        if let Some(own) = place_of(draft, old).filter(|own| fits(own, Some(old.id))) {
            return Some((own.id(), Some(old.id)));
        }
        let nodes = draft.nodes();
        if let SlotKey::Node(node) = slot {
            let own = nodes.get(node).filter(|view| fits(view, None));
            return own.map(|view| (view.id(), None));
        }
        let mut others = nodes.iter().enumerate().skip(self.full);
        let found = others.find(|(_, view)| fits(view, None));
        if binding == Binding::Free && !request.must_be_even() {
            self.full = found.map_or(usize::MAX, |(at, _)| at);
        }
        found.map(|(_, view)| (view.id(), None))
    }

    /// Returns the placement requirements of the new template, including earlier tentative reservations.
    fn request(&self, draft: &Draft<'_>) -> Option<Request<'a>> {
        let scope = self.scope;
        self.request.clone().or_else(|| {
            let request = scope.request(scope.wanted.id)?;
            let succession = Succession::of(draft, scope.service.id, &[]);
            Some(Request::clone(&request).among(draft.nodes().iter(), &succession))
        })
    }
}

/// Returns the node on which the task's reservation counts as an active replica.
fn place_of<'d>(draft: &'d Draft<'_>, task: &Task) -> Option<&'d NodeView> {
    let view = draft.nodes().get(task.plan.node?)?;
    view.holds_wanted(task.id).then_some(view)
}
