//! Follows one scheduled job through elections, outages, clock steps, deploys and suspensions, and checks:
//!
//! - **At most once.** No instant is run or skipped twice, or outside its deadline. The instant before the job's
//!   creation or resumption is not run at all.
//! - **None forgotten.** While there is a leader, the latest instant within the deadline has been run or skipped.
//!
//! It has its own state and random numbers, because it spans hours. It has no nodes, so runs end by their timeout.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use shoal_core::controllers::scheduled_job::Timetable;
use shoal_core::ids::IdSource;
use shoal_core::leader::Leader;
use shoal_core::ops::service::ServicePlan;
use shoal_core::ops::service::revise::{self, ReviseError, ReviseRequest};
use shoal_core::ops::service::scheduled;
use shoal_core::schedule::PeriodicCalendar;
use shoal_core::seen::Seen;
use shoal_core::state::{Proposal, State, Transaction};
use shoal_proto::level;
use shoal_proto::object::Cause;
use shoal_proto::object::cluster::{Cluster, RootCa};
use shoal_proto::object::job::{JobAction, JobRunState};
use shoal_proto::object::service::{SchedulingMode, Service, ServiceSettings, ServiceSpec, TaskTemplate};
use shoal_proto::spec::schedule::{JobSchedule, Overlap, Schedule};
use shoal_proto::time::Timestamp;

const PERIOD_MS: u64 = 60_000;
const DEADLINE_MS: u64 = 40_000;
/// Fewer than the ranges of handled instants that a job remembers.
const FAULTS: usize = 14;
const ROUNDS_PER_FAULT: usize = 12;

struct ScheduleWorld {
    seed: u64,
    random: StdRng,
    ids: IdSource,
    state: State,
    timetable: Timetable,
    now: Timestamp,
    /// The error of the leader's wall clock.
    skew_ms: i64,
    is_suspended: bool,
    /// The instants that must not run from now on.
    used: BTreeSet<Timestamp>,
}

/// Runs one seed. Panics if a check fails.
pub(crate) fn run(seed: u64) {
    let mut world = ScheduleWorld {
        seed,
        random: StdRng::seed_from_u64(seed),
        ids: IdSource::from_seed(seed),
        state: State::default(),
        timetable: Timetable::default(),
        now: Timestamp::from_ms(20_000 * PERIOD_MS),
        skew_ms: 0,
        is_suspended: false,
        used: BTreeSet::new(),
    };
    let mut transaction = Transaction::new();
    transaction.put(Cluster::new(
        world.ids.cluster(world.now),
        level::CURRENT,
        RootCa::default(),
    ));
    world.apply(vec![transaction]);
    let spec = world.random_spec();
    world.operator(|request| revise::create(request, spec, None));
    world.used.insert(world.latest_instant());
    for _ in 0..FAULTS {
        for _ in 0..ROUNDS_PER_FAULT {
            world.round();
        }
        world.inject_fault();
    }
}

impl ScheduleWorld {
    fn wall(&self) -> Timestamp {
        Timestamp::from_ms(self.now.as_ms().saturating_add_signed(self.skew_ms))
    }

    fn latest_instant(&self) -> Timestamp {
        Timestamp::from_ms(self.wall().as_ms() / PERIOD_MS * PERIOD_MS)
    }

    fn job(&self) -> &Service {
        self.state.service_named("report").expect("the job exists")
    }

    fn random_spec(&mut self) -> ServiceSpec {
        let schedule = JobSchedule {
            schedule: Schedule {
                cron: "* * * * *".to_owned(),
                time_zone: None,
            },
            overlap: if self.random.random() {
                Overlap::Skip
            } else {
                Overlap::Replace
            },
            timeout_ms: Some(self.random.random_range(1_000..2 * PERIOD_MS)),
            deadline_ms: DEADLINE_MS,
        };
        let settings = ServiceSettings {
            mode: SchedulingMode::ReplicatedJob {
                max_concurrent: 0,
                total_completions: 1,
            },
            schedule: Some(Box::new(schedule)),
            ..ServiceSettings::default()
        };
        let mut template = TaskTemplate::default();
        template.container.image = format!("report:{}", self.state.index());
        ServiceSpec {
            name: "report".to_owned(),
            settings,
            template,
        }
    }

    fn inject_fault(&mut self) {
        let (id, wall) = (self.job().id, self.wall());
        if std::mem::take(&mut self.is_suspended) {
            self.operator(|request| scheduled::steer(request, id, JobAction::Resume, wall));
            self.used.insert(self.latest_instant());
            return;
        }
        match self.random.random_range(0..5) {
            0 => self.skew_ms = self.random.random_range(-300_000..300_000),
            1 => self.skew_ms = self.random.random_range(-86_400_000..86_400_000),
            2 => self.skew_ms = 0,
            3 => {
                self.now = self.now + self.random.random_range(0..10 * PERIOD_MS);
                self.timetable = Timetable::default();
            }
            _ => {
                self.operator(|request| scheduled::steer(request, id, JobAction::Suspend, wall));
                self.is_suspended = true;
            }
        }
    }

    fn round(&mut self) {
        self.now = self.now + self.random.random_range(1..PERIOD_MS / 2);
        let mut proposed = self.decide();
        // Between the decision and its commit, the proposal is lost, or another writer comes first.
        match self.random.random_range(0..10) {
            0 => proposed.clear(),
            1 => {
                self.timetable = Timetable::default();
                proposed.extend(self.decide());
            }
            2 => {
                let (id, spec) = (self.job().id, self.random_spec());
                self.operator(|request| revise::redeploy(request, id, spec));
            }
            _ => {}
        }
        self.commit(proposed);
        let retried = self.decide();
        self.commit(retried);
        let (seed, instant) = (self.seed, self.latest_instant());
        let is_owed = !self.is_suspended && self.wall().ms_since(instant) <= DEADLINE_MS;
        assert!(
            !is_owed || self.used.contains(&instant),
            "seed {seed}: scheduled instant {instant:?} was forgotten"
        );
        let mut leader = Leader::new(IdSource::from_seed(self.random.random()));
        let step = leader.step(&self.state, &Seen::new(self.now), self.now);
        self.apply(step.transactions);
    }

    fn decide(&mut self) -> Vec<Service> {
        let wall = self.wall();
        self.timetable
            .step(&self.state, &PeriodicCalendar(PERIOD_MS), wall, self.now)
    }

    /// Applies the timetable's decisions, and checks the record that each one adds to the history.
    fn commit(&mut self, proposed: Vec<Service>) {
        let last_record = |job: &Service| job.runs.as_ref()?.history.last().cloned();
        for job in proposed {
            let (seed, before) = (self.seed, last_record(self.job()));
            let mut transaction = Transaction::new();
            transaction.put(job);
            self.apply(vec![transaction]);
            let added = last_record(self.job()).filter(|after| Some(after) != before.as_ref());
            if let Some(run) = added.filter(|run| run.state != JobRunState::Missed) {
                let is_due = !self.is_suspended && (run.at..=run.at + DEADLINE_MS).contains(&self.wall());
                assert!(is_due, "seed {seed}: {run:?} was not due");
                assert!(
                    self.used.insert(run.at),
                    "seed {seed}: {run:?} repeats a scheduled instant"
                );
            }
        }
    }

    fn operator(&mut self, plan: impl FnOnce(&mut ReviseRequest<'_>) -> Result<ServicePlan, ReviseError>) {
        let planned = plan(&mut ReviseRequest {
            state: &self.state,
            ids: &mut self.ids,
            now: self.now,
            writer: "ann",
        });
        self.apply(vec![planned.expect("the request is valid").transaction]);
    }

    fn apply(&mut self, transactions: Vec<Transaction>) {
        let proposal = Proposal::new(self.now, Cause::default(), transactions);
        self.state.apply(self.state.index() + 1, &proposal);
    }
}
