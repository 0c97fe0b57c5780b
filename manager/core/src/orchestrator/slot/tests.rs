//! Property test for the classification of the tasks of a slot (one replica). An *active* task is one whose
//! desired state is to run. `main` fills the slot, `next` is its replacement, and any other active task is
//! `extra`.

use proptest::prelude::*;
use shoal_proto::id::TaskId;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{SchedulingMode, SlotKey, TaskTemplate};
use shoal_proto::object::task::{DesiredState, TaskState};

use super::{classify_slots, tasks_by_slot};
use crate::fixture::Fixture;
use crate::orchestrator::context::ServiceContext;

const STATES: [TaskState; 4] = [
    TaskState::Assigned,
    TaskState::Ready,
    TaskState::Running,
    TaskState::Failed,
];

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    /// Among the active tasks, the most advanced is the main task and the newest replacement is the next
    /// task.
    #[test]
    fn classifies_any_set_of_tasks(
        // Each task is (whether it is active, index into `STATES`, index of the task that it replaces).
        tasks in prop::collection::vec((any::<bool>(), 0_usize..4, prop::option::of(0_usize..4)), 0..5),
    ) {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service_with("web", SchedulingMode::default(), TaskTemplate::default());
        // Each entry is (id, whether it is active, state, the task that it replaces).
        let mut created: Vec<(TaskId, bool, TaskState, Option<TaskId>)> = Vec::new();
        for (is_active, state, replaced) in tasks {
            let old = replaced.and_then(|nth| Some(created.get(nth)?.0));
            let id = fixture.task_with(web, 1, Some(node), |task| {
                task.plan.desired = if is_active { DesiredState::Running } else { DesiredState::Shutdown };
                task.plan.replaces = old.map(|old| Box::new((old, Reason::Updated)));
                task.status.state = STATES[state];
            });
            created.push((id, is_active, STATES[state], old));
        }
        let scope = ServiceContext::new(&fixture.state, fixture.state.service(web.id).unwrap()).unwrap();
        let slots = classify_slots(&scope, &tasks_by_slot(&fixture.state, web.id));
        // Compute the expected classification.
        let active = || created.iter().filter(|(_, is_active, ..)| *is_active);
        let replaces_active = |old: &Option<TaskId>| active().any(|(other, ..)| Some(*other) == *old);
        let main = active().filter(|(.., old)| !replaces_active(old));
        let main = main.max_by_key(|(id, _, state, _)| (!state.is_terminal(), *state, *id));
        let next = active().filter(|(.., old)| replaces_active(old)).map(|(id, ..)| *id).max();
        let slot_tasks = slots.get(&SlotKey::Number(1));
        prop_assert_eq!(slot_tasks.and_then(|slot_tasks| Some(slot_tasks.main?.id)), main.map(|(id, ..)| *id));
        prop_assert_eq!(slot_tasks.and_then(|slot_tasks| Some(slot_tasks.next?.id)), next);
        let extra_count = slot_tasks.map_or(0, |slot_tasks| slot_tasks.extra().count());
        let main_and_next_count = usize::from(main.is_some()) + usize::from(next.is_some());
        prop_assert_eq!(extra_count, active().count() - main_and_next_count);
    }
}
