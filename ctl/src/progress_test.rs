//! Tests of the progress computed from service and task listings.

use shoal_proto::dependency::{Condition, Dependency};
use shoal_proto::id::{NodeId, RevisionId, ServiceId, TaskId};
use shoal_proto::job::{JobState, JobStatus};
use shoal_proto::object::Meta;
use shoal_proto::reason::Reason;
use shoal_proto::service::{Mode, Service, ServiceSettings, SlotKey};
use shoal_proto::task::{DesiredState, Task, TaskPlan, TaskState, TaskStatus};
use shoal_proto::time::Timestamp;
use shoal_proto::update::{Direction, Rollout, RolloutState};

use super::{Verdict, look};
use crate::client::{ServiceRow, TaskRow};

const OLD: u128 = 1;
const NEW: u128 = 2;

fn revision(which: u128) -> RevisionId {
    RevisionId::new(Timestamp::ZERO, which)
}

fn service(replicas: u64, rollout: Option<(Direction, RolloutState)>) -> ServiceRow {
    let reason = Reason::Other("2 of 3 slots failed".to_owned());
    let rollout = rollout.map(|(direction, state)| Rollout {
        direction,
        state,
        reason: Some(reason),
        ..crate::progress::progress_test::running_rollout()
    });
    let service = Service {
        id: ServiceId::new(Timestamp::ZERO, 1),
        name: "web".to_owned(),
        settings: ServiceSettings {
            mode: Mode::Replicated { replicas },
            ..ServiceSettings::default()
        },
        revision: revision(NEW),
        good_revision: Some(revision(NEW)),
        rollout,
        ..blank_service()
    };
    ServiceRow {
        service,
        running: 0,
        desired: replicas,
        completed: 0,
        image: String::new(),
        image_digest: None,
        platforms: Vec::new(),
        stack: String::new(),
        ipv6_addresses: Default::default(),
        status: Default::default(),
    }
}

fn blank_service() -> Service {
    serde_json::from_value(serde_json::json!({
        "id": ServiceId::new(Timestamp::ZERO, 1).to_string(),
        "meta": Meta::default(),
        "name": "web",
        "stack": null,
        "settings": ServiceSettings::default(),
        "setting_writers": {},
        "revision": revision(NEW).to_string(),
        "previous_revision": null,
        "good_revision": null,
        "last_revision_number": 1,
        "previous_settings": null,
        "rollout": null,
        "removed_at": null,
    }))
    .unwrap()
}

fn running_rollout() -> Rollout {
    serde_json::from_value(serde_json::json!({
        "direction": "Update",
        "state": "Running",
        "from": revision(OLD).to_string(),
        "to": revision(NEW).to_string(),
        "started_at": 0,
        "ended_at": null,
        "batch_done_at": null,
        "failed_slots": 0,
        "reason": null,
    }))
    .unwrap()
}

fn task(id: u128, slot: u64, which: u128, desired: DesiredState, state: TaskState) -> TaskRow {
    let plan: TaskPlan = serde_json::from_value(serde_json::json!({
        "service": ServiceId::new(Timestamp::ZERO, 1).to_string(),
        "slot": SlotKey::Number(slot),
        "revision": revision(which).to_string(),
        "node": NodeId::new(Timestamp::ZERO, 1).to_string(),
        "desired": desired,
        "inherits": null,
        "replaces": null,
        "start_after": null,
        "pending": null,
        "stop_reason": null,
        "stop_since": null,
    }))
    .unwrap();
    let status = TaskStatus {
        state,
        ..TaskStatus::default()
    };
    TaskRow {
        task: Task {
            id: TaskId::new(Timestamp::ZERO, id),
            meta: Meta::default(),
            plan,
            status,
        },
        service: "web".to_owned(),
        node: "h1".to_owned(),
        image: String::new(),
        revision: 1,
        up_to_date: which == NEW,
        unheard: Vec::new(),
        unknown_since: None,
        progress: String::new(),
        host_ports: Vec::new(),
    }
}

#[test]
fn a_service_has_converged_when_every_slot_runs_the_wanted_revision_and_nothing_else_is_left() {
    let mut tasks = vec![
        task(1, 1, NEW, DesiredState::Running, TaskState::Running),
        task(2, 2, NEW, DesiredState::Running, TaskState::Running),
    ];
    assert_eq!(look(&service(2, None), &tasks).verdict, Verdict::Converged);
    tasks.push(task(0, 3, OLD, DesiredState::Shutdown, TaskState::Running));
    assert_eq!(look(&service(2, None), &tasks).verdict, Verdict::Going);
}

#[test]
fn a_running_task_counts_only_when_the_managers_report_its_slot_as_updated() {
    let tasks = [task(1, 1, NEW, DesiredState::Running, TaskState::Running)];
    let mut row = service(1, None);
    row.status.health = shoal_proto::health::HealthState::Down.because("crashed 3 times", Timestamp::ZERO);
    assert_eq!(look(&row, &tasks).verdict, Verdict::Going);
    row.status.updated = 1;
    assert_eq!(look(&row, &tasks).verdict, Verdict::Converged);
}

#[test]
fn a_task_on_a_node_that_is_down_neither_counts_nor_delays_the_wait() {
    let on_down_node = |which, desired| TaskRow {
        unknown_since: Some(Timestamp::ZERO),
        ..task(0, 2, which, desired, TaskState::Running)
    };
    let running = task(1, 1, NEW, DesiredState::Running, TaskState::Running);
    for desired in [
        DesiredState::Running,
        DesiredState::Shutdown,
        DesiredState::Remove,
    ] {
        let progress = look(&service(1, None), &[running.clone(), on_down_node(OLD, desired)]);
        assert_eq!((progress.done, progress.verdict), (1, Verdict::Converged));
        assert_eq!(progress.down_nodes, ["h1".to_owned()].into());
    }
    let progress = look(&service(1, None), &[on_down_node(NEW, DesiredState::Running)]);
    assert_eq!((progress.done, progress.verdict), (0, Verdict::Going));
}

#[test]
fn what_is_too_many_is_waited_for_before_the_leader_has_told_it_to_stop() {
    let tasks = [
        task(1, 1, NEW, DesiredState::Running, TaskState::Running),
        task(2, 2, NEW, DesiredState::Running, TaskState::Running),
    ];
    assert_eq!(look(&service(1, None), &tasks).verdict, Verdict::Going);
    assert_eq!(look(&service(0, None), &tasks).verdict, Verdict::Going);
    assert_eq!(look(&service(0, None), &[]).verdict, Verdict::Converged);
}

#[test]
fn a_scale_down_tells_which_tasks_are_stopping() {
    let tasks = [
        task(1, 1, NEW, DesiredState::Running, TaskState::Running),
        task(2, 2, NEW, DesiredState::Remove, TaskState::Running),
        task(3, 3, NEW, DesiredState::Remove, TaskState::Shutdown),
    ];
    let seen = look(&service(1, None), &tasks);
    assert!(seen.verdict.is_open());
    assert_eq!(seen.summary(), "web: 1/1 running; web.2 stopping");
}

#[test]
fn the_first_tasks_of_a_service_are_watched_as_those_of_an_update() {
    let mut row = service(1, None);
    row.service.good_revision = None;
    let mut runs = task(1, 1, NEW, DesiredState::Running, TaskState::Running);
    let seen = look(&row, std::slice::from_ref(&runs));
    assert_eq!((seen.verdict, seen.watched_ms), (Verdict::Going, Some(5_000)));
    // A one-shot task that has completed needs no monitoring.
    (runs.task.plan.desired, runs.task.status.state) = (DesiredState::Shutdown, TaskState::Complete);
    runs.task.plan.stop_reason = Some(Box::new(Reason::ConditionMet));
    assert_eq!(
        look(&row, std::slice::from_ref(&runs)).verdict,
        Verdict::Converged
    );
    let runs = task(1, 1, NEW, DesiredState::Running, TaskState::Running);
    row.service.settings.update.monitor_ms = 0;
    assert_eq!(look(&row, &[runs]).verdict, Verdict::Converged);
    row.service.settings = service(0, None).service.settings;
    row.desired = 0;
    assert_eq!(look(&row, &[]).verdict, Verdict::Converged, "none is wanted");
}

#[test]
fn the_task_that_failed_last_is_known_when_its_successor_is_there() {
    let mut failed = task(2, 1, NEW, DesiredState::Shutdown, TaskState::Failed);
    failed.task.status.since = Timestamp::from_ms(2);
    let earlier = task(1, 1, NEW, DesiredState::Shutdown, TaskState::Failed);
    let next = task(3, 1, NEW, DesiredState::Running, TaskState::Running);
    let paused = service(1, Some((Direction::Update, RolloutState::Paused)));
    let of = |row: &ServiceRow, tasks: &[TaskRow]| look(row, tasks).failed.map(|slot| slot.task);
    let id = failed.task.id.to_string();
    assert_eq!(of(&paused, &[failed.clone(), earlier, next]).as_ref(), Some(&id));
    // After a rollback, the failed task belongs to the revision that was rolled back.
    let back = service(1, Some((Direction::Rollback, RolloutState::Completed)));
    let before = task(3, 1, NEW, DesiredState::Running, TaskState::Running);
    (failed.task.plan.revision, failed.up_to_date) = (revision(OLD), false);
    assert_eq!(of(&back, &[failed, before]).as_ref(), Some(&id));
}

#[test]
fn a_task_that_runs_on_beside_its_failed_successor_counts() {
    let old = task(1, 1, NEW, DesiredState::Running, TaskState::Running);
    let failed = task(2, 1, OLD, DesiredState::Shutdown, TaskState::Failed);
    let progress = look(&service(1, None), &[old, failed]);
    assert_eq!(progress.verdict, Verdict::Converged);
    assert_eq!(progress.done, 1);
}

#[test]
fn a_task_of_an_older_revision_does_not_count() {
    let tasks = [task(1, 1, OLD, DesiredState::Running, TaskState::Running)];
    let progress = look(&service(1, None), &tasks);
    assert_eq!((progress.done, progress.verdict), (0, Verdict::Going));
}

#[test]
fn a_running_rollout_is_never_done_even_if_all_tasks_run() {
    let tasks = [task(1, 1, NEW, DesiredState::Running, TaskState::Running)];
    let row = service(1, Some((Direction::Update, RolloutState::Running)));
    assert_eq!(look(&row, &tasks).verdict, Verdict::Going);
}

#[test]
fn a_paused_update_and_a_completed_rollback_say_why() {
    let tasks = [task(1, 1, NEW, DesiredState::Running, TaskState::Running)];
    let why = "2 of 3 slots failed".to_owned();
    let paused = service(1, Some((Direction::Update, RolloutState::Paused)));
    assert_eq!(look(&paused, &tasks).verdict, Verdict::Paused(why.clone()));
    let back = service(1, Some((Direction::Rollback, RolloutState::Completed)));
    assert_eq!(look(&back, &tasks).verdict, Verdict::RolledBack(why));
}

#[test]
fn a_service_with_a_paused_update_can_be_stopped() {
    let paused = service(0, Some((Direction::Update, RolloutState::Paused)));
    let stops = task(1, 1, OLD, DesiredState::Shutdown, TaskState::Running);
    assert_eq!(look(&paused, &[stops]).verdict, Verdict::Going);
    assert_eq!(look(&paused, &[]).verdict, Verdict::Converged);
}

#[test]
fn what_runs_every_day_is_done_until_tomorrow() {
    let mut ended = task(1, 1, NEW, DesiredState::Shutdown, TaskState::Complete);
    let mut next = task(2, 1, NEW, DesiredState::Ready, TaskState::Ready);
    let reason = Reason::TaskEnded {
        exit_code: Some(0),
        message: String::new(),
    };
    next.task.plan.replaces = Some(Box::new((ended.task.id, reason)));
    let seen = |ended: &TaskRow, next: &TaskRow| {
        let mut row = service(1, None);
        row.service.good_revision = None;
        look(&row, &[ended.clone(), next.clone()]).verdict
    };
    assert_eq!(seen(&ended, &next), Verdict::Going, "nothing holds it back");
    next.task.plan.start_after = Some(Box::new((Timestamp::ZERO, 86_400_000)));
    assert_eq!(seen(&ended, &next), Verdict::Converged);
    ended.task.status.state = TaskState::Failed;
    assert_eq!(seen(&ended, &next), Verdict::Going);
}

#[test]
fn a_slot_without_attempts_left_ends_the_waiting() {
    let mut failed = task(1, 1, NEW, DesiredState::Shutdown, TaskState::Failed);
    failed.task.plan.stop_reason = Some(Box::new(Reason::AttemptsExhausted {
        attempts: 3,
        max_attempts: 3,
    }));
    let verdict = look(&service(1, None), &[failed]).verdict;
    assert!(
        matches!(&verdict, Verdict::GivenUp(why) if why.contains("3 of 3")),
        "{verdict:?}"
    );
}

#[test]
fn what_is_to_run_once_and_did_is_done() {
    let mut ended = task(1, 1, NEW, DesiredState::Shutdown, TaskState::Complete);
    ended.task.plan.stop_reason = Some(Box::new(Reason::ConditionMet));
    let seen = look(&service(1, None), &[ended]);
    assert_eq!((seen.done, seen.verdict), (1, Verdict::Converged));
}

#[test]
fn only_the_newest_task_of_a_slot_is_shown() {
    let tasks = [
        task(1, 1, NEW, DesiredState::Shutdown, TaskState::Failed),
        task(2, 1, NEW, DesiredState::Running, TaskState::Starting),
    ];
    let progress = look(&service(1, None), &tasks);
    assert_eq!(progress.slots.len(), 1);
    assert_eq!(progress.slots[0].state, TaskState::Starting);
}

#[test]
fn a_job_counts_completions_and_ends_when_the_cluster_says_so() {
    let mut row = service(0, None);
    row.service.settings.mode = Mode::ReplicatedJob {
        max_concurrent: 1,
        total_completions: 3,
    };
    (row.desired, row.completed) = (1, 1);
    let mut job = JobStatus::begun(revision(NEW), Timestamp::ZERO);
    let tasks = [
        task(1, 1, NEW, DesiredState::Complete, TaskState::Complete),
        task(2, 2, NEW, DesiredState::Complete, TaskState::Running),
        // This task belongs to an earlier iteration and must not count.
        task(0, 3, OLD, DesiredState::Shutdown, TaskState::Complete),
    ];
    let mut at = |state, reason| {
        (job.state, job.reason) = (state, reason);
        row.service.job = Some(job.clone());
        look(&row, &tasks)
    };
    let going = at(JobState::Running, None);
    assert_eq!(
        (going.count(), going.slots.len()),
        ("1/3 completed".to_owned(), 2)
    );
    assert_eq!(going.unsettled().count(), 1, "what is complete is not waited for");
    assert_eq!(going.verdict, Verdict::Going);
    assert_eq!(at(JobState::Complete, None).verdict, Verdict::Converged);
    let why = "1 of 3 slots failed".to_owned();
    let failed = at(JobState::Failed, Some(Reason::Other(why.clone())));
    assert_eq!(failed.verdict, Verdict::GivenUp(why));
}

#[test]
fn a_service_that_waits_for_another_one_is_not_on_its_way_by_itself() {
    let mut row = service(1, None);
    row.service.waits_for = vec![Dependency::on("db", Condition::Healthy)];
    let prepared = task(1, 1, NEW, DesiredState::Ready, TaskState::Ready);
    assert_eq!(
        look(&row, &[prepared]).verdict,
        Verdict::Waits("waits for db".to_owned())
    );
}
