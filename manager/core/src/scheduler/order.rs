//! Decides the order in which the scheduler places the tasks of several services.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_proto::object::service::SlotKey;
use shoal_proto::object::task::Task;

use super::filter::PlacementRequest;
use super::scarcity::Choices;
use super::{NodeCache, volumes};
use crate::draft::Draft;
use crate::state::State;

/// Number of turns in which partners place one task each. Their remaining tasks follow as one batch.
const TURNS: usize = 16;

/// The pending tasks of one revision.
pub(super) type Batch<'r> = (PlacementRequest<'r>, Vec<Arc<Task>>);

/// Sorts by priority, then puts global services first, and then the services with the fewest choices. The batches of
/// one service keep their order.
pub(super) fn sort(draft: &Draft<'_>, nodes: &mut NodeCache, batches: &mut [Batch<'_>]) {
    if batches.len() < 2 {
        return;
    }
    let mut fewest = BTreeMap::new();
    for (request, tasks) in batches.iter().filter(|(_, tasks)| has_choice(&tasks[0])) {
        let binding = volumes::binding(draft, request.template, &tasks[0]);
        let choices = Choices::count(nodes, request, &binding);
        let least = fewest.entry(request.service).or_insert(choices);
        *least = choices.min(*least);
    }
    batches.sort_by_cached_key(|(request, _)| {
        let priority = draft.state.priority_of(request.service);
        (Reverse(priority), fewest.get(&request.service).copied())
    });
}

/// Lets the services with an `apart_from` rule take turns, because the first one would otherwise spread over every node
/// and leave none for its partner. A higher priority still goes first with all its tasks.
pub(super) fn interleave_partners<'r>(state: &State, batches: Vec<Batch<'r>>) -> Vec<Batch<'r>> {
    let separated = state.separated_services();
    if separated.is_empty() {
        return batches;
    }
    let mut turns = Vec::new();
    for (request, mut tasks) in batches {
        let single = if separated.contains(&request.service) {
            TURNS
        } else {
            0
        };
        let rest = tasks.split_off(tasks.len().min(single));
        let parts = tasks.into_iter().map(|task| vec![task]).chain([rest]);
        let parts = parts.filter(|part| !part.is_empty());
        turns.extend(parts.map(|part| (request.clone(), part)).enumerate());
    }
    turns.sort_by_key(|(turn, (request, _))| (Reverse(state.priority_of(request.service)), *turn));
    turns.into_iter().map(|(_, batch)| batch).collect()
}

/// Returns whether a task may run on any node, unlike a global task.
pub(super) fn has_choice(task: &Task) -> bool {
    !matches!(task.plan.slot, SlotKey::Node(_))
}
