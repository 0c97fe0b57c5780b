//! Capacity check for canary and blue-green releases, which run a second set of replicas beside the live one.
//! Predicts whether that new set fits, by running the scheduler on a copy of the state.

use std::collections::BTreeMap;

use shoal_proto::id::{ServiceId, TaskId};
use shoal_proto::object::Cause;
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::{Service, SlotKey};
use shoal_proto::object::task::DesiredState;
use shoal_proto::time::Timestamp;

use super::PlacementPreview;
use crate::draft::{Draft, NewTask};
use crate::ids::IdSource;
use crate::ops::{ErrorKind, PlanError};
use crate::scheduler::{self, NodeCache};
use crate::state::{Proposal, State, Transaction};
use crate::text;

/// Checks that the releases that `transaction` starts can reach their full size.
///
/// Fails with the scheduler's reason if a task of a new set fits on no node.
pub fn validate_capacity(state: &State, transaction: &Transaction, now: Timestamp) -> Result<(), PlanError> {
    for (id, preview) in place_new_sets(state, transaction, now) {
        if let (Some(reason), Some(service)) = (preview.pending_reasons.first(), state.service(id)) {
            return Err(ErrorKind::FailedPrecondition.error(format!(
                "the release of {} runs its new tasks beside the old ones, and there is capacity for only {}: \
                 {reason}; free some capacity, or use a rolling update",
                service.name,
                text::count(preview.nodes.values().sum::<u64>(), "new task"),
            )));
        }
    }
    Ok(())
}

/// Predicts the placement of the whole new set of each release that `transaction` starts. The sets that those releases
/// supersede count as stopped.
pub(super) fn place_new_sets(
    state: &State,
    transaction: &Transaction,
    now: Timestamp,
) -> BTreeMap<ServiceId, PlacementPreview> {
    let starts_release = |service: &&std::sync::Arc<Service>| {
        let stored = state.service(service.id);
        service.unpromoted_release().is_some()
            && stored.is_some_and(|stored| stored.revision != service.revision)
    };
    let services: Vec<_> = transaction.services().filter(starts_release).collect();
    if services.is_empty() {
        return BTreeMap::new();
    }
    // Apply the transaction to a copy of the state, and delete the tasks of superseded sets.
    let mut transactions = vec![transaction.clone()];
    for service in &services {
        let tasks = state.tasks_of_service(service.id);
        for task in tasks.filter(|task| service.role_of(&task.plan) != TaskRole::Live) {
            let mut deletion = Transaction::new();
            deletion.delete(task.clone());
            transactions.push(deletion);
        }
    }
    let mut after = state.clone();
    after.apply(
        state.index() + 1,
        &Proposal::new(now.max(state.newest_time()), Cause::default(), transactions),
    );

    // Create the new sets in a draft that is never committed, and place them.
    let mut ids = IdSource::from_seed(state.index());
    let mut draft = Draft::new(&after, &mut ids, now);
    let tasks: Vec<TaskId> = services
        .iter()
        .flat_map(|service| create_set(&mut draft, service))
        .collect();
    scheduler::place(&mut draft, &mut NodeCache::new(&after), &tasks);
    let mut previews: BTreeMap<ServiceId, PlacementPreview> = BTreeMap::new();
    for task in tasks.iter().filter_map(|id| draft.task(*id)) {
        previews.entry(task.plan.service).or_default().add(&after, task);
    }
    previews
}

/// Creates one task of the desired revision for each replica, and returns their ids.
fn create_set(draft: &mut Draft<'_>, service: &Service) -> Vec<TaskId> {
    let create = |number| {
        draft.create(NewTask {
            service: service.id,
            replica_set: service.last_revision_number,
            slot: SlotKey::Number(number),
            revision: service.revision,
            desired: DesiredState::Running,
            replaces: None,
            start_after: None,
        })
    };
    (1..=service.settings.mode.scale().unwrap_or_default())
        .map(create)
        .collect()
}
