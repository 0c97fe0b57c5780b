//! Tests of the messages that a cluster produces over time. The fixture names its nodes `n1`, `n2` and so on.

mod backups;
mod delivery;
mod failures;
mod outages;

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::backup::{BackupFailure, BackupSeries, ProtectedBackups, SeriesSubject};
use shoal_proto::object::certificate::{AcmeFailureCause, Certificate, CertificatePem, IssuedCertificate};
use shoal_proto::object::cluster::{Cluster, Restore};
use shoal_proto::object::health::HealthState::Down;
use shoal_proto::object::ingress::{AcmeSettings, Ingress};
use shoal_proto::object::job::{JobRun, JobRunState, JobState, JobStatus};
use shoal_proto::object::node::NodeState;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{SchedulingMode, TaskTemplate};
use shoal_proto::object::stack::{DeployOutcome, DeployState};
use shoal_proto::object::task::TaskState;
use shoal_proto::object::update::RolloutState;
use shoal_proto::spec::backup::{BackupMethod, VolumeBackup};
use shoal_proto::spec::route::Route;

use super::redact::{ConfidentialValues, summarize};
use super::*;
use crate::controllers::certificate::{AcmeErrorKind, record_failure, record_issued};
use crate::fixture::{Fixture, TestService, volume_mount};
use crate::ids::IdSource;
use crate::leader::Leader;
use crate::ops::notifier::add;
use crate::ops::stack::fixture::fixture_with_shop;
use crate::seen::Seen;
use crate::state::{Change, ObjectKey};
use crate::status::ManagerReport;

const NOTHING: [&str; 0] = [];
const OUTPUT: &str = "unhealthy container: check exited with code 1: cannot log in with hunter2";

/// A cluster with the notifier `ops`, which never receives its messages.
struct Watched {
    fixture: Fixture,
    tracker: IncidentTracker,
    managers: Vec<ManagerReport>,
    seen: Option<Seen>,
}

impl Watched {
    fn new() -> Self {
        Self::on(Fixture::new())
    }

    fn on(fixture: Fixture) -> Self {
        let mut watched = Self {
            fixture,
            tracker: IncidentTracker::default(),
            managers: Vec::new(),
            seen: None,
        };
        watched.add("ops", |_| {});
        watched
    }

    /// Runs `db` with a volume on n1, which is a manager, and `web` on n1 and n2. Also returns n1.
    fn with_database() -> (Self, NodeId) {
        let mut watched = Self::new();
        let node = watched.fixture.node();
        let mut template = TaskTemplate::default();
        template.container.mounts.push(volume_mount("data"));
        watched
            .fixture
            .service_with("db", SchedulingMode::Replicated { replicas: 1 }, template);
        watched.settle();
        watched.fixture.node();
        watched.fixture.service("web", 4);
        watched.settle();
        watched.managers.push(ManagerReport {
            name: "n1".to_owned(),
            failure: None,
            readmitted_at: None,
        });
        (watched, node)
    }

    fn settle(&mut self) {
        let mut leader = Leader::new(IdSource::from_seed(self.fixture.state.index()));
        self.fixture.settle(&mut leader);
    }

    fn commit(&mut self, transaction: Transaction) {
        self.fixture
            .transactions(vec![transaction])
            .results
            .remove(0)
            .unwrap();
    }

    fn add(&mut self, name: &str, edit: impl FnOnce(&mut Notifier)) {
        let mut notifier = Notifier {
            name: name.to_owned(),
            ..Notifier::default()
        };
        edit(&mut notifier);
        self.commit(add(&self.fixture.state, notifier).unwrap());
    }

    fn step(&mut self) -> Option<Transaction> {
        self.fixture.now = self.fixture.now + 2_000;
        self.tracker.step(&Survey {
            state: &self.fixture.state,
            seen: self.seen.as_ref(),
            managers: &self.managers,
            now: self.fixture.now,
            wall_now: self.fixture.now,
        })
    }

    fn outbox(&self) -> &Outbox {
        self.fixture.state.outbox().unwrap()
    }

    /// Lets time pass, and returns the items of each new message.
    fn pass(&mut self, seconds: u64) -> Vec<String> {
        let before = self.outbox().last_sequence;
        for _ in 0..seconds / 2 {
            if let Some(transaction) = self.step() {
                self.commit(transaction);
            }
        }
        let describe = |message: &Notification| {
            let items = message
                .items
                .iter()
                .map(|item| format!("{} {} {}", item.subject.kind, item.subject.name, item.state));
            items.collect::<Vec<_>>().join(", ")
        };
        self.outbox()
            .queue
            .iter()
            .filter(|message| message.sequence > before)
            .map(describe)
            .collect()
    }

    fn revive(&mut self, node: NodeId) {
        let mut status = Box::new(self.fixture.state.node(node).unwrap().status.clone());
        status.state = NodeState::Ready;
        self.fixture.change(Change::NodeStatus { node, status });
    }

    /// Replaces the tasks of a slot with one that runs, or with one that restarts after a failed health check.
    fn set_slot(&mut self, service: TestService, slot: u64, state: TaskState) {
        let tasks = self.fixture.state.tasks_of_service(service.id);
        let old: Vec<_> = tasks
            .filter(|task| task.plan.slot.to_string() == slot.to_string())
            .map(|task| task.id)
            .collect();
        for id in old {
            self.fixture.change(Change::Delete(ObjectKey::Task(id)));
        }
        let node = self.fixture.state.nodes().next_back().map(|node| node.id);
        let node = node.unwrap_or_else(|| self.fixture.node());
        let reason = Reason::TaskEnded {
            exit_code: Some(1),
            message: OUTPUT.to_owned(),
        };
        self.fixture.task_with(service, slot, Some(node), |task| {
            task.status.state = state;
            task.plan.replaces = Some(Box::new((TaskId::new(Timestamp::ZERO, 1), reason)));
        });
    }

    fn fail_backup(&mut self) {
        let db = self.fixture.state.service_named("db").unwrap().id;
        let backup = VolumeBackup {
            volume: "data".to_owned(),
            target: "offsite".to_owned(),
            schedule: None,
            keep: 1,
            method: BackupMethod::Live,
            timeout_ms: 1_000,
        };
        self.fixture
            .edit_service(db, |db| db.settings.backups = vec![backup]);
        let failure = BackupFailure {
            output: OUTPUT.to_owned(),
            ..BackupFailure::default()
        };
        self.fixture.put(BackupSeries {
            last_failure: Some(failure),
            ..BackupSeries::new(SeriesSubject::Volume("data".to_owned()))
        });
    }

    fn fail_update(&mut self, name: &str) {
        let (service, now) = (
            self.fixture.state.service_named(name).unwrap().clone(),
            self.fixture.now,
        );
        self.fixture.begin_rollout(service.id, service.revision);
        self.fixture.edit_service(service.id, |service| {
            let rollout = service.rollout.as_mut().unwrap();
            (rollout.state, rollout.ended_at, rollout.reason) =
                (RolloutState::Paused, Some(now), Some(failure()));
        });
    }

    fn assert_no_output(&self) {
        assert!(!format!("{:?}", self.outbox()).contains("log in"));
    }
}

fn failure() -> Reason {
    Reason::TooManyFailures {
        failed: 1,
        total: 1,
        last: OUTPUT.to_owned(),
    }
}
