//! Property test for the classification of a slot's tasks.

use proptest::prelude::*;
use shoal_proto::id::TaskId;
use shoal_proto::reason::Reason;
use shoal_proto::service::{Mode, SlotKey, TaskTemplate};
use shoal_proto::task::{DesiredState, TaskState};

use super::{slots_of, tasks_by_slot};
use crate::fixture::Fixture;
use crate::orchestrator::scope::Scope;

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
    fn every_task_has_its_part_however_many_there_are(
        tasks in prop::collection::vec((any::<bool>(), 0_usize..4, prop::option::of(0_usize..4)), 0..5),
    ) {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let web = fixture.service_with("web", Mode::default(), TaskTemplate::default());
        let mut made: Vec<(TaskId, bool, TaskState, Option<TaskId>)> = Vec::new();
        for (is_wanted, state, replaced) in tasks {
            let old = replaced.and_then(|nth| Some(made.get(nth)?.0));
            let id = fixture.task_with(web, 1, Some(node), |task| {
                task.plan.desired = if is_wanted { DesiredState::Running } else { DesiredState::Shutdown };
                task.plan.replaces = old.map(|old| Box::new((old, Reason::Updated)));
                task.status.state = STATES[state];
            });
            made.push((id, is_wanted, STATES[state], old));
        }
        let scope = Scope::of(&fixture.state, fixture.state.service(web.0).unwrap()).unwrap();
        let slots = slots_of(&scope, &tasks_by_slot(&fixture.state, web.0));
        let live = || made.iter().filter(|(_, is_wanted, ..)| *is_wanted);
        let takes_over = |old: &Option<TaskId>| live().any(|(other, ..)| Some(*other) == *old);
        let main = live().filter(|(.., old)| !takes_over(old));
        let main = main.max_by_key(|(id, _, state, _)| (!state.is_terminal(), *state, *id));
        let next = live().filter(|(.., old)| takes_over(old)).map(|(id, ..)| *id).max();
        let facts = slots.get(&SlotKey::Number(1));
        prop_assert_eq!(facts.and_then(|facts| Some(facts.main?.id)), main.map(|(id, ..)| *id));
        prop_assert_eq!(facts.and_then(|facts| Some(facts.next?.id)), next);
        let told = facts.map_or(0, |facts| facts.extra.len());
        let chosen = usize::from(main.is_some()) + usize::from(next.is_some());
        prop_assert_eq!(told, live().count() - chosen);
    }
}
