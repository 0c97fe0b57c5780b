//! Benchmarks of the scheduler alone, comparable to SwarmKit's. Existing pending tasks are placed in rounds
//! the size of a leader step, and each round is committed before the next.

use std::time::{Duration, Instant};

use shoal_core::invariants::{self, Transition};
use shoal_core::orchestrator::draft::{Draft, STEP_OBJECTS_MAX};
use shoal_core::scheduler::{self, Nodes};
use shoal_proto::id::TaskId;
use shoal_proto::service::{Mode, TaskTemplate};

use crate::bench::{Bench, CORE, put};
use crate::naive::{Naive, SAMPLES};
use crate::shapes;
use crate::table::{Row, What};

/// Number of single-task services, as in SwarmKit's own 1,000-node benchmark.
const ONE_OFF: usize = 10_000;
/// Number of unschedulable tasks. Each one scans every node.
const REFUSED: usize = 200;
/// Number of services in the grouped benchmarks.
pub(crate) const SERVICES: u64 = 1_000;
/// Replicas of each of these services.
pub(crate) const REPLICAS: u64 = 100;

/// Time spent choosing nodes and committing the result.
#[derive(Default)]
struct Spent {
    decided: Duration,
    committed: Duration,
}

impl Spent {
    fn rows(&self, (decided, committed): (What, What), tasks: usize) -> Vec<Row> {
        vec![
            Row::rate(decided, tasks, self.decided),
            Row::rate(committed, tasks, self.decided + self.committed),
        ]
    }
}

/// Measures many single-task services, all of which can be placed.
pub(crate) fn one_off(nodes: usize) -> Vec<Row> {
    let mut bench = Bench::new(nodes);
    let tasks = singles(&mut bench, shapes::shuffled(ONE_OFF, u64::MAX));
    let spent = place_as_naive(&mut bench, &tasks);
    spent.rows((What::OneOff, What::OneOffCommitted), tasks.len())
}

/// Measures single-task services on nodes that each have less than two cores free.
pub(crate) fn nearly_full(nodes: usize) -> Vec<Row> {
    let mut bench = Bench::new(nodes);
    fill(&mut bench);
    let tasks = singles(&mut bench, shapes::shuffled(nodes.min(ONE_OFF), 500));
    let spent = place_as_naive(&mut bench, &tasks);
    spent.rows((What::NearlyFull, What::NearlyFullCommitted), tasks.len())
}

/// Measures single-task services that fit on no node: the time until every task has a pending reason.
pub(crate) fn nothing(nodes: usize) -> Vec<Row> {
    let mut bench = Bench::new(nodes);
    let mut templates = shapes::shuffled(REFUSED, u64::MAX);
    for template in &mut templates {
        template.resources.reservations.nano_cpus = 1_000 * CORE;
    }
    let tasks = singles(&mut bench, templates);
    let spent = place(&mut bench, &tasks, |_, _| {});
    let waits = |task: &TaskId| {
        bench
            .state
            .task(*task)
            .is_some_and(|task| task.plan.pending.is_some())
    };
    assert!(tasks.iter().all(waits), "a task that waits does not say why");
    spent.rows((What::Nothing, What::NothingCommitted), tasks.len())
}

/// Measures 1,000 services of 100 tasks.
pub(crate) fn grouped(nodes: usize) -> Vec<Row> {
    let (spent, tasks) = services(nodes, &[]);
    spent.rows((What::Grouped, What::GroupedCommitted), tasks)
}

/// Measures 1,000 services of 100 tasks, each spread across the zones.
pub(crate) fn spread(nodes: usize) -> Vec<Row> {
    let (spent, tasks) = services(nodes, &["node.labels.zone"]);
    spent.rows((What::Spread, What::SpreadCommitted), tasks)
}

fn services(nodes: usize, spread: &[&str]) -> (Spent, usize) {
    let mut bench = Bench::new(nodes);
    let mut tasks = Vec::new();
    for number in 0..SERVICES {
        let mut template = small(number);
        template.placement.spread = spread.iter().map(|&label| label.to_owned()).collect();
        let service = bench.service(
            format!("s{number}"),
            Mode::Replicated { replicas: REPLICAS },
            template,
        );
        tasks.extend(bench.waiting(&service));
    }
    let spent = place(&mut bench, &tasks, |_, _| {});
    (spent, tasks.len())
}

/// Returns a template small enough for 100,000 tasks to fit on 1,000 nodes.
pub(crate) fn small(number: u64) -> TaskTemplate {
    let mut template = TaskTemplate::default();
    let reservations = &mut template.resources.reservations;
    reservations.nano_cpus = (1 + number % 20) * CORE / 1_000;
    reservations.memory_bytes = 1 << (20 + number % 5);
    template
}

/// Creates a service with one pending task for each template.
fn singles(bench: &mut Bench, templates: Vec<TaskTemplate>) -> Vec<TaskId> {
    let mut tasks = Vec::with_capacity(templates.len());
    for (number, template) in templates.into_iter().enumerate() {
        let service = bench.service(format!("s{number}"), Mode::default(), template);
        tasks.extend(bench.waiting(&service));
    }
    tasks
}

/// Runs a task on every node that leaves less than two cores and 2 GiB free.
fn fill(bench: &mut Bench) {
    let nodes: Vec<_> = bench.state.nodes().cloned().collect();
    for (number, node) in (0_u64..).zip(nodes) {
        let known = node.status.description.as_ref().expect("every node is known");
        let left = number / 7 % 8;
        let mut template = TaskTemplate::default();
        let reservations = &mut template.resources.reservations;
        reservations.nano_cpus = known.resources.nano_cpus - left * CORE / 4;
        reservations.memory_bytes = known.resources.memory_bytes - (left << 28);
        let service = bench.service(format!("full{number}"), Mode::default(), template);
        let task = bench.task(&service, 1, Some(node.id));
        bench.apply(vec![put(task)]);
    }
}

fn place_as_naive(bench: &mut Bench, tasks: &[TaskId]) -> Spent {
    let mut naive = Naive::new(&bench.state, tasks.len());
    let spent = place(bench, tasks, |bench, round| naive.follow(&bench.state, round));
    assert!(
        naive.compared() >= SAMPLES.min(tasks.len()),
        "only {} were compared",
        naive.compared()
    );
    spent
}

/// Places `tasks`, calls `look` after each round, and checks the invariants at the end.
fn place(bench: &mut Bench, tasks: &[TaskId], mut look: impl FnMut(&Bench, &[TaskId])) -> Spent {
    let first = bench.state.clone();
    let mut nodes = Nodes::of(&first);
    let (mut spent, mut events) = (Spent::default(), Vec::new());
    for round in tasks.chunks(STEP_OBJECTS_MAX) {
        let before = bench.state.clone();
        let began = Instant::now();
        let mut draft = Draft::new(&before, &mut bench.ids, bench.now);
        scheduler::place(&mut draft, &mut nodes, round);
        spent.decided += began.elapsed();
        let began = Instant::now();
        let groups = draft.into_groups();
        bench.apply(groups);
        spent.committed += began.elapsed();
        events.extend(bench.events_since(before.index()));
        look(bench, round);
    }
    let broken = invariants::check(&Transition {
        before: &first,
        after: &bench.state,
        events: &events,
    });
    assert!(
        broken.is_empty(),
        "{} properties are broken: {}",
        broken.len(),
        broken[0]
    );
    spent
}
