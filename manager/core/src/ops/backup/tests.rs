//! The service `db` runs on `n1`, and backs up the volumes `data` and `logs` every hour with a stop. `n2` is empty.

mod requests;
mod restore_commands;
mod runs;

use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::object::backup::{
    self, BackupFailure, BackupSeries, BackupSuccess, BackupTarget, OpenUpload, ProtectedBackups, RivalBackup,
};
use shoal_proto::object::cluster::{Cluster, Restore};
use shoal_proto::object::health::HealthState::{self, Degraded, Down, Healthy, Updating};
use shoal_proto::object::node::{Availability, Node};
use shoal_proto::object::service::{SchedulingMode, Service, ServiceSpec, TaskTemplate};
use shoal_proto::object::task::TaskState;
use shoal_proto::object::update::RolloutState;
use shoal_proto::object::volume::{CopyMark, OtherCopy, Volume};
use shoal_proto::spec::backup::{BackupMethod, VolumeBackup};
use shoal_proto::spec::schedule::Schedule;

use super::{request, restore};
use crate::controllers::backup::agenda::{self, AgendaClock, BackupBatch};
use crate::controllers::backup::run::{self, BackupAttempt};
use crate::controllers::backup::source;
use crate::explain::{ExplainContext, Fix};
use crate::fixture::{Fixture, volume_mount};
use crate::ids::IdSource;
use crate::leader::Leader;
use crate::ops::stack::fixture::service;
use crate::schedule::PeriodicCalendar;
use crate::state::{State, Transaction};
use crate::status::StatusEvaluator;

const HOUR: u64 = 3_600_000;

pub(in crate::ops) fn hourly(volume: &str) -> VolumeBackup {
    VolumeBackup {
        volume: volume.to_owned(),
        target: "offsite".to_owned(),
        schedule: Some(Schedule {
            cron: "@hourly".to_owned(),
            time_zone: None,
        }),
        keep: 2,
        method: BackupMethod::Stop,
        timeout_ms: HOUR,
    }
}

pub(in crate::ops) fn offsite(secret: &str) -> BackupTarget {
    let mut target = BackupTarget {
        name: "offsite".to_owned(),
        ..BackupTarget::default()
    };
    target.spec.credentials_secret = secret.to_owned();
    target
}

struct BackupScenario {
    fixture: Fixture,
    leader: Leader,
    db: ServiceId,
    nodes: [NodeId; 2],
}

impl BackupScenario {
    fn new() -> Self {
        let (mut fixture, mut leader) = (Fixture::new(), Leader::new(IdSource::from_seed(7)));
        let first = fixture.node();
        fixture.put(offsite("s3"));
        let db = add_service(&mut fixture, "db", &["data", "logs"]);
        fixture.settle(&mut leader);
        let nodes = [first, fixture.node()];
        let mut scenario = Self {
            fixture,
            leader,
            db,
            nodes,
        };
        scenario.tick(0, &[]);
        scenario
    }

    fn state(&self) -> &State {
        &self.fixture.state
    }

    fn series(&self) -> &BackupSeries {
        self.state().backup_series("data").unwrap()
    }

    fn commit(&mut self, transaction: Transaction) {
        assert!(self.fixture.transactions(vec![transaction]).results[0].is_ok());
        self.fixture.settle(&mut self.leader);
    }

    /// Commits the agenda with a wall clock that is `hours` ahead.
    fn tick(&mut self, hours: u64, running: &[BackupBatch]) {
        let now = self.fixture.now;
        let clock = AgendaClock {
            calendar: &PeriodicCalendar(HOUR),
            now,
            wall_now: now + hours * HOUR,
        };
        self.commit(agenda::records(self.state(), clock, running));
        assert!(agenda::records(self.state(), clock, running).is_empty());
    }

    fn attempt(&self) -> Result<BackupAttempt, String> {
        BackupAttempt::plan(self.state(), "data", self.fixture.now).map_err(|error| error.message)
    }

    /// Begins the run of the first hour, and stops the service.
    fn hold(&mut self) -> Volume {
        self.tick(1, &[]);
        let attempt = self.attempt().unwrap();
        self.commit(attempt.begin(self.state(), &OpenUpload::default()));
        let volume = attempt.volume_to_hold().unwrap();
        assert_eq!(source::ended_users(self.state(), volume), None);
        self.commit(run::hold(self.state(), &[volume]));
        volume.clone()
    }

    fn finish(&mut self, result: &Result<BackupSuccess, BackupFailure>) {
        self.commit(run::finish(self.state(), "data", result, &[], self.fixture.now));
    }

    fn back_up(&mut self, is_output: bool) {
        let volume = self.hold();
        let source = Some((volume.id, volume.node));
        self.finish(&Ok(BackupSuccess {
            source,
            target: "offsite".to_owned(),
            key: "p/2Z.n1.tar.gz.age".to_owned(),
            is_output,
            ..BackupSuccess::default()
        }));
    }

    fn db_health(&self) -> HealthState {
        let status = StatusEvaluator::new(self.state(), self.fixture.now);
        status
            .service(self.state().service(self.db).unwrap())
            .health
            .health
            .state
    }

    fn problem(&self, hours: u64) -> Option<String> {
        let problems = StatusEvaluator::new(self.state(), self.fixture.now + hours * HOUR)
            .cluster(&[])
            .problems;
        let problem = problems.into_iter().find(|problem| problem.name == "data")?;
        assert_eq!(
            (problem.kind.as_str(), problem.health.state),
            ("backup", Degraded)
        );
        Some(problem.health.reason)
    }

    fn restore_fix(&self) -> Fix {
        let task = self
            .state()
            .tasks()
            .find(|task| task.plan.desired.wants_to_run())
            .unwrap();
        let explanation = ExplainContext::new(self.state(), self.fixture.now + 240_000)
            .explain_task(task.id)
            .unwrap();
        explanation
            .fixes
            .into_iter()
            .find(|fix| fix.description.contains("its backup of 4 min ago"))
            .unwrap()
    }

    fn remove_first_node(&mut self) {
        let mut transaction = Transaction::new();
        transaction.delete(Node::clone(self.state().node(self.nodes[0]).unwrap()));
        self.commit(transaction);
    }
}

fn add_service(fixture: &mut Fixture, name: &str, volumes: &[&str]) -> ServiceId {
    let mut template = TaskTemplate::default();
    template.container.mounts = volumes.iter().copied().map(volume_mount).collect();
    let id = fixture.service_with(name, SchedulingMode::default(), template).id;
    fixture.edit_service(id, |service| {
        service.settings.backups = volumes.iter().copied().map(hourly).collect()
    });
    id
}
