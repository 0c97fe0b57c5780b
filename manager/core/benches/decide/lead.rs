//! Benchmarks of the whole leader: throughput from new services to committed tasks, the latency of one change
//! in a large state, the cost of a nearly idle step, and memory per task.

use std::time::{Duration, Instant};

use shoal_core::dispatcher::seen::Seen;
use shoal_core::ids::IdSource;
use shoal_core::leader::Leader;
use shoal_core::orchestrator::draft::STEP_OBJECTS_MAX;
use shoal_core::service::revise;
use shoal_core::state::{Change, Group};
use shoal_proto::id::TaskId;
use shoal_proto::service::{Mode, TaskTemplate};
use shoal_proto::task::{Task, TaskState, TaskStatus};

use crate::bench::Bench;
use crate::place::{REPLICAS, SERVICES, small};
use crate::table::{Row, What};

/// Applies one change to the cluster. The second argument is the round number.
type Story = fn(&mut Lead, usize);

/// Repetitions of each change. The median is reported.
const ROUNDS: usize = 50;
/// Larger clusters are measured without global services, because creating their tasks takes too long.
const GLOBAL_NODES_MAX: usize = 1_000;
/// Long enough for every monitor period to expire.
const HOUR_MS: u64 = 3_600_000;

/// A leader and its cluster.
struct Lead {
    bench: Bench,
    leader: Leader,
    seen: Seen,
}

/// Runs all leader benchmarks on one cluster. Must run before the other benchmarks, because reusing the
/// memory that they free would distort the memory figure.
pub(crate) fn lead(nodes: usize) -> Vec<Row> {
    let mut lead = Lead::new(nodes);
    for number in 0..SERVICES {
        let mode = Mode::Replicated { replicas: REPLICAS };
        lead.bench.service(format!("s{number}"), mode, small(number));
    }
    let before = resident_bytes();
    let made = lead.rest();
    let tasks = lead.bench.state.tasks().count();
    lead.run_all();
    let bytes = resident_bytes().saturating_sub(before);
    let mut rows = vec![
        Row::rate(What::Led, tasks, made),
        Row::memory(What::Resident, tasks, bytes),
    ];
    let changes: [(What, Story); 4] = [
        (What::Changed, Lead::scale_up),
        (What::NoChange, |_, _| {}),
        (What::Report, Lead::report),
        (What::Session, Lead::session),
    ];
    for (what, change) in changes {
        rows.push(Row::time(what, tasks, lead.median(change)));
    }
    if nodes <= GLOBAL_NODES_MAX {
        for number in 0..5 {
            let template = TaskTemplate::default();
            lead.bench
                .service(format!("global{number}"), Mode::Global, template);
        }
        lead.rest();
        let tasks = lead.bench.state.tasks().count();
        let spent = lead.median(Lead::session);
        rows.push(Row::time(What::SessionBesideGlobal, tasks, spent));
    }
    lead.leader = Leader::new(IdSource::from_seed(3));
    let tasks = lead.bench.state.tasks().count();
    rows.push(Row::time(What::NewLeader, tasks, lead.rest()));
    rows
}

impl Lead {
    fn new(nodes: usize) -> Self {
        let bench = Bench::new(nodes);
        let mut lead = Self {
            leader: Leader::new(IdSource::from_seed(1)),
            seen: Seen::new(bench.now),
            bench,
        };
        lead.hear();
        lead.rest();
        lead
    }

    /// Opens a new session for every node.
    fn hear(&mut self) {
        let now = self.bench.now;
        self.seen = Seen::new(now);
        for node in self.bench.state.nodes() {
            let session = self.bench.ids.session(now);
            self.seen.session_opened(node.id, session, node.status.epoch, now);
        }
    }

    /// Runs and commits leader steps until one is empty. Returns the elapsed time.
    fn rest(&mut self) -> Duration {
        let began = Instant::now();
        loop {
            let step = self.leader.step(&self.bench.state, &self.seen, self.bench.now);
            if step.groups.is_empty() {
                return began.elapsed();
            }
            self.bench.apply(step.groups);
        }
    }

    /// Returns the median time to apply `change` and all the steps that follow from it.
    fn median(&mut self, change: fn(&mut Self, usize)) -> Duration {
        let mut spent = Vec::with_capacity(ROUNDS);
        for round in 0..ROUNDS {
            let began = Instant::now();
            change(self, round);
            self.rest();
            spent.push(began.elapsed());
        }
        spent.sort_unstable();
        spent[ROUNDS / 2]
    }

    /// Reports every task as running, then advances the clock by an hour.
    fn run_all(&mut self) {
        let now = self.bench.now;
        let tasks: Vec<TaskId> = self.bench.state.tasks().map(|task| task.id).collect();
        for tasks in tasks.chunks(STEP_OBJECTS_MAX) {
            let known = tasks.iter().filter_map(|task| self.bench.state.task(*task));
            let reports = known.map(|task| {
                let status = TaskStatus {
                    state: TaskState::Running,
                    since: now,
                    // As long as a real container id.
                    container: Some("5".repeat(64).as_str().into()),
                    ..task.status.clone()
                };
                reported(task, status)
            });
            let reports = reports.collect();
            self.bench.apply(reports);
            // Step after each batch, as a manager does. Otherwise the leader's previous state would keep the
            // old version of every task in memory.
            self.rest();
        }
        self.bench.now = now + HOUR_MS;
        self.hear();
        self.rest();
    }

    fn scale_up(&mut self, round: usize) {
        let service = self.bench.state.services().nth(round * 7);
        let id = service.expect("there are so many").id;
        self.bench.ask(|request| revise::scale(request, id, REPLICAS + 1));
    }

    /// Reports a new status message for one task.
    fn report(&mut self, round: usize) {
        let task = self.bench.state.tasks().nth(round);
        let task = task.expect("there are so many");
        let status = TaskStatus {
            message: format!("said {round} times"),
            ..task.status.clone()
        };
        let report = reported(task, status);
        self.bench.apply(vec![report]);
    }

    /// Opens a new session for one node, which changes only the node's epoch.
    fn session(&mut self, round: usize) {
        let now = self.bench.now;
        let node = self.bench.state.nodes().nth(round).expect("there are so many");
        let (node, mut status) = (node.id, node.status.clone());
        status.epoch += 1;
        let session = self.bench.ids.session(now);
        self.seen.session_opened(node, session, status.epoch, now);
        let mut group = Group::new();
        group.change(Change::NodeStatus {
            node,
            status: Box::new(status),
        });
        self.bench.apply(vec![group]);
    }
}

fn reported(task: &Task, status: TaskStatus) -> Group {
    let mut group = Group::new();
    group.change(Change::TaskStatus {
        task: task.id,
        node: task.plan.node.expect("all tasks are placed"),
        status: Box::new(status),
    });
    group
}

/// Returns the resident set size of this process.
fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux tells every process of itself");
    let mut lines = status.lines();
    let resident = lines.find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"));
    let kibibytes: u64 = resident
        .and_then(|text| text.trim().parse().ok())
        .expect("a number of kibibytes");
    kibibytes * 1_024
}
