//! Benchmarks of the scheduler alone, comparable to SwarmKit's. Existing pending tasks are placed in rounds
//! the size of a leader step, and each round is committed before the next.

use std::time::{Duration, Instant};

use shoal_core::draft::{Draft, STEP_OBJECTS_MAX};
use shoal_core::invariants::{self, Transition};
use shoal_core::scheduler::{self, NodeCache};
use shoal_proto::id::TaskId;
use shoal_proto::object::service::{SchedulingMode, TaskTemplate};

use crate::bench::{Bench, CORE, put};
use crate::naive::{NaiveScheduler, SAMPLES};
use crate::shapes;
use crate::table::{Metric, Row};

/// Number of single-task services, as in SwarmKit's own 1,000-node benchmark.
const ONE_OFF: usize = 10_000;
/// Number of unschedulable tasks. Each one scans every node.
const UNSCHEDULABLE: usize = 200;
/// Number of services in the grouped benchmarks.
pub(crate) const SERVICES: u64 = 1_000;
/// Replicas of each of these services.
pub(crate) const REPLICAS: u64 = 100;

/// Time spent choosing nodes and committing the result.
#[derive(Default)]
struct Timings {
    decided: Duration,
    committed: Duration,
}

impl Timings {
    /// Returns two throughput rows: one for deciding alone, and one that includes the commit.
    fn rows(&self, (decided, committed): (Metric, Metric), tasks: usize) -> Vec<Row> {
        vec![
            Row::rate(decided, tasks, self.decided),
            Row::rate(committed, tasks, self.decided + self.committed),
        ]
    }
}

/// Measures many single-task services, all of which can be placed.
pub(crate) fn one_off(nodes: usize) -> Vec<Row> {
    let mut bench = Bench::new(nodes);
    let tasks = single_task_services(&mut bench, shapes::shuffled(ONE_OFF, u64::MAX));
    let timings = place_and_compare(&mut bench, &tasks);
    timings.rows((Metric::OneOff, Metric::OneOffCommitted), tasks.len())
}

/// Measures single-task services on nodes that each have less than two cores free.
pub(crate) fn nearly_full(nodes: usize) -> Vec<Row> {
    let mut bench = Bench::new(nodes);
    fill(&mut bench);
    // Each task reserves at most 500 millicores.
    let tasks = single_task_services(&mut bench, shapes::shuffled(nodes.min(ONE_OFF), 500));
    let timings = place_and_compare(&mut bench, &tasks);
    timings.rows((Metric::NearlyFull, Metric::NearlyFullCommitted), tasks.len())
}

/// Measures single-task services that fit on no node: the time until every task has a pending reason.
pub(crate) fn unschedulable(nodes: usize) -> Vec<Row> {
    let mut bench = Bench::new(nodes);
    let mut templates = shapes::shuffled(UNSCHEDULABLE, u64::MAX);
    for template in &mut templates {
        template.resources.reservations.nano_cpus = 1_000 * CORE;
    }
    let tasks = single_task_services(&mut bench, templates);
    let timings = place(&mut bench, &tasks);
    let is_pending = |task: &TaskId| {
        bench
            .state
            .task(*task)
            .is_some_and(|task| task.plan.pending.is_some())
    };
    assert!(
        tasks.iter().all(is_pending),
        "an unschedulable task has no pending reason"
    );
    timings.rows(
        (Metric::Unschedulable, Metric::UnschedulableCommitted),
        tasks.len(),
    )
}

/// Measures 1,000 services of 100 tasks.
pub(crate) fn grouped(nodes: usize) -> Vec<Row> {
    let (timings, tasks) = place_services(nodes, &[]);
    timings.rows((Metric::Grouped, Metric::GroupedCommitted), tasks)
}

/// Measures 1,000 services of 100 tasks, each spread across the zones.
pub(crate) fn spread(nodes: usize) -> Vec<Row> {
    let (timings, tasks) = place_services(nodes, &["node.labels.zone"]);
    timings.rows((Metric::Spread, Metric::SpreadCommitted), tasks)
}

/// Places `SERVICES` services with the spread preferences `spread`. Returns the timings and the number of
/// tasks.
fn place_services(nodes: usize, spread: &[&str]) -> (Timings, usize) {
    let mut bench = Bench::new(nodes);
    let mut tasks = Vec::new();
    for number in 0..SERVICES {
        let mut template = small_template(number);
        template.placement.spread = spread.iter().map(|&label| label.to_owned()).collect();
        let service = bench.service(
            format!("s{number}"),
            SchedulingMode::Replicated { replicas: REPLICAS },
            template,
        );
        tasks.extend(bench.add_pending_tasks(&service));
    }
    let timings = place(&mut bench, &tasks);
    (timings, tasks.len())
}

/// Returns a template small enough for 100,000 tasks to fit on 1,000 nodes.
pub(crate) fn small_template(number: u64) -> TaskTemplate {
    let mut template = TaskTemplate::default();
    let reservations = &mut template.resources.reservations;
    reservations.nano_cpus = (1 + number % 20) * CORE / 1_000;
    reservations.memory_bytes = 1 << (20 + number % 5);
    template
}

/// Creates a service with one pending task for each template.
fn single_task_services(bench: &mut Bench, templates: Vec<TaskTemplate>) -> Vec<TaskId> {
    let mut tasks = Vec::with_capacity(templates.len());
    for (number, template) in templates.into_iter().enumerate() {
        let service = bench.service(format!("s{number}"), SchedulingMode::default(), template);
        tasks.extend(bench.add_pending_tasks(&service));
    }
    tasks
}

/// Runs a task on every node that leaves less than two cores and 2 GiB free.
fn fill(bench: &mut Bench) {
    let nodes: Vec<_> = bench.state.nodes().cloned().collect();
    for (number, node) in (0_u64..).zip(nodes) {
        let description = node
            .status
            .description
            .as_ref()
            .expect("every node has a description");
        // Leave 0 to 7 quarters of a core free, and as many quarters of a GiB.
        let free_quarters = number / 7 % 8;
        let mut template = TaskTemplate::default();
        let reservations = &mut template.resources.reservations;
        reservations.nano_cpus = description.resources.nano_cpus - free_quarters * CORE / 4;
        reservations.memory_bytes = description.resources.memory_bytes - (free_quarters << 28);
        let service = bench.service(format!("full{number}"), SchedulingMode::default(), template);
        let task = bench.task(&service, 1, Some(node.id));
        bench.apply(vec![put(task)]);
    }
}

/// Places `tasks`. Then places them again one at a time, because the scheduler reorders a round, and checks a sample of
/// those placements against the brute-force scheduler.
fn place_and_compare(bench: &mut Bench, tasks: &[TaskId]) -> Timings {
    let initial = bench.state.clone();
    let timings = place(bench, tasks);
    let (mut naive, mut nodes) = (
        NaiveScheduler::new(&initial, tasks.len()),
        NodeCache::new(&initial),
    );
    bench.rewind(initial);
    for &task in tasks {
        let mut draft = Draft::new(&bench.state, &mut bench.ids, bench.now);
        scheduler::place(&mut draft, &mut nodes, &[task]);
        let transactions = draft.into_transactions();
        bench.apply(transactions);
        naive.check(&bench.state, task);
    }
    assert!(
        naive.compared() >= SAMPLES.min(tasks.len()),
        "only {} placements were compared",
        naive.compared()
    );
    timings
}

/// Places `tasks` in rounds, and checks the invariants at the end.
fn place(bench: &mut Bench, tasks: &[TaskId]) -> Timings {
    let initial = bench.state.clone();
    let mut nodes = NodeCache::new(&initial);
    let (mut timings, mut events) = (Timings::default(), Vec::new());
    for round in tasks.chunks(STEP_OBJECTS_MAX) {
        let before = bench.state.clone();
        let start = Instant::now();
        let mut draft = Draft::new(&before, &mut bench.ids, bench.now);
        scheduler::place(&mut draft, &mut nodes, round);
        timings.decided += start.elapsed();
        let start = Instant::now();
        let transactions = draft.into_transactions();
        bench.apply(transactions);
        timings.committed += start.elapsed();
        events.extend(bench.events_since(before.index()));
    }
    let violations = invariants::check(&Transition {
        before: &initial,
        after: &bench.state,
        events: &events,
    });
    assert!(
        violations.is_empty(),
        "{} invariants are violated: {}",
        violations.len(),
        violations[0]
    );
    timings
}
