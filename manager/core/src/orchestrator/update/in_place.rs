//! Reports why a start-first rollout fell back to stop-first.
//!
//! If two tasks of a slot cannot run at once, the scheduler lets the new task reuse the old task's
//! reservation. This module only records the reason in the rollout status.

use shoal_proto::reason::Reason;
use shoal_proto::task::Task;
use shoal_proto::update::{Rollout, UpdateOrder};

use super::super::draft::Draft;
use super::Round;
use crate::scheduler::filter::Binding;
use crate::scheduler::node_view::NodeView;
use crate::scheduler::{explain, volumes};

impl Round<'_, '_> {
    /// Records the reason for the first slot that fell back to stop-first. Does so once per rollout.
    pub(super) fn say_what_takes_places(&self, draft: &Draft<'_>, rollout: &mut Rollout) {
        if self.scope.policy().order != UpdateOrder::StartFirst || rollout.stop_first.is_some() {
            return;
        }
        let mut heirs = self.slots.values().filter_map(|facts| facts.next.or(facts.main));
        let heir = heirs.find(|task| {
            let old = task.plan.inherits.and_then(|old| self.scope.state.task(old));
            let made = task.meta.created_at >= rollout.started_at && self.scope.is_current(task);
            made && old.is_some_and(|old| old.status.running_since.is_some())
        });
        rollout.stop_first = heir.and_then(|heir| self.why_not_beside(draft, heir));
    }

    /// Returns the reason why no node could run `heir` alongside its predecessor.
    fn why_not_beside(&self, draft: &Draft<'_>, heir: &Task) -> Option<Reason> {
        let revision = self.scope.state.revision(heir.plan.revision)?;
        if volumes::is_exclusive(&revision.template) {
            let volume = volumes::node_bound(&revision.template).next()?;
            let why = format!("two tasks must not write to volume {volume} at once");
            return Some(Reason::Other(why));
        }
        let request = self.scope.request(heir.plan.revision)?;
        let own = |view: &&NodeView| !self.scope.is_global() || Some(view.node.id) == heir.plan.node;
        let nodes = draft.nodes().iter().filter(own);
        let why = explain::no_suitable_node(&request, &Binding::Free, None, nodes);
        // The obstacle may have disappeared since placement. Another slot may provide a reason later.
        (why != Reason::NoSuitableNode(Vec::new())).then_some(why)
    }
}
