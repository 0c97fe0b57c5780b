//! Probation of a slot in which a new template has crashed.
//!
//! A version that crashes after ten seconds runs most of the time, so a running task proves little. The slot counts as
//! serving again once a task has clearly outlasted the crashes, and has run for the monitor period. The template of the
//! good revision has already proved itself, and is never on probation.

use shoal_proto::id::RevisionId;
use shoal_proto::object::service::{Revision, Service};
use shoal_proto::object::task::Task;

use super::crash_loop::{STABLE_RUN_MS, outlasting_ms, run_ms};
use super::crash_record;
use crate::draft::Draft;
use crate::state::State;
use crate::state::predicates::{has_crashed, policy_of};

/// The longest probation, unless the monitor period is longer.
const PERIOD_MAX_MS: u64 = 600_000;

/// Returns whether the task needs no probation or has passed it. Otherwise requests a reconcile at its end.
pub(super) fn has_passed(draft: &mut Draft<'_>, service: &Service, task: &Task) -> bool {
    let Some(ran_ms) = longest_crashed_run_ms(draft.state, service, task) else {
        return true;
    };
    let period_ms = outlasting_ms(ran_ms).min(PERIOD_MAX_MS);
    draft.has_served_for(task, period_ms.max(policy_of(service).monitor_ms))
}

/// Returns the longest run of the task's template that ended in a crash, since the good template last ran in the slot.
fn longest_crashed_run_ms(state: &State, service: &Service, task: &Task) -> Option<u64> {
    if is_good(state, service, task.plan.revision) {
        return None;
    }
    let recorded = crash_record::of(state, task).map(|record| record.longest_run_ms);
    recorded.max(has_crashed(task).then(|| run_ms(task))).or_else(|| {
        // Below level 5, only the slot's streak of short runs is stored.
        let slot = state.slot(service.id, task.plan.slot)?;
        (slot.revision == task.plan.revision && slot.crashes.is_some()).then_some(STABLE_RUN_MS)
    })
}

/// Returns whether a revision has the template of the service's good revision.
pub(super) fn is_good(state: &State, service: &Service, revision: RevisionId) -> bool {
    service
        .good_revision
        .is_some_and(|good| is_same_template(state, good, revision))
}

/// Returns whether the template of `revision` was first deployed after the good revision, or was skipped before it.
pub(crate) fn was_never_good(state: &State, service: &Service, revision: &Revision) -> bool {
    let good = service.good_revision.and_then(|id| state.revision(id));
    let good_number = good.map_or(0, |good| good.number);
    let mut revisions = state.revisions_of(service.id);
    service.skipped_templates.contains(&revision.digest)
        || revisions.all(|stored| stored.digest != revision.digest || stored.number > good_number)
}

fn is_same_template(state: &State, one: RevisionId, other: RevisionId) -> bool {
    let digest = |id| state.revision(id).map(|revision| revision.digest);
    one == other || digest(one) == digest(other)
}
