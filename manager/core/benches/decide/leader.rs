//! Benchmarks of the whole leader: throughput from new services to committed tasks, the latency of one change
//! in a large state, the cost of a nearly idle step, and memory per task.
//!
//! A step is one reconcile pass of the leader, which returns the transactions to commit. There is no Raft and
//! there are no agents: the benchmark applies the transactions and writes the status reports itself.

use std::time::{Duration, Instant};

use shoal_core::draft::STEP_OBJECTS_MAX;
use shoal_core::ids::IdSource;
use shoal_core::leader::Leader;
use shoal_core::ops::service::revise;
use shoal_core::seen::Seen;
use shoal_core::state::{Change, Transaction};
use shoal_proto::id::TaskId;
use shoal_proto::object::service::{SchedulingMode, ServiceSpec, TaskTemplate};
use shoal_proto::object::task::{Task, TaskState, TaskStatus};
use shoal_proto::spec::schedule::{JobSchedule, Overlap, Schedule};

use crate::bench::Bench;
use crate::placement::{REPLICAS, SERVICES, small_template};
use crate::table::{Metric, Row};

/// Applies one change to the cluster. The second argument is the round number.
type Scenario = fn(&mut LeaderBench, usize);

/// Repetitions of each change. The median is reported.
const ROUNDS: usize = 50;
/// Larger clusters are measured without global services, because creating their tasks takes too long.
const GLOBAL_NODES_MAX: usize = 1_000;
/// Long enough for every monitor period to expire.
const HOUR_MS: u64 = 3_600_000;

/// A leader and its cluster.
struct LeaderBench {
    bench: Bench,
    leader: Leader,
    /// The leader's in-memory record of agent sessions and heartbeats.
    seen: Seen,
}

/// Runs all leader benchmarks on one cluster. Must run before the other benchmarks, because reusing the
/// memory that they free would distort the memory figure.
pub(crate) fn measure_leader(nodes: usize) -> Vec<Row> {
    let mut cluster = LeaderBench::new(nodes);
    // Throughput and memory, from creating the services until all tasks run.
    for number in 0..SERVICES {
        let mode = SchedulingMode::Replicated { replicas: REPLICAS };
        cluster
            .bench
            .service(format!("s{number}"), mode, small_template(number));
    }
    let before = resident_bytes();
    let create_time = cluster.settle();
    let tasks = cluster.bench.state.tasks().count();
    cluster.report_all_running();
    let bytes = resident_bytes().saturating_sub(before);
    let mut rows = vec![
        Row::rate(Metric::EndToEnd, tasks, create_time),
        Row::memory(Metric::Resident, tasks, bytes),
    ];

    // The latency of single changes in the populated cluster.
    let changes: [(Metric, Scenario); 4] = [
        (Metric::ScaleUp, LeaderBench::scale_up),
        (Metric::NoChange, |_, _| {}),
        (Metric::Report, LeaderBench::report),
        (Metric::Session, LeaderBench::session),
    ];
    for (metric, change) in changes {
        rows.push(Row::time(metric, tasks, cluster.median(change)));
    }
    if nodes <= GLOBAL_NODES_MAX {
        for number in 0..5 {
            let template = TaskTemplate::default();
            cluster
                .bench
                .service(format!("global{number}"), SchedulingMode::Global, template);
        }
        cluster.settle();
        let tasks = cluster.bench.state.tasks().count();
        let elapsed = cluster.median(LeaderBench::session);
        rows.push(Row::time(Metric::SessionWithGlobal, tasks, elapsed));
    }

    // The first pass of a new leader, whose caches are empty.
    cluster.leader = Leader::new(IdSource::from_seed(3));
    let tasks = cluster.bench.state.tasks().count();
    rows.push(Row::time(Metric::NewLeader, tasks, cluster.settle()));
    rows
}

/// Measures an idle step with a growing number of scheduled jobs.
pub(crate) fn measure_schedules(nodes: usize) -> Vec<Row> {
    let mut cluster = LeaderBench::new(nodes);
    let mut spec = ServiceSpec {
        name: String::new(),
        settings: Default::default(),
        template: small_template(0),
    };
    spec.template.container.image = "report:1".to_owned();
    spec.settings.mode = SchedulingMode::GlobalJob;
    spec.settings.schedule = Some(Box::new(JobSchedule {
        schedule: Schedule {
            cron: "@daily".to_owned(),
            time_zone: None,
        },
        overlap: Overlap::Skip,
        timeout_ms: None,
        deadline_ms: HOUR_MS,
    }));
    let mut rows = Vec::new();
    for count in 1..=SERVICES {
        spec.name = format!("job{count}");
        cluster
            .bench
            .submit(|request| revise::create(request, spec.clone(), None));
        if count == 1 || count == SERVICES {
            cluster.settle();
            rows.push(Row::time(
                Metric::IdleSchedules,
                count as usize,
                cluster.median(|_, _| {}),
            ));
        }
    }
    rows
}

impl LeaderBench {
    fn new(nodes: usize) -> Self {
        let bench = Bench::new(nodes);
        let mut cluster = Self {
            leader: Leader::new(IdSource::from_seed(1)),
            seen: Seen::new(bench.now),
            bench,
        };
        cluster.open_sessions();
        cluster.settle();
        cluster
    }

    /// Opens a new session for every node.
    fn open_sessions(&mut self) {
        let now = self.bench.now;
        self.seen = Seen::new(now);
        for node in self.bench.state.nodes() {
            let session = self.bench.ids.session(now);
            self.seen.session_opened(node.id, session, node.status.epoch, now);
        }
    }

    /// Runs and commits leader steps until one is empty. Returns the elapsed time.
    fn settle(&mut self) -> Duration {
        let start = Instant::now();
        loop {
            let step = self.leader.step(&self.bench.state, &self.seen, self.bench.now);
            if step.transactions.is_empty() {
                return start.elapsed();
            }
            self.bench.apply(step.transactions);
        }
    }

    /// Returns the median time to apply `change` and all the steps that follow from it.
    fn median(&mut self, change: fn(&mut Self, usize)) -> Duration {
        let mut elapsed = Vec::with_capacity(ROUNDS);
        for round in 0..ROUNDS {
            let start = Instant::now();
            change(self, round);
            self.settle();
            elapsed.push(start.elapsed());
        }
        elapsed.sort_unstable();
        elapsed[ROUNDS / 2]
    }

    /// Reports every task as running, then advances the clock by an hour.
    fn report_all_running(&mut self) {
        let now = self.bench.now;
        let tasks: Vec<TaskId> = self.bench.state.tasks().map(|task| task.id).collect();
        for tasks in tasks.chunks(STEP_OBJECTS_MAX) {
            let stored = tasks.iter().filter_map(|task| self.bench.state.task(*task));
            let reports = stored.map(|task| {
                let status = TaskStatus {
                    state: TaskState::Running,
                    since: now,
                    // As long as a real container id.
                    container: Some("5".repeat(64).as_str().into()),
                    ..task.status.clone()
                };
                status_transaction(task, status)
            });
            let reports = reports.collect();
            self.bench.apply(reports);
            // Step after each batch, as a manager does. Otherwise the leader's previous state would keep the
            // old version of every task in memory.
            self.settle();
        }
        self.bench.now = now + HOUR_MS;
        self.open_sessions();
        self.settle();
    }

    /// Adds one replica to a service, a different one in each round.
    fn scale_up(&mut self, round: usize) {
        let service = self.bench.state.services().nth(round * 7);
        let id = service.expect("the cluster has enough services").id;
        self.bench
            .submit(|request| revise::scale(request, id, REPLICAS + 1));
    }

    /// Reports a new status message for one task.
    fn report(&mut self, round: usize) {
        let task = self.bench.state.tasks().nth(round);
        let task = task.expect("the cluster has enough tasks");
        let status = TaskStatus {
            message: format!("status report {round}"),
            ..task.status.clone()
        };
        let report = status_transaction(task, status);
        self.bench.apply(vec![report]);
    }

    /// Opens a new session for one node, which changes only the node's epoch.
    fn session(&mut self, round: usize) {
        let now = self.bench.now;
        let node = self
            .bench
            .state
            .nodes()
            .nth(round)
            .expect("the cluster has enough nodes");
        let (node, mut status) = (node.id, node.status.clone());
        status.epoch += 1;
        let session = self.bench.ids.session(now);
        self.seen.session_opened(node, session, status.epoch, now);
        let mut transaction = Transaction::new();
        transaction.change(Change::NodeStatus {
            node,
            status: Box::new(status),
        });
        self.bench.apply(vec![transaction]);
    }
}

/// Returns a transaction that stores an agent's status report for `task`.
fn status_transaction(task: &Task, status: TaskStatus) -> Transaction {
    let mut transaction = Transaction::new();
    transaction.change(Change::TaskStatus {
        task: task.id,
        node: task.plan.node.expect("all tasks are placed"),
        status: Box::new(status),
    });
    transaction
}

/// Returns the resident set size of this process.
fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("/proc/self/status is readable");
    let mut lines = status.lines();
    let resident = lines.find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"));
    let kibibytes: u64 = resident
        .and_then(|text| text.trim().parse().ok())
        .expect("a number of kibibytes");
    kibibytes * 1_024
}
