//! Tests that the monitor period checks detect updates that complete too early and failures that are
//! miscounted.
//!
//! The monitor period starts when a new task runs. `fixture.violations()` returns the names of the checks
//! that the last change violates, and these checks are named `monitor`.

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{Slot, SlotKey, TaskTemplate};
use shoal_proto::object::task::{DesiredState, Fault, TaskState};
use shoal_proto::object::update::RolloutState;

use crate::fixture::{Fixture, TestService};

/// A service with a running rollout, and the task that the rollout created.
struct Scenario {
    fixture: Fixture,
    node: NodeId,
    web: TestService,
    task: TaskId,
}

const MONITOR_MS: u64 = 5_000;

/// Creates an update of one replica whose old task has stopped and whose new task is assigned but not
/// running.
fn scenario() -> Scenario {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    // The completion check skips the tasks of a node that became ready only recently.
    fixture.now = fixture.now + 60_000;
    let web = fixture.service("web", 1);
    fixture.edit_service(web.id, |web| web.settings.update.monitor_ms = MONITOR_MS);
    let old = fixture.task(web, 1, Some(node), TaskState::Assigned);
    fixture.report(old, node, TaskState::Running, 1);
    let new = fixture.revision(web.id, 2, TaskTemplate::default());
    fixture.begin_rollout(web.id, new);
    fixture.edit_task(old, |task| task.plan.desired = DesiredState::Shutdown);
    fixture.report(old, node, TaskState::Shutdown, 1);
    let task = fixture.task_with(web.with_revision(new), 1, Some(node), |task| {
        task.plan.replaces = Some(Box::new((old, Reason::Updated)));
    });
    assert!(fixture.violations().is_empty());
    Scenario {
        fixture,
        node,
        web: web.with_revision(new),
        task,
    }
}

impl Scenario {
    /// Marks the rollout as completed, and returns the violations.
    fn complete_rollout(&mut self) -> Vec<&'static str> {
        let now = self.fixture.now;
        self.fixture.edit_service(self.web.id, |web| {
            let rollout = web.rollout.as_mut().unwrap();
            rollout.state = RolloutState::Completed;
            rollout.ended_at = Some(now);
        });
        self.fixture.violations()
    }

    /// Marks the new revision as good, and returns the violations.
    fn mark_good(&mut self) -> Vec<&'static str> {
        let revision = self.web.revision;
        self.fixture
            .edit_service(self.web.id, |web| web.good_revision = Some(revision));
        self.fixture.violations()
    }

    /// Fails the task after it has run for `ran_ms` and stops it. If `is_counted`, records the failure
    /// against the update. Returns the violations.
    fn fail_after(&mut self, ran_ms: u64, is_counted: bool) -> Vec<&'static str> {
        self.fixture.report(self.task, self.node, TaskState::Running, 1);
        self.fixture.now = self.fixture.now + ran_ms;
        let now = self.fixture.now;
        self.fixture.edit_task(self.task, |task| {
            task.status.state = TaskState::Failed;
            task.status.since = now;
            task.status.fault = Fault::Own;
        });
        let mut task = self.fixture.get_task(self.task);
        task.plan.desired = DesiredState::Shutdown;
        task.plan.stop_reason = Some(Box::new(Reason::TaskEnded {
            exit_code: Some(1),
            message: String::new(),
        }));
        let slot = Slot {
            attempts: vec![now],
            attempts_total: 1,
            update_failed_at: is_counted.then_some(now),
            ..Slot::new(self.web.id, SlotKey::Number(1), self.web.revision)
        };
        let result = self.fixture.transaction(|transaction| {
            transaction.put(task).put(slot);
        });
        result.unwrap();
        self.fixture.violations()
    }
}

#[test]
fn detects_completion_during_the_monitor_period() {
    let mut scenario = scenario();
    scenario
        .fixture
        .report(scenario.task, scenario.node, TaskState::Running, 1);
    scenario.fixture.now = scenario.fixture.now + (MONITOR_MS - 1);
    assert_eq!(scenario.complete_rollout(), ["monitor"]);
}

#[test]
fn accepts_completion_after_the_monitor_period() {
    let mut scenario = scenario();
    scenario
        .fixture
        .report(scenario.task, scenario.node, TaskState::Running, 1);
    scenario.fixture.now = scenario.fixture.now + MONITOR_MS;
    assert!(scenario.complete_rollout().is_empty());
}

#[test]
fn detects_a_good_revision_that_never_ran() {
    let mut scenario = scenario();
    scenario
        .fixture
        .report(scenario.task, scenario.node, TaskState::Ready, 1);
    scenario.fixture.now = scenario.fixture.now + 10 * MONITOR_MS;
    assert_eq!(scenario.mark_good(), ["monitor"]);
}

#[test]
fn accepts_a_good_revision_after_the_monitor_period() {
    let mut scenario = scenario();
    scenario
        .fixture
        .report(scenario.task, scenario.node, TaskState::Running, 1);
    scenario.fixture.now = scenario.fixture.now + MONITOR_MS;
    assert!(scenario.mark_good().is_empty());
}

#[test]
fn detects_a_counted_late_failure() {
    assert_eq!(scenario().fail_after(MONITOR_MS + 1, true), ["monitor"]);
    assert!(scenario().fail_after(MONITOR_MS + 1, false).is_empty());
}

#[test]
fn detects_an_uncounted_early_failure() {
    assert_eq!(scenario().fail_after(MONITOR_MS, false), ["monitor"]);
    assert!(scenario().fail_after(MONITOR_MS, true).is_empty());
}
