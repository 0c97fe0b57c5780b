//! Tests for a node's reservations as tasks start and stop.

use proptest::prelude::*;
use shoal_proto::resources::Resources;
use shoal_proto::service::{HostPort, Mode, Protocol, TaskTemplate};
use shoal_proto::task::{DesiredState, TaskState};

use super::{Demand, NodeView};
use crate::fixture::Fixture;

fn template() -> TaskTemplate {
    let mut template = TaskTemplate::default();
    template.resources.reservations = Resources {
        nano_cpus: 3_000_000_000,
        memory_bytes: 5 << 30,
        pids: 0,
    };
    template.host_ports.push(HostPort {
        protocol: Protocol::Tcp,
        container_port: 80,
        published_port: 80,
        host_ip: None,
    });
    template
}

#[test]
fn what_a_task_takes_is_held_until_it_has_ended_though_it_no_longer_counts_as_a_copy() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let service = fixture.service_with("web", Mode::Replicated { replicas: 1 }, template());
    let task = fixture.task(service, 1, Some(node), TaskState::Running);
    let demand = Demand::of(&template());
    let look = |fixture: &Fixture| NodeView::of(&fixture.state, fixture.state.node(node).unwrap());

    let full = look(&fixture);
    assert_eq!((full.copies(service.0), full.copies_of_all()), (1, 1));
    assert_eq!(full.shortfall(&demand, None).nano_cpus, 2_000_000_000);
    assert_eq!(full.shortfall(&demand, None).memory_bytes, 2 << 30);
    assert_eq!(full.taken_ports(&demand, None).next(), Some((80, task)));

    fixture.edit_task(task, |task| task.plan.desired = DesiredState::Shutdown);
    let stopping = look(&fixture);
    assert_eq!((stopping.copies(service.0), stopping.copies_of_all()), (0, 0));
    assert_eq!(stopping.shortfall(&demand, None).nano_cpus, 2_000_000_000);
    assert_eq!(stopping.taken_ports(&demand, None).next(), Some((80, task)));

    fixture.report(task, node, TaskState::Shutdown, 1);
    let empty = look(&fixture);
    assert_eq!(empty.shortfall(&demand, None), Resources::default());
    assert_eq!(empty.taken_ports(&demand, None).next(), None);
}

#[test]
fn what_is_reserved_for_others_is_not_there_for_tasks() {
    let mut fixture = Fixture::new();
    let id = fixture.node();
    let mut node = shoal_proto::node::Node::clone(fixture.state.node(id).unwrap());
    node.plan.reserved = Resources {
        nano_cpus: 1_500_000_000,
        memory_bytes: 1 << 30,
        pids: 0,
    };
    let view = NodeView::of(&fixture.state, &std::sync::Arc::new(node));
    let all = NodeView::of(&fixture.state, fixture.state.node(id).unwrap()).has();
    assert_eq!(view.has().nano_cpus, all.nano_cpus - 1_500_000_000);
    assert_eq!(view.free(None).memory_bytes, all.memory_bytes - (1 << 30));
    assert_eq!(view.has().pids, all.pids);
}

#[test]
fn a_task_that_is_counted_twice_is_counted_once() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let service = fixture.service_with("web", Mode::Replicated { replicas: 1 }, template());
    let task = fixture.task(service, 1, Some(node), TaskState::Running);
    let demand = Demand::of(&template());
    let mut view = NodeView::of(&fixture.state, fixture.state.node(node).unwrap());
    view.add(&fixture.read(task), &demand);
    view.add(&fixture.read(task), &demand);
    assert_eq!((view.copies(service.0), view.copies_of_all()), (1, 1));
    assert_eq!(view.shortfall(&demand, None).nano_cpus, 2_000_000_000);
    view.stop_wanting(task);
    view.stop_wanting(task);
    assert_eq!((view.copies(service.0), view.copies_of_all()), (0, 0));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// Each task inherits from the previous one.
    #[test]
    fn tasks_that_share_a_place_are_one_in_whatever_order_they_come(
        wanted in prop::collection::vec(any::<bool>(), 1..5),
        again in 0_usize..5,
    ) {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let service = fixture.service_with("web", Mode::default(), template());
        let empty = NodeView::of(&fixture.state, fixture.state.node(node).unwrap());
        let mut tasks = Vec::new();
        for wanted in &wanted {
            let before = tasks.last().copied();
            tasks.push(fixture.task_with(service, 1, Some(node), |task| {
                task.plan.inherits = before;
                task.plan.desired = if *wanted { DesiredState::Running } else { DesiredState::Shutdown };
            }));
        }
        let (demand, stored) = (Demand::of(&template()), NodeView::of(&fixture.state, &empty.node));
        let mut counted = empty;
        for task in &tasks {
            counted.add(&fixture.read(*task), &demand);
        }
        // Adding a task twice has no effect.
        counted.add(&fixture.read(tasks[again % tasks.len()]), &demand);
        let copies = u32::from(wanted.contains(&true));
        for view in [&stored, &counted] {
            prop_assert_eq!((view.copies(service.0), view.copies_of_all()), (copies, copies));
            prop_assert_eq!(view.shortfall(&demand, None).nano_cpus, 2_000_000_000);
            for (task, wanted) in tasks.iter().zip(&wanted) {
                prop_assert_eq!(view.is_wanted(*task), Some(*wanted));
            }
            let holders: Vec<_> = view.taken_ports(&demand, None).map(|(_, task)| task).collect();
            prop_assert!(holders.is_sorted() && holders.len() == tasks.len(), "{holders:?}");
        }
    }
}
