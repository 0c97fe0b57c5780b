//! Previews task placement for a proposed change, by running the real leader on a copy of the state.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::object::Cause;
use shoal_proto::time::Timestamp;

use super::pretence::Pretence;
use crate::ids::IdSource;
use crate::orchestrator::slot::is_open;
use crate::state::{Group, Proposal, State};
use crate::why::Look;

/// The predicted placement of one service's tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Places {
    /// The number of tasks on each node.
    pub nodes: BTreeMap<NodeId, u64>,
    /// The distinct reasons why other tasks would stay pending.
    pub waits: Vec<String>,
}

/// Predicts the placement of `services` after `group` is applied. Returns an empty map if the group would be
/// rejected.
#[must_use]
pub fn places(
    state: &State,
    group: Group,
    services: &BTreeSet<ServiceId>,
    now: Timestamp,
) -> BTreeMap<ServiceId, Places> {
    let mut after = state.clone();
    let proposal = Proposal::new(now.max(state.newest_time()), Cause::default(), vec![group]);
    let applied = after.apply(state.index() + 1, &proposal);
    if applied.results.iter().any(Result::is_err) {
        return BTreeMap::new();
    }
    let mut pretence = Pretence::begin(&after, now, IdSource::from_seed(state.index()));
    pretence.run();
    let look = Look::at(&pretence.state, pretence.now);
    services.iter().map(|id| (*id, places_of(&look, *id))).collect()
}

fn places_of(look: &Look<'_>, service: ServiceId) -> Places {
    let mut places = Places::default();
    let tasks = look.state().tasks_of_service(service);
    for task in tasks.filter(|task| task.plan.desired.wants_to_run() && is_open(task)) {
        match (task.plan.node, task.plan.pending.as_deref()) {
            (Some(node), _) => *places.nodes.entry(node).or_default() += 1,
            (None, reason) => {
                let reason = reason.map_or_else(|| "not placed yet".to_owned(), |reason| look.reason(reason));
                if !places.waits.contains(&reason) {
                    places.waits.push(reason);
                }
            }
        }
    }
    places
}
