//! Tests for the selection of pending tasks to retry.

use std::collections::BTreeSet;

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::object::reason::{NetworkPart, Obstacle, Reason};
use shoal_proto::object::service::{SchedulingMode, TaskTemplate};
use shoal_proto::object::task::TaskState;

use super::{RetryTriggers, tasks_to_retry};
use crate::draft::Draft;
use crate::fixture::Fixture;
use crate::ids::IdSource;
use crate::scheduler::NodeCache;

/// Creates a service with this memory reservation and constraint, and one task that found no node.
fn add_pending_task(
    fixture: &mut Fixture,
    name: &str,
    gib: u64,
    constraint: Option<&str>,
) -> (ServiceId, TaskId) {
    let mut template = TaskTemplate::default();
    template.resources.reservations.memory_bytes = gib << 30;
    template
        .placement
        .constraints
        .extend(constraint.map(str::to_owned));
    let service = fixture.service_with(name, SchedulingMode::Replicated { replicas: 1 }, template);
    let task = fixture.task_with(service, 1, None, |task| {
        task.status.state = TaskState::Pending;
        let reason = Reason::NoSuitableNode(vec![(Obstacle::NotReady, 1)]);
        task.plan.pending = Some(Box::new(reason));
    });
    (service.id, task)
}

/// Returns the tasks that are retried after `services` have changed and `freed_nodes` have gained capacity.
fn retried(fixture: &Fixture, services: &[ServiceId], freed_nodes: &[NodeId]) -> BTreeSet<TaskId> {
    let mut ids = IdSource::from_seed(1);
    let draft = Draft::new(&fixture.state, &mut ids, fixture.now);
    let waiting = fixture.state.tasks().map(|task| task.id).collect();
    let triggers = RetryTriggers {
        services: &services.iter().copied().collect(),
        freed_nodes: &freed_nodes.iter().copied().collect(),
    };
    tasks_to_retry(&draft, &NodeCache::new(&fixture.state), &waiting, &triggers)
}

#[test]
fn retries_only_tasks_that_a_change_may_help() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    // The node has 8 GiB of memory and no labels.
    let (_, small) = add_pending_task(&mut fixture, "small", 8, None);
    add_pending_task(&mut fixture, "large", 9, None);
    let (pinned, task) = add_pending_task(&mut fixture, "pinned", 0, Some("node.labels.disk==ssd"));
    assert_eq!(retried(&fixture, &[], &[]), BTreeSet::new());
    assert_eq!(retried(&fixture, &[], &[node]), BTreeSet::from([small]));
    assert_eq!(retried(&fixture, &[pinned], &[]), BTreeSet::from([task]));
}

#[test]
fn always_retries_new_tasks_and_tasks_without_an_address() {
    let mut fixture = Fixture::new();
    let (_, full) = add_pending_task(&mut fixture, "full", 1, None);
    let (_, new) = add_pending_task(&mut fixture, "new", 1, None);
    fixture.edit_task(full, |task| {
        task.plan.pending = Some(Box::new(Reason::NetworkFull {
            network: "net".to_owned(),
            part: NetworkPart::Tasks,
            used: 253,
            size: 253,
        }));
    });
    fixture.edit_task(new, |task| task.plan.pending = None);
    assert_eq!(retried(&fixture, &[], &[]), BTreeSet::from([full, new]));
}
