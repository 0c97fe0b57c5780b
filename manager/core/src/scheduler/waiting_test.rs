//! Tests for the selection of pending tasks to retry.

use std::collections::BTreeSet;

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::reason::{NetworkPart, Obstacle, Reason};
use shoal_proto::service::{Mode, TaskTemplate};
use shoal_proto::task::TaskState;

use super::{News, worth_trying};
use crate::fixture::Fixture;
use crate::ids::IdSource;
use crate::orchestrator::draft::Draft;
use crate::scheduler::Nodes;

/// Creates a service with this memory reservation and constraint, and one task that found no node.
fn waits(fixture: &mut Fixture, name: &str, gib: u64, constraint: Option<&str>) -> (ServiceId, TaskId) {
    let mut template = TaskTemplate::default();
    template.resources.reservations.memory_bytes = gib << 30;
    template
        .placement
        .constraints
        .extend(constraint.map(str::to_owned));
    let service = fixture.service_with(name, Mode::Replicated { replicas: 1 }, template);
    let task = fixture.task_with(service, 1, None, |task| {
        task.status.state = TaskState::Pending;
        let lacks = Reason::NoSuitableNode(vec![(Obstacle::NotReady, 1)]);
        task.plan.pending = Some(Box::new(lacks));
    });
    (service.0, task)
}

fn tried(fixture: &Fixture, services: &[ServiceId], gained: &[NodeId]) -> BTreeSet<TaskId> {
    let mut ids = IdSource::from_seed(1);
    let draft = Draft::new(&fixture.state, &mut ids, fixture.now);
    let waiting = fixture.state.tasks().map(|task| task.id).collect();
    let news = News {
        services: &services.iter().copied().collect(),
        gained: &gained.iter().copied().collect(),
    };
    worth_trying(&draft, &Nodes::of(&fixture.state), &waiting, &news)
}

#[test]
fn only_those_are_tried_again_whom_the_news_might_help() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let (_, small) = waits(&mut fixture, "small", 8, None);
    waits(&mut fixture, "large", 9, None);
    let (pinned, task) = waits(&mut fixture, "pinned", 0, Some("node.labels.disk==ssd"));
    assert_eq!(tried(&fixture, &[], &[]), BTreeSet::new());
    assert_eq!(tried(&fixture, &[], &[node]), BTreeSet::from([small]));
    assert_eq!(tried(&fixture, &[pinned], &[]), BTreeSet::from([task]));
}

#[test]
fn who_lacks_an_address_or_was_never_refused_is_always_tried() {
    let mut fixture = Fixture::new();
    let (_, full) = waits(&mut fixture, "full", 1, None);
    let (_, new) = waits(&mut fixture, "new", 1, None);
    fixture.edit_task(full, |task| {
        task.plan.pending = Some(Box::new(Reason::NetworkFull {
            network: "net".to_owned(),
            part: NetworkPart::Tasks,
            used: 253,
            size: 253,
        }));
    });
    fixture.edit_task(new, |task| task.plan.pending = None);
    assert_eq!(tried(&fixture, &[], &[]), BTreeSet::from([full, new]));
}
