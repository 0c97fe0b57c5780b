//! Tests for `NodeView`, the scheduler's account of a node's reservations, as tasks start and stop. The
//! `None` in calls such as `shortfall` means that the new task inherits no other task's reservation.

use proptest::prelude::*;
use shoal_proto::object::service::{HostPort, SchedulingMode, TaskTemplate};
use shoal_proto::object::task::{DesiredState, TaskState};
use shoal_proto::spec::resources::Resources;

use super::{NodeView, TaskDemand};
use crate::fixture::Fixture;

/// Returns a template that reserves 3 cores, 5 GiB and port 80. On the fixture's node (4 cores, 8 GiB), a
/// second task lacks 2 cores and 2 GiB.
fn template() -> TaskTemplate {
    let mut template = TaskTemplate::default();
    template.resources.reservations = Resources {
        nano_cpus: 3_000_000_000,
        memory_bytes: 5 << 30,
        pids: 0,
    };
    template.host_ports.push(HostPort::tcp(80, 80));
    template
}

#[test]
fn stopping_task_keeps_its_reservation_but_is_not_a_replica() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let service = fixture.service_with("web", SchedulingMode::Replicated { replicas: 1 }, template());
    let task = fixture.task(service, 1, Some(node), TaskState::Running);
    let demand = TaskDemand::from_template(&template());
    let view_of = |fixture: &Fixture| NodeView::new(&fixture.state, fixture.state.node(node).unwrap());

    let full = view_of(&fixture);
    assert_eq!((full.replicas(service.id), full.total_replicas()), (1, 1));
    assert_eq!(full.shortfall(&demand, None).nano_cpus, 2_000_000_000);
    assert_eq!(full.shortfall(&demand, None).memory_bytes, 2 << 30);
    assert_eq!(full.taken_ports(&demand, None).next(), Some((80, task)));

    fixture.edit_task(task, |task| task.plan.desired = DesiredState::Shutdown);
    let stopping = view_of(&fixture);
    assert_eq!((stopping.replicas(service.id), stopping.total_replicas()), (0, 0));
    assert_eq!(stopping.shortfall(&demand, None).nano_cpus, 2_000_000_000);
    assert_eq!(stopping.taken_ports(&demand, None).next(), Some((80, task)));

    fixture.report(task, node, TaskState::Shutdown, 1);
    let empty = view_of(&fixture);
    assert_eq!(empty.shortfall(&demand, None), Resources::default());
    assert_eq!(empty.taken_ports(&demand, None).next(), None);
}

#[test]
fn host_reservation_reduces_capacity() {
    let mut fixture = Fixture::new();
    let id = fixture.node();
    let mut node = shoal_proto::object::node::Node::clone(fixture.state.node(id).unwrap());
    node.plan.reserved = Resources {
        nano_cpus: 1_500_000_000,
        memory_bytes: 1 << 30,
        pids: 0,
    };
    let view = NodeView::new(&fixture.state, &std::sync::Arc::new(node));
    let all = NodeView::new(&fixture.state, fixture.state.node(id).unwrap()).capacity();
    assert_eq!(view.capacity().nano_cpus, all.nano_cpus - 1_500_000_000);
    assert_eq!(view.free(None).memory_bytes, all.memory_bytes - (1 << 30));
    assert_eq!(view.capacity().pids, all.pids);
}

#[test]
fn adding_a_task_is_idempotent() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let service = fixture.service_with("web", SchedulingMode::Replicated { replicas: 1 }, template());
    let task = fixture.task(service, 1, Some(node), TaskState::Running);
    let demand = TaskDemand::from_template(&template());
    let mut view = NodeView::new(&fixture.state, fixture.state.node(node).unwrap());
    view.add(&fixture.get_task(task), &demand);
    view.add(&fixture.get_task(task), &demand);
    assert_eq!((view.replicas(service.id), view.total_replicas()), (1, 1));
    assert_eq!(view.shortfall(&demand, None).nano_cpus, 2_000_000_000);
    view.mark_stopping(task);
    view.mark_stopping(task);
    assert_eq!((view.replicas(service.id), view.total_replicas()), (0, 0));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// Each task inherits from the previous one.
    #[test]
    fn shared_reservation_counts_once(
        active in prop::collection::vec(any::<bool>(), 1..5),
        repeated_task in 0_usize..5,
    ) {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let service = fixture.service_with("web", SchedulingMode::default(), template());
        let empty = NodeView::new(&fixture.state, fixture.state.node(node).unwrap());
        let mut tasks = Vec::new();
        for active in &active {
            let before = tasks.last().copied();
            tasks.push(fixture.task_with(service, 1, Some(node), |task| {
                task.plan.inherits_from = before;
                task.plan.desired = if *active { DesiredState::Running } else { DesiredState::Shutdown };
            }));
        }
        let demand = TaskDemand::from_template(&template());
        let rebuilt = NodeView::new(&fixture.state, &empty.node);
        let mut incremental = empty;
        for task in &tasks {
            incremental.add(&fixture.get_task(*task), &demand);
        }
        // Adding a task twice has no effect.
        incremental.add(&fixture.get_task(tasks[repeated_task % tasks.len()]), &demand);
        let replicas = u32::from(active.contains(&true));
        for view in [&rebuilt, &incremental] {
            prop_assert_eq!((view.replicas(service.id), view.total_replicas()), (replicas, replicas));
            prop_assert_eq!(view.shortfall(&demand, None).nano_cpus, 2_000_000_000);
            for (task, active) in tasks.iter().zip(&active) {
                prop_assert_eq!(view.is_active(*task), Some(*active));
            }
            let holders: Vec<_> = view.taken_ports(&demand, None).map(|(_, task)| task).collect();
            prop_assert!(holders.is_sorted() && holders.len() == tasks.len(), "{holders:?}");
        }
    }
}
