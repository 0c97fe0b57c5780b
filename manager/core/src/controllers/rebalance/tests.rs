//! Tests of the task moves that `shoal rebalance` plans. Each cluster has three nodes, `a`, `b` and `c`, with
//! 8 GiB of memory each. Tasks fill a service's slots, its numbered replica positions, in the order in which
//! they are added.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::NodeId;
use shoal_proto::object::service::{SchedulingMode, TaskTemplate};
use shoal_proto::object::task::TaskState;
use shoal_proto::spec::container::PullPolicy;

use super::{TaskMove, rebalance, request_moves};
use crate::fixture::{Fixture, TestService, volume_mount};

/// Adds the given number of running tasks to each node.
fn add_running_tasks(fixture: &mut Fixture, service: TestService, counts: &[(NodeId, u64)]) {
    let mut slot = fixture.state.tasks_of_service(service.id).count() as u64;
    for (node, count) in counts {
        for _ in 0..*count {
            slot += 1;
            fixture.server(service, slot, *node);
        }
    }
}

/// Returns the task count of each node after `moves`, in node order.
fn counts_after(fixture: &Fixture, moves: &[TaskMove]) -> Vec<u64> {
    let mut counts: BTreeMap<NodeId, u64> = fixture.state.nodes().map(|node| (node.id, 0)).collect();
    for task in fixture.state.tasks() {
        let to = moves
            .iter()
            .find(|task_move| task_move.task == task.id)
            .map(|task_move| task_move.to);
        *counts.entry(to.or(task.plan.node).unwrap()).or_default() += 1;
    }
    counts.into_values().collect()
}

fn planned_moves(fixture: &Fixture) -> Vec<TaskMove> {
    let plan = rebalance(&fixture.state, fixture.now);
    assert!(!plan.truncated);
    plan.moves
}

fn three_nodes() -> (Fixture, [NodeId; 3]) {
    let mut fixture = Fixture::new();
    let nodes = [fixture.node(), fixture.node(), fixture.node()];
    (fixture, nodes)
}

#[test]
fn moves_only_enough_tasks_to_balance_a_new_node() {
    let (mut fixture, [a, b, _]) = three_nodes();
    let web = fixture.service("web", 6);
    add_running_tasks(&mut fixture, web, &[(a, 3), (b, 3)]);
    let moves = planned_moves(&fixture);
    assert_eq!((moves.len(), counts_after(&fixture, &moves)), (2, vec![2, 2, 2]));
    // The highest slots move, because primaries tend to have low numbers.
    let slots = moves
        .iter()
        .map(|task_move| fixture.get_task(task_move.task).plan.slot.to_string());
    let expected = ["3", "6"].map(str::to_owned);
    assert_eq!(slots.collect::<BTreeSet<_>>(), BTreeSet::from(expected));
}

#[test]
fn spreads_single_replica_services() {
    let (mut fixture, [a, b, c]) = three_nodes();
    // The nodes start with 5, 1 and 1 tasks.
    for number in 0..7 {
        let service = fixture.service(&format!("s{number}"), 1);
        add_running_tasks(&mut fixture, service, &[([a, a, a, a, a, b, c][number], 1)]);
    }
    let moves = planned_moves(&fixture);
    assert_eq!(moves.len(), 2);
    let mut counts = counts_after(&fixture, &moves);
    counts.sort_unstable();
    assert_eq!(counts, [2, 2, 3]);
}

#[test]
fn balanced_cluster_needs_no_moves() {
    let (mut fixture, [a, b, c]) = three_nodes();
    let web = fixture.service("web", 4);
    add_running_tasks(&mut fixture, web, &[(a, 2), (b, 1), (c, 1)]);
    let db = fixture.service("db", 1);
    add_running_tasks(&mut fixture, db, &[(b, 1)]);
    assert_eq!(planned_moves(&fixture), []);
}

#[test]
fn preferences_are_evened_out_before_nodes() {
    let (mut fixture, [a, b, c]) = three_nodes();
    for (node, rack) in [(a, "r1"), (b, "r1"), (c, "r2")] {
        fixture.edit_node(node, |node| {
            drop(node.plan.labels.insert("rack".into(), rack.into()))
        });
    }
    let mut template = TaskTemplate::default();
    template.placement.spread.push("node.labels.rack".into());
    let web = fixture.service_with("web", SchedulingMode::Replicated { replicas: 4 }, template);
    add_running_tasks(&mut fixture, web, &[(a, 2), (b, 2)]);
    let moves = planned_moves(&fixture);
    // Each rack gets two tasks, although rack r2 has only one node.
    assert_eq!(counts_after(&fixture, &moves), [1, 1, 2]);
}

#[test]
fn balances_within_a_zone_at_its_skew_limit() {
    let (mut fixture, [a, b, c]) = three_nodes();
    for (node, rack) in [(a, "r1"), (b, "r1"), (c, "r2")] {
        fixture.edit_node(node, |node| {
            drop(node.plan.labels.insert("rack".into(), rack.into()))
        });
    }
    let mut template = TaskTemplate::default();
    template.placement.spread.push("node.labels.rack".into());
    template.placement.max_skew = 1;
    let web = fixture.service_with("web", SchedulingMode::Replicated { replicas: 3 }, template);
    add_running_tasks(&mut fixture, web, &[(a, 2), (c, 1)]);
    let moves = planned_moves(&fixture);
    // Rack r1 is already one task ahead, but a move from `a` to `b` does not change that.
    assert_eq!(counts_after(&fixture, &moves), [1, 1, 1]);
}

#[test]
fn skips_pinned_updating_and_starting_tasks() {
    let (mut fixture, [a, ..]) = three_nodes();
    let mut template = TaskTemplate::default();
    template.container.mounts.push(volume_mount("db"));
    let db = fixture.service_with("db", SchedulingMode::Replicated { replicas: 3 }, template);
    for slot in 1..=3 {
        fixture.task(db, slot, Some(a), TaskState::Running);
        fixture.pin_slot(db, slot, a);
    }
    let web = fixture.service("web", 3);
    add_running_tasks(&mut fixture, web, &[(a, 3)]);
    let to = fixture.revision(web.id, 2, TaskTemplate::default());
    fixture.begin_rollout(web.id, to);
    let mut template = TaskTemplate::default();
    template.container.pull = PullPolicy::Never;
    let never_pulled = fixture.service_with(
        "never_pulled",
        SchedulingMode::Replicated { replicas: 3 },
        template,
    );
    add_running_tasks(&mut fixture, never_pulled, &[(a, 3)]);
    let starting = fixture.service("starting", 3);
    for slot in 1..=3 {
        fixture.task(starting, slot, Some(a), TaskState::Starting);
    }
    assert_eq!(planned_moves(&fixture), []);
}

#[test]
fn moves_respect_capacity() {
    let (mut fixture, [a, b, c]) = three_nodes();
    let mut template = TaskTemplate::default();
    template.resources.reservations.memory_bytes = 2 << 30;
    let web = fixture.service_with("web", SchedulingMode::Replicated { replicas: 4 }, template);
    add_running_tasks(&mut fixture, web, &[(a, 4)]);
    // `b` and `c` have 3 GiB left, which is enough for one `web` task each.
    let mut big = TaskTemplate::default();
    big.resources.reservations.memory_bytes = 5 << 30;
    let big = fixture.service_with("big", SchedulingMode::Replicated { replicas: 2 }, big);
    add_running_tasks(&mut fixture, big, &[(b, 1), (c, 1)]);
    let moves = planned_moves(&fixture);
    assert_eq!(counts_after(&fixture, &moves), [2, 2, 2]);
}

#[test]
fn request_sets_the_destination_on_each_task() {
    let (mut fixture, [a, b, _]) = three_nodes();
    let web = fixture.service("web", 4);
    add_running_tasks(&mut fixture, web, &[(a, 2), (b, 2)]);
    let moves = planned_moves(&fixture);
    let transaction = request_moves(&fixture.state, &moves);
    fixture.transactions(vec![transaction]);
    assert_eq!(moves.len(), 1);
    assert_eq!(
        fixture.get_task(moves[0].task).plan.moves_to.as_deref(),
        Some(&moves[0].to)
    );
    assert_eq!(fixture.violations(), [""; 0]);
    // A task that is already moving is not planned again.
    assert_eq!(planned_moves(&fixture), []);
}
