//! Tests of the progress computed from service and task listings.
//!
//! A slot is one replica of a service, which successive tasks fill. `task(2, 1, NEW, desired, state)` is the
//! task with id 2 in slot 1, of the desired revision, and `service(2, None)` is a service with two replicas
//! and no rollout (update or rollback).

use std::assert_matches;

use shoal_client::api::{ServiceRow, TaskRow};
use shoal_proto::id::{NodeId, RevisionId, ServiceId, TaskId};
use shoal_proto::object::Meta;
use shoal_proto::object::health::HealthState;
use shoal_proto::object::job::{JobState, JobStatus};
use shoal_proto::object::listen::AwaitedPorts;
use shoal_proto::object::reason::{Obstacle, Reason};
use shoal_proto::object::service::{SchedulingMode, Service, ServiceSettings, SlotKey};
use shoal_proto::object::task::{DesiredState, Task, TaskPlan, TaskState, TaskStatus};
use shoal_proto::object::update::{Rollout, RolloutDirection, RolloutState};
use shoal_proto::spec::dependency::{Condition, Dependency};
use shoal_proto::time::Timestamp;

use super::{ProgressState, for_service};
use crate::wait::Goal;
use crate::wait::{WaitArgs, WaitSummary};

/// The number of an outdated revision.
const OLD: u128 = 1;
/// The number of the service's desired revision.
const NEW: u128 = 2;

fn revision(revision_number: u128) -> RevisionId {
    RevisionId::new(Timestamp::ZERO, revision_number)
}

/// Returns `web`, whose desired revision `NEW` has already run well, so its tasks need no monitor period. A
/// rollout gets the reason `2 of 3 slots failed`. The managers count every slot as updated, so only the
/// tasks decide which are done.
fn service(replicas: u64, rollout: Option<(RolloutDirection, RolloutState)>) -> ServiceRow {
    let reason = Reason::Other("2 of 3 slots failed".to_owned());
    let rollout = rollout.map(|(direction, state)| Rollout {
        direction,
        state,
        reason: Some(reason),
        ..running_rollout()
    });
    let service = Service {
        id: ServiceId::new(Timestamp::ZERO, 1),
        name: "web".to_owned(),
        settings: ServiceSettings {
            mode: SchedulingMode::Replicated { replicas },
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
        stack: String::new(),
        ipv6_addresses: Default::default(),
        status: shoal_proto::object::health::ServiceHealth {
            updated: replicas,
            ..Default::default()
        },
        release_left_ms: None,
        monitor_left_ms: None,
        lacks_standby: false,
        progress: None,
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

/// Returns a task of `web` on node `h1`. A higher `id` means a newer task.
fn task(id: u128, slot: u64, revision_number: u128, desired: DesiredState, state: TaskState) -> TaskRow {
    let plan: TaskPlan = serde_json::from_value(serde_json::json!({
        "service": ServiceId::new(Timestamp::ZERO, 1).to_string(),
        "slot": SlotKey::Number(slot),
        "revision": revision(revision_number).to_string(),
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
        up_to_date: revision_number == NEW,
        unacked_nodes: Vec::new(),
        unknown_since: None,
        writer_wait: None,
        takes_over_from: None,
        takeover_wait: None,
        progress: String::new(),
        role: Default::default(),
        host_ports: Vec::new(),
    }
}

#[test]
fn a_failure_without_a_process_is_a_failed_start() {
    let could_not_start = |row: &TaskRow| super::last_failed(std::iter::once(row)).unwrap().could_not_start;
    let mut row = task(1, 1, NEW, DesiredState::Shutdown, TaskState::Failed);
    assert!(could_not_start(&row));
    row.task.status.exit_code = Some(1);
    assert!(!could_not_start(&row));
}

#[test]
fn converges_when_only_desired_tasks_run() {
    let mut tasks = vec![
        task(1, 1, NEW, DesiredState::Running, TaskState::Running),
        task(2, 2, NEW, DesiredState::Running, TaskState::Running),
    ];
    assert_eq!(
        for_service(&service(2, None), &tasks).state,
        ProgressState::Converged
    );
    tasks.push(task(0, 3, OLD, DesiredState::Shutdown, TaskState::Running));
    assert_eq!(
        for_service(&service(2, None), &tasks).state,
        ProgressState::InProgress
    );
}

#[test]
fn converges_only_after_the_manager_reports_the_slot_updated() {
    let tasks = [task(1, 1, NEW, DesiredState::Running, TaskState::Running)];
    let mut row = service(1, None);
    // The manager's count of updated slots applies too.
    row.status.updated = 0;
    row.status.health =
        shoal_proto::object::health::HealthState::Down.with_reason("crashed 3 times", Timestamp::ZERO);
    assert_eq!(for_service(&row, &tasks).state, ProgressState::InProgress);
    row.status.updated = 1;
    assert_eq!(for_service(&row, &tasks).state, ProgressState::Converged);
}

#[test]
fn names_the_wait_of_an_update_whose_tasks_all_run() {
    let tasks = [task(1, 1, OLD, DesiredState::Running, TaskState::Running)];
    let mut row = service(1, Some((RolloutDirection::Update, RolloutState::Running)));
    row.service.rollout.as_mut().unwrap().reason = Some(Reason::Other("waiting for web.2".to_owned()));
    assert_eq!(
        for_service(&row, &tasks).summary(),
        "web: 0/1 updated; waiting for web.2"
    );
}

#[test]
fn shows_the_verdict_of_the_managers() {
    let tasks = [task(1, 1, NEW, DesiredState::Running, TaskState::Running)];
    let mut row = service(1, None);
    row.progress = Some(Default::default());
    let progress = for_service(&row, &tasks);
    assert_eq!((progress.done, progress.state), (0, ProgressState::InProgress));
}

#[test]
fn a_stop_names_the_down_node_on_which_a_task_may_still_run() {
    let task = TaskRow {
        unknown_since: Some(Timestamp::ZERO),
        ..task(0, 1, NEW, DesiredState::Remove, TaskState::Running)
    };
    let progress = for_service(&service(0, None), &[task]);
    assert_eq!(progress.state, ProgressState::Converged);
    assert!(progress.caveat.unwrap().contains("may keep running on h1"));
}

#[test]
fn the_result_names_target_ports_if_the_program_listens_on_none() {
    let caveat = |listening: Option<Vec<u16>>| {
        let mut row = task(0, 1, NEW, DesiredState::Running, TaskState::Running);
        row.task.plan.awaited_ports = Some(Box::new(AwaitedPorts {
            ports: vec![80, 443],
            ..AwaitedPorts::default()
        }));
        row.task.status.listening = listening;
        for_service(&service(1, None), &[row]).caveat
    };
    assert_eq!(
        caveat(Some(vec![3000])).unwrap(),
        "nothing in web listens on container port 80 or 443"
    );
    assert_eq!((caveat(Some(vec![80])), caveat(None)), (None, None));
}

#[test]
fn a_stop_or_removal_waits_for_the_writer_of_shared_storage() {
    let wait = "web may still write to shared storage on node h1";
    // The leader may not have seen the request yet.
    for desired in [DesiredState::Running, DesiredState::Remove] {
        let tasks = [TaskRow {
            unknown_since: Some(Timestamp::ZERO),
            writer_wait: Some(wait.to_owned()),
            ..task(0, 1, NEW, desired, TaskState::Running)
        }];
        for progress in [
            for_service(&service(0, None), &tasks),
            super::for_removal("1", &tasks).unwrap(),
        ] {
            assert_eq!(progress.state, ProgressState::InProgress);
            assert_eq!(progress.decision.as_deref(), Some(wait));
        }
    }
}

#[test]
fn ignores_tasks_on_a_down_node() {
    let on_down_node = |revision_number, desired| TaskRow {
        unknown_since: Some(Timestamp::ZERO),
        ..task(0, 2, revision_number, desired, TaskState::Running)
    };
    let running = task(1, 1, NEW, DesiredState::Running, TaskState::Running);
    for desired in [
        DesiredState::Running,
        DesiredState::Shutdown,
        DesiredState::Remove,
    ] {
        let progress = for_service(&service(1, None), &[running.clone(), on_down_node(OLD, desired)]);
        assert_eq!((progress.done, progress.state), (1, ProgressState::Converged));
        assert_eq!(progress.down_nodes, ["h1".to_owned()].into());
    }
    let progress = for_service(&service(1, None), &[on_down_node(NEW, DesiredState::Running)]);
    assert_eq!((progress.done, progress.state), (0, ProgressState::InProgress));
}

#[test]
fn names_the_volume_that_pins_a_task_to_a_down_node() {
    let mut pinned = task(1, 1, OLD, DesiredState::Running, TaskState::Running);
    pinned.unknown_since = Some(Timestamp::ZERO);
    let obstacle = Obstacle::VolumeElsewhere {
        volume: "data".to_owned(),
        node: pinned.task.plan.node.unwrap(),
    };
    pinned.task.plan.pending = Some(Reason::NoSuitableNode(vec![(obstacle, 2)]).into());
    let updating = service(1, Some((RolloutDirection::Update, RolloutState::Running)));
    assert_eq!(
        for_service(&updating, &[pinned]).summary(),
        "web: 0/1 updated; web.1 unknown: no suitable node (volume data is on node h1)"
    );
}

#[test]
fn waits_for_surplus_tasks_not_yet_marked_to_stop() {
    let tasks = [
        task(1, 1, NEW, DesiredState::Running, TaskState::Running),
        task(2, 2, NEW, DesiredState::Running, TaskState::Running),
    ];
    assert_eq!(
        for_service(&service(1, None), &tasks).state,
        ProgressState::InProgress
    );
    assert_eq!(
        for_service(&service(0, None), &tasks).state,
        ProgressState::InProgress
    );
    assert_eq!(
        for_service(&service(0, None), &[]).state,
        ProgressState::Converged
    );
}

#[test]
fn scale_down_lists_stopping_tasks() {
    let tasks = [
        task(1, 1, NEW, DesiredState::Running, TaskState::Running),
        task(2, 2, NEW, DesiredState::Remove, TaskState::Running),
        task(3, 3, NEW, DesiredState::Remove, TaskState::Shutdown),
    ];
    let progress = for_service(&service(1, None), &tasks);
    assert!(progress.state.is_pending());
    assert_eq!(progress.summary(), "web: 1/1 running; web.2 stopping");
}

#[test]
fn waits_for_the_monitor_period_that_the_managers_report() {
    let tasks = [task(1, 1, NEW, DesiredState::Running, TaskState::Running)];
    for (left_ms, state, shown_ms) in [
        (Some(4_200), ProgressState::InProgress, Some(5_000)),
        (Some(0), ProgressState::InProgress, None),
        (None, ProgressState::Converged, None),
    ] {
        let mut row = service(1, None);
        row.monitor_left_ms = left_ms;
        let progress = for_service(&row, &tasks);
        assert_eq!((progress.state, progress.monitor_ms), (state, shown_ms));
    }
}

#[test]
fn new_service_waits_for_its_good_revision_if_the_managers_report_no_period() {
    let tasks = [task(1, 1, NEW, DesiredState::Running, TaskState::Running)];
    let mut row = service(1, None);
    row.service.good_revision = None;
    assert_eq!(for_service(&row, &tasks).state, ProgressState::InProgress);
    row.service.settings.update.monitor_ms = 0;
    assert_eq!(for_service(&row, &tasks).state, ProgressState::Converged);
}

#[test]
fn start_from_zero_is_monitored_if_the_managers_report_no_period() {
    let mut tasks = [task(1, 1, NEW, DesiredState::Running, TaskState::Running)];
    let mut row = service(1, None);
    row.service.settings.update.monitor_ms = 600_000;
    (row.service.settings_changed_at).insert("replicas".to_owned(), Timestamp::ZERO);
    for (since, state) in [
        (shoal_client::clock::now(), ProgressState::InProgress),
        (Timestamp::ZERO, ProgressState::Converged),
    ] {
        tasks[0].task.status.running_since = Some(since);
        assert_eq!(for_service(&row, &tasks).state, state);
    }
}

#[test]
fn reports_the_last_failure_after_its_replacement_starts() {
    let mut failed = task(2, 1, NEW, DesiredState::Shutdown, TaskState::Failed);
    failed.task.status.since = Timestamp::from_ms(2);
    let earlier = task(1, 1, NEW, DesiredState::Shutdown, TaskState::Failed);
    let next = task(3, 1, NEW, DesiredState::Running, TaskState::Running);
    let paused = service(1, Some((RolloutDirection::Update, RolloutState::Paused)));
    let failed_task =
        |row: &ServiceRow, tasks: &[TaskRow]| for_service(row, tasks).failed.map(|slot| slot.task);
    let id = failed.task.id.to_string();
    assert_eq!(
        failed_task(&paused, &[failed.clone(), earlier, next]).as_ref(),
        Some(&id)
    );
    // After a rollback, the failed task belongs to the revision that was rolled back.
    let rolled_back = service(1, Some((RolloutDirection::Rollback, RolloutState::Completed)));
    let restored = task(3, 1, NEW, DesiredState::Running, TaskState::Running);
    (failed.task.plan.revision, failed.up_to_date) = (revision(OLD), false);
    assert_eq!(failed_task(&rolled_back, &[failed, restored]).as_ref(), Some(&id));
}

#[test]
fn old_task_counts_when_its_replacement_failed() {
    // The update was rolled back, so the old task has the desired revision again.
    let old = task(1, 1, NEW, DesiredState::Running, TaskState::Running);
    let failed = task(2, 1, OLD, DesiredState::Shutdown, TaskState::Failed);
    let progress = for_service(&service(1, None), &[old, failed]);
    assert_eq!(progress.state, ProgressState::Converged);
    assert_eq!(progress.done, 1);
}

#[test]
fn does_not_count_a_task_of_an_older_revision() {
    let tasks = [task(1, 1, OLD, DesiredState::Running, TaskState::Running)];
    let progress = for_service(&service(1, None), &tasks);
    assert_eq!((progress.done, progress.state), (0, ProgressState::InProgress));
}

#[test]
fn running_rollout_is_in_progress_even_if_all_tasks_run() {
    let tasks = [task(1, 1, NEW, DesiredState::Running, TaskState::Running)];
    let row = service(1, Some((RolloutDirection::Update, RolloutState::Running)));
    assert_eq!(for_service(&row, &tasks).state, ProgressState::InProgress);
}

#[test]
fn pause_and_rollback_include_the_reason() {
    let tasks = [task(1, 1, NEW, DesiredState::Running, TaskState::Running)];
    let reason_text = "2 of 3 slots failed".to_owned();
    let paused = service(1, Some((RolloutDirection::Update, RolloutState::Paused)));
    assert_eq!(
        for_service(&paused, &tasks).state,
        ProgressState::Paused(reason_text.clone())
    );
    let rolled_back = service(1, Some((RolloutDirection::Rollback, RolloutState::Completed)));
    assert_eq!(
        for_service(&rolled_back, &tasks).state,
        ProgressState::RolledBack(reason_text)
    );
}

#[test]
fn stop_converges_despite_a_paused_update() {
    let paused = service(0, Some((RolloutDirection::Update, RolloutState::Paused)));
    let stopping = task(1, 1, OLD, DesiredState::Shutdown, TaskState::Running);
    assert_eq!(for_service(&paused, &[stopping]).state, ProgressState::InProgress);
    assert_eq!(for_service(&paused, &[]).state, ProgressState::Converged);
}

#[test]
fn periodic_task_converges_between_runs() {
    let mut ended = task(1, 1, NEW, DesiredState::Shutdown, TaskState::Complete);
    let mut next = task(2, 1, NEW, DesiredState::Ready, TaskState::Ready);
    let reason = Reason::TaskEnded {
        exit_code: Some(0),
        message: String::new(),
    };
    next.task.plan.replaces = Some(Box::new((ended.task.id, reason)));
    let progress = |ended: &TaskRow, next: &TaskRow| {
        for_service(&service(1, None), &[ended.clone(), next.clone()]).state
    };
    assert_eq!(
        progress(&ended, &next),
        ProgressState::InProgress,
        "the next task has no restart delay"
    );
    // A restart delay of one day counts as converged, but only if the previous run succeeded.
    next.task.plan.start_after = Some(Box::new((Timestamp::ZERO, 86_400_000)));
    assert_eq!(progress(&ended, &next), ProgressState::Converged);
    let without_history = for_service(&service(1, None), std::slice::from_ref(&next));
    assert_eq!(without_history.state, ProgressState::Converged);
    ended.task.status.state = TaskState::Failed;
    assert_eq!(progress(&ended, &next), ProgressState::InProgress);
}

#[test]
fn fails_when_restart_attempts_are_exhausted() {
    let mut failed = task(1, 1, NEW, DesiredState::Shutdown, TaskState::Failed);
    failed.task.plan.stop_reason = Some(Box::new(Reason::AttemptsExhausted {
        attempts: 3,
        max_attempts: 3,
    }));
    let state = for_service(&service(1, None), &[failed]).state;
    assert_matches!(&state, ProgressState::Failed(reason_text) if reason_text.contains("3 of 3"));
}

#[test]
fn completed_one_shot_task_converges() {
    let mut ended = task(1, 1, NEW, DesiredState::Shutdown, TaskState::Complete);
    ended.task.plan.stop_reason = Some(Box::new(Reason::RestartNotRequired));
    let progress = for_service(&service(1, None), &[ended]);
    assert_eq!((progress.done, progress.state), (1, ProgressState::Converged));
}

#[test]
fn only_the_newest_task_of_a_slot_is_shown() {
    let tasks = [
        task(1, 1, NEW, DesiredState::Shutdown, TaskState::Failed),
        task(2, 1, NEW, DesiredState::Running, TaskState::Starting),
    ];
    let progress = for_service(&service(1, None), &tasks);
    assert_eq!(progress.awaited(), "web.1 (starting)");
    assert_eq!(progress.slots.len(), 1);
    assert_eq!(progress.slots[0].state, TaskState::Starting);
}

#[test]
fn job_counts_completions_and_follows_the_job_state() {
    let mut row = service(0, None);
    row.service.settings.mode = SchedulingMode::ReplicatedJob {
        max_concurrent: 1,
        total_completions: 3,
    };
    (row.desired, row.completed) = (1, 1);
    let mut job = JobStatus::started(revision(NEW), Timestamp::ZERO);
    let tasks = [
        task(1, 1, NEW, DesiredState::Complete, TaskState::Complete),
        task(2, 2, NEW, DesiredState::Complete, TaskState::Running),
        // This task belongs to an earlier iteration and must not count.
        task(0, 3, OLD, DesiredState::Shutdown, TaskState::Complete),
    ];
    let mut progress_in = |state, reason| {
        (job.state, job.reason) = (state, reason);
        row.service.job = Some(job.clone());
        for_service(&row, &tasks)
    };
    let in_progress = progress_in(JobState::Running, None);
    assert_eq!(
        (in_progress.count_text(), in_progress.slots.len()),
        ("1/3 completed".to_owned(), 2)
    );
    assert_eq!(in_progress.unsettled().count(), 1, "completed slots are settled");
    assert_eq!(in_progress.state, ProgressState::InProgress);
    assert_eq!(
        progress_in(JobState::Complete, None).state,
        ProgressState::Converged
    );
    let reason_text = "1 of 3 slots failed".to_owned();
    let failed = progress_in(JobState::Failed, Some(Reason::Other(reason_text.clone())));
    assert_eq!(failed.state, ProgressState::Failed(reason_text));
}

#[test]
fn reports_a_blocking_dependency() {
    let mut row = service(1, None);
    row.service.waits_for = vec![Dependency::on("db", Condition::Healthy)];
    let prepared = task(1, 1, NEW, DesiredState::Ready, TaskState::Ready);
    assert_eq!(
        for_service(&row, &[prepared]).state,
        ProgressState::Blocked("waiting for db".to_owned())
    );
}

#[test]
fn omits_a_note_that_repeats_the_state() {
    let slot = super::SlotStatus {
        slot: "web.1".to_owned(),
        state: TaskState::Running,
        is_stopping: true,
        is_stranded: false,
        note: "stopping".to_owned(),
        is_live: false,
        is_delayed: false,
        task: String::new(),
    };
    assert_eq!(slot.describe(), "stopping");
}

#[test]
fn removal_counts_an_unscheduled_task_as_stopped() {
    let mut pending = task(1, 1, NEW, DesiredState::Running, TaskState::Pending);
    pending.task.plan.node = None;
    let progress = super::for_removal("1", &[pending]).unwrap();
    assert_eq!(progress.summary(), "web: 1/1 stopped");
}

#[test]
fn slot_counts_as_running_while_its_task_moves() {
    let tasks = [
        task(1, 1, NEW, DesiredState::Running, TaskState::Running),
        task(2, 1, NEW, DesiredState::Running, TaskState::Starting),
    ];
    let progress = for_service(&service(1, None), &tasks);
    assert_eq!(progress.count_text(), "1/1 running");
    assert_eq!(progress.state, ProgressState::InProgress);
}

#[test]
fn drain_that_waits_on_a_volume_names_the_command_that_moves_it() {
    let node = NodeId::new(Timestamp::ZERO, 1);
    let mut pinned = task(1, 1, NEW, DesiredState::Running, TaskState::Running);
    let volume = "data".to_owned();
    let obstacles = vec![
        (Obstacle::VolumeElsewhere { volume, node }, 1),
        (Obstacle::Drained, 1),
    ];
    pinned.task.plan.pending = Some(Box::new(Reason::NoSuitableNode(obstacles)));
    let summary = super::for_drain(&node.to_string(), "h1", &[pinned]).summary();
    assert!(
        summary.ends_with("`shoal why web.1` prints the commands that move it"),
        "{summary}"
    );
}

#[test]
fn drain_waits_for_a_replacement_that_is_starting() {
    let node = NodeId::new(Timestamp::ZERO, 1);
    let drain = |state, pending: Option<Reason>| {
        let old = task(1, 1, NEW, DesiredState::Shutdown, TaskState::Shutdown);
        let mut new = task(2, 1, NEW, DesiredState::Running, state);
        new.task.plan.node = pending.is_none().then(|| NodeId::new(Timestamp::ZERO, 2));
        new.task.plan.replaces = Some(Box::new((old.task.id, Reason::NodeDrained(node))));
        new.task.plan.pending = pending.map(Box::new);
        super::for_drain(&node.to_string(), "h1", &[old, new]).state
    };
    assert_eq!(drain(TaskState::Starting, None), ProgressState::InProgress);
    assert_eq!(drain(TaskState::Running, None), ProgressState::Converged);
    let no_node = Reason::NoSuitableNode(vec![(Obstacle::Drained, 1)]);
    assert_eq!(drain(TaskState::Pending, Some(no_node)), ProgressState::Converged);
}

#[test]
fn does_not_wait_for_the_run_of_a_scheduled_job() {
    let mut row = service(1, None);
    row.service.job = Some(JobStatus::started(revision(1), Default::default()));
    assert!(for_service(&row, &[]).state.is_pending());
    row.service.runs = Some(Box::default());
    assert_eq!(for_service(&row, &[]).state, ProgressState::Converged);
}

/// Returns the tasks of an update from `web:1` to `web:2`. Slot 1 is done, and slot 3 has not begun. The last two
/// tasks are the old and the new one of slot 2.
fn update_in_slot_two(old: DesiredState, new: TaskState) -> [TaskRow; 4] {
    let mut tasks = [
        task(4, 1, NEW, DesiredState::Running, TaskState::Running),
        task(3, 3, OLD, DesiredState::Running, TaskState::Running),
        task(2, 2, OLD, old, TaskState::Running),
        task(5, 2, NEW, DesiredState::Running, new),
    ];
    for row in &mut tasks {
        row.revision += u64::from(row.up_to_date);
        row.image = format!("r.example:5000/web:{}", row.revision);
    }
    for (index, old) in [(0, 1), (3, 2)] {
        tasks[index].task.plan.replaces =
            Some(Box::new((TaskId::new(Timestamp::ZERO, old), Reason::Updated)));
    }
    tasks
}

#[test]
fn only_changing_tasks_get_a_row() {
    let updating = service(3, Some((RolloutDirection::Update, RolloutState::Running)));
    let rows = |tasks: &[TaskRow]| -> Vec<[String; 4]> {
        let rows = for_service(&updating, tasks).changing.into_iter();
        rows.map(|row| [row.name, row.node, row.version, row.waits_for])
            .collect()
    };
    let mut tasks = update_in_slot_two(DesiredState::Running, TaskState::Assigned);
    tasks[3].progress = "preparing: pulling r.example:5000/web:2: 1.0/9.0 MiB, 0 of 2 layers".to_owned();
    assert_eq!(
        rows(&tasks),
        [["web.2", "h1", "web:1 → 2", "pulling 1.0/9.0 MiB, 0 of 2 layers"]]
    );
    let mut tasks = update_in_slot_two(DesiredState::Shutdown, TaskState::Running);
    tasks[3].takeover_wait = Some("waiting for the old task to stop".to_owned());
    (tasks[3].node, tasks[3].image) = ("h2".to_owned(), tasks[2].image.clone());
    assert_eq!(
        rows(&tasks),
        [[
            "web.2",
            "h1 → h2",
            "service revision 1 → 2",
            "waiting for the old task to stop"
        ]]
    );
}

#[test]
fn summary_counts_only_the_replacements_of_a_followed_rollout() {
    let mut summary = WaitSummary::start(WaitArgs::with_timeouts(std::time::Duration::ZERO));
    let mut totals = |state, tasks: &[TaskRow]| {
        summary.record(&[for_service(
            &service(3, Some((RolloutDirection::Update, state))),
            tasks,
        )]);
        summary.totals()
    };
    let mut tasks = update_in_slot_two(DesiredState::Shutdown, TaskState::Running);
    assert!(!totals(RolloutState::Completed, &tasks).contains("replaced"));
    assert!(totals(RolloutState::Running, &tasks).ends_with(", 1 task replaced"));
    tasks[2].task.status.state = TaskState::Shutdown;
    for state in [TaskState::Starting, TaskState::Failed] {
        tasks[3].task.status.state = state;
        assert!(totals(RolloutState::Running, &tasks).ends_with(", 1 task replaced"));
    }
    tasks[3].task.status.state = TaskState::Running;
    assert!(totals(RolloutState::Completed, &tasks).ends_with(", 2 tasks replaced"));
}

#[test]
fn problem_holds_a_service_whose_tasks_run() {
    let mut row = service(1, None);
    (row.running, row.status.updated) = (1, 1);
    let tasks = [task(1, 1, NEW, DesiredState::Running, TaskState::Running)];
    for state in [HealthState::Down, HealthState::Degraded] {
        row.status.health = state.with_reason("no certificate", Timestamp::ZERO);
        let judged = |goal| {
            let mut progress = for_service(&row, &tasks);
            super::hold_if_impaired(&mut progress, goal);
            progress
        };
        for progress in [Goal::Converged, Goal::Settled, Goal::Unchanged].map(judged) {
            assert!(progress.is_impaired && progress.state.is_pending());
            assert_eq!(
                progress.summary(),
                format!("web: 1/1 running; {state}: no certificate")
            );
        }
        let moved = judged(Goal::Running);
        assert_eq!(
            (moved.state, moved.caveat),
            (ProgressState::Converged, Some(format!("web is {state}")))
        );
    }
}

#[test]
fn unchanged_service_that_is_down_is_awaited_while_its_first_task_starts() {
    let mut row = service(1, None);
    row.status.health = HealthState::Down.with_reason("no task serves", Timestamp::ZERO);
    for (live, is_impaired) in [("starting: waiting for the health check", false), ("", true)] {
        let mut task = task(1, 1, NEW, DesiredState::Running, TaskState::Assigned);
        task.progress = live.to_owned();
        let mut progress = for_service(&row, &[task]);
        super::hold_if_impaired(&mut progress, Goal::Unchanged);
        assert_eq!(progress.is_impaired, is_impaired, "{live}");
    }
}

#[test]
fn failures_have_the_same_cause_unless_the_exit_code_or_the_words_differ() {
    let cause = |id, exit_code, message: &str| {
        let mut row = task(id, id as u64, NEW, DesiredState::Shutdown, TaskState::Failed);
        (row.task.status.exit_code, row.task.status.message) = (Some(exit_code), message.to_owned());
        super::last_failed(std::iter::once(&row)).unwrap().cause
    };
    let first = cause(1, 1, "no response in 12ms");
    assert_eq!(first, cause(2, 1, "no response in 340ms"));
    assert_ne!(first, cause(2, 137, "no response in 12ms"));
    assert_ne!(first, cause(2, 1, "out of memory"));
}

#[test]
fn rollback_notice_has_the_reason_only_without_a_failed_task() {
    let row = service(1, Some((RolloutDirection::Rollback, RolloutState::Running)));
    let notice = |tasks: &[TaskRow]| for_service(&row, tasks).decision.unwrap();
    assert_eq!(notice(&[]), "web: rolling back, because 2 of 3 slots failed");
    let failed = task(1, 1, OLD, DesiredState::Shutdown, TaskState::Failed);
    assert_eq!(notice(&[failed]), "web: rolling back");
}

#[test]
fn failed_rollback_offers_a_return_only_to_a_good_revision() {
    let state = |failed_slots, good_revision| {
        let mut row = service(1, Some((RolloutDirection::Rollback, RolloutState::Paused)));
        row.service.rollout.as_mut().unwrap().failed_slots = failed_slots;
        row.service.good_revision = Some(revision(good_revision));
        for_service(&row, &[]).state
    };
    let advised =
        "2 of 3 slots failed; to return to the version that worked, run `shoal service rollback web`";
    assert_eq!(state(2, OLD), ProgressState::Paused(advised.to_owned()));
    let plain = ProgressState::Paused("2 of 3 slots failed".to_owned());
    assert_eq!(state(2, NEW), plain);
    assert_eq!(state(0, OLD), plain);
}

#[test]
fn wait_between_batches_follows_the_policy_of_the_rollouts_direction() {
    let wait = |direction, batch_done_at| {
        let mut row = service(2, Some((direction, RolloutState::Running)));
        row.service.settings.update.delay_ms = 0;
        row.service.settings.rollback.delay_ms = 5_000;
        row.service.rollout.as_mut().unwrap().batch_done_at = batch_done_at;
        for_service(&row, &[]).batch_wait
    };
    assert_eq!(wait(RolloutDirection::Update, None), None);
    assert_eq!(
        wait(RolloutDirection::Update, Some(Timestamp::ZERO)),
        Some("monitoring the first batch before the next one starts")
    );
    assert_eq!(
        wait(RolloutDirection::Rollback, Some(Timestamp::ZERO)),
        Some("waiting for the delay between batches")
    );
}

#[test]
fn neighbouring_slots_share_an_equal_reason() {
    let summary = |messages: [&str; 3]| {
        let tasks = (1_u64..).zip(messages).map(|(slot, message)| {
            let mut row = task(
                u128::from(slot),
                slot,
                NEW,
                DesiredState::Running,
                TaskState::Pending,
            );
            row.task.status.message = message.to_owned();
            row
        });
        for_service(&service(3, None), &Vec::from_iter(tasks)).summary()
    };
    assert_eq!(
        summary(["no room", "no room", "no node"]),
        "web: 0/3 running; web.1, web.2 pending: no room; web.3 pending: no node"
    );
    assert_eq!(
        summary([""; 3]),
        "web: 0/3 running; web.1 pending; web.2 pending; web.3 pending"
    );
}
