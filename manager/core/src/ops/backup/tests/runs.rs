//! Tests of the schedule, the hold and the result of a run.

use shoal_proto::object::backup::SeriesSubject;

use super::*;

#[test]
fn each_instant_runs_once_and_an_outage_is_followed_by_one_run() {
    let mut scenario = BackupScenario::new();
    assert_eq!(scenario.series().runs, 0);
    for (hours, runs) in [(1, 1), (1, 1), (9, 2), (1, 2), (2, 3)] {
        scenario.tick(hours, &[]);
        assert_eq!(scenario.series().runs, runs);
        scenario.finish(&Ok(BackupSuccess::default()));
    }
}

#[test]
fn volumes_of_a_service_share_a_stop_and_a_node_runs_two_batches() {
    let mut scenario = BackupScenario::new();
    scenario.fixture.mark_down(scenario.nodes[1]);
    for name in ["x", "y"] {
        add_service(&mut scenario.fixture, name, &[name]);
    }
    scenario.tick(0, &[]);
    scenario.tick(1, &[]);
    let mut running = Vec::new();
    while let Some(batch) = agenda::next_batch(scenario.state(), &running) {
        running.push(batch);
    }
    let names: Vec<_> = running.iter().map(|batch| batch.series.join(" ")).collect();
    assert_eq!(names, ["data logs", "x"]);
}

#[test]
fn held_service_is_updating_and_starts_again_after_a_failure() {
    let mut scenario = BackupScenario::new();
    let volume = scenario.hold();
    let batch = agenda::next_batch(scenario.state(), &[]).unwrap();
    scenario.tick(2, &[batch]);
    assert!(source::ended_users(scenario.state(), &volume).is_some());
    assert_eq!((scenario.db_health(), scenario.series().runs), (Updating, 1));
    scenario.finish(&Err(BackupFailure::default()));
    assert_eq!(scenario.fixture.running_on(), [volume.node]);
    assert_eq!(scenario.db_health(), Healthy);
}

#[test]
fn held_slot_keeps_its_number_and_its_room_without_a_task_history() {
    let (mut fixture, leader) = (Fixture::new(), Leader::new(IdSource::from_seed(7)));
    let node = fixture.node();
    fixture.put(offsite("s3"));
    let mut cluster = Cluster::clone(fixture.state.cluster().unwrap());
    cluster.spec.task_history_limit = 0;
    fixture.put(cluster);
    let mut template = TaskTemplate::default();
    template.resources.reservations.memory_bytes = 6 << 30;
    fixture.service_with("rival", SchedulingMode::default(), template.clone());
    template.container.mounts.push(volume_mount("data"));
    let db = fixture.service_with("db", SchedulingMode::default(), template);
    fixture.edit_service(db.id, |db| db.settings.backups = vec![hourly("data")]);
    fixture.task(db, 2, Some(node), TaskState::Running);
    fixture.pin_slot(db, 2, node);
    let volume = Volume::new(fixture.ids.volume(fixture.now), "data", node, db.id);
    fixture.put(volume);
    let mut scenario = BackupScenario {
        fixture,
        leader,
        db: db.id,
        nodes: [node; 2],
    };
    scenario.tick(0, &[]);
    scenario.hold();
    assert_eq!(scenario.fixture.running_on(), []);
    let rival = scenario
        .state()
        .tasks()
        .find(|task| task.plan.service != db.id)
        .unwrap();
    let why = ExplainContext::new(scenario.state(), scenario.fixture.now)
        .explain_task(rival.id)
        .unwrap();
    let message = &why.node_results[0].messages[0];
    assert!(
        message.contains("db.2 keeps 6 GiB memory until it runs again"),
        "{message}"
    );
    scenario.leader = Leader::new(IdSource::from_seed(8));
    scenario.finish(&Ok(BackupSuccess::default()));
    assert_eq!(scenario.db_health(), Healthy);
}

#[test]
fn held_service_returns_to_a_paused_node_and_is_not_stopped_on_a_drained_one() {
    let mut scenario = BackupScenario::new();
    let volume = scenario.hold();
    scenario
        .fixture
        .edit_node(volume.node, |node| node.plan.availability = Availability::Pause);
    scenario.finish(&Ok(BackupSuccess::default()));
    assert_eq!(scenario.fixture.running_on(), [volume.node]);
    assert_eq!(source::check_restart(scenario.state(), &volume), Ok(()));
    scenario
        .fixture
        .edit_node(volume.node, |node| node.plan.availability = Availability::Drain);
    let error = source::check_restart(scenario.state(), &volume)
        .unwrap_err()
        .message;
    assert!(error.contains("db.1 could not start again on node n1"), "{error}");
}

#[test]
fn service_is_down_if_its_node_is_lost_during_the_hold() {
    let mut scenario = BackupScenario::new();
    let volume = scenario.hold();
    scenario.fixture.mark_down(volume.node);
    assert!(
        source::obstacle(scenario.state(), &volume)
            .unwrap()
            .contains("n1, which is down")
    );
    scenario.finish(&Err(BackupFailure::default()));
    assert_eq!(scenario.db_health(), Down);
}

#[test]
fn new_leader_releases_the_hold_and_retries_once() {
    let mut scenario = BackupScenario::new();
    for uploads in 1..=2 {
        scenario.hold();
        scenario.tick(1, &[]);
        assert_eq!(
            (scenario.db_health(), scenario.series().uploads.len()),
            (Healthy, uploads)
        );
    }
    assert!(scenario.attempt().unwrap_err().contains("the leader changed"));
}

#[test]
fn restored_cluster_has_no_run_until_it_resumes() {
    let mut scenario = BackupScenario::new();
    scenario.hold();
    let (mut transaction, now) = (Transaction::new(), scenario.fixture.now);
    run::forget_runs(scenario.state(), &mut transaction);
    transaction.put(Cluster {
        restore: Some(Restore {
            backup_at: now,
            restored_at: now,
            paused: true,
        }),
        ..Cluster::clone(scenario.state().cluster().unwrap())
    });
    scenario.commit(transaction);
    scenario.tick(5, &[]);
    let series = scenario.series();
    assert!(series.run.is_none() && series.uploads.is_empty());
    assert!(request::start(scenario.state(), &series.subject, "offsite", now).is_err());
}

#[test]
fn failed_or_overdue_backup_is_a_problem_until_a_success() {
    let mut scenario = BackupScenario::new();
    assert_eq!(scenario.problem(2), None);
    assert!(scenario.problem(4).unwrap().contains("overdue"));
    scenario.tick(1, &[]);
    scenario.finish(&Err(BackupFailure {
        error: "full".to_owned(),
        output: "private".to_owned(),
        ..BackupFailure::default()
    }));
    assert_eq!(scenario.problem(0).unwrap(), "the last backup failed: full");
    scenario.tick(2, &[]);
    scenario.finish(&Ok(BackupSuccess::default()));
    assert_eq!(scenario.problem(0), None);
}

#[test]
fn successor_of_a_lost_volume_is_backed_up_as_another_copy() {
    let mut scenario = BackupScenario::new();
    scenario.back_up(true);
    scenario.remove_first_node();
    let mut discard = Transaction::new();
    for volume in scenario.state().volumes() {
        discard.delete(volume.clone());
    }
    scenario.commit(discard);
    scenario.tick(2, &[]);
    let (earlier, _) = scenario.series().last_success.as_ref().unwrap().source.unwrap();
    assert_ne!(
        run::origin(scenario.attempt().unwrap().volume().unwrap()).id,
        earlier
    );
    assert_eq!(
        scenario.attempt().unwrap().volume().unwrap().node,
        scenario.nodes[1]
    );
}

#[test]
fn volume_in_use_on_two_nodes_is_refused() {
    let mut scenario = BackupScenario::new();
    scenario.fixture.edit_service(scenario.db, |db| {
        db.settings.mode = SchedulingMode::Replicated { replicas: 2 }
    });
    scenario.tick(1, &[]);
    assert!(
        scenario
            .attempt()
            .unwrap_err()
            .contains("each have a volume data")
    );
}

#[test]
fn hold_does_not_count_against_the_deadline_of_an_update() {
    let mut scenario = BackupScenario::new();
    let (volume, db) = (scenario.hold(), scenario.db);
    let service = |scenario: &BackupScenario| scenario.state().service(db).unwrap().clone();
    let mut template = scenario.state().spec_of(&service(&scenario)).unwrap().template;
    template.force_update += 1;
    let revision = scenario.fixture.revision(db, 2, template);
    scenario
        .fixture
        .edit_service(db, |db| db.settings.update.progress_deadline_ms = 60_000);
    scenario.fixture.begin_rollout(db, revision);
    for _ in 0..2 {
        scenario.fixture.settle(&mut scenario.leader);
        scenario.fixture.now = scenario.fixture.now + HOUR / 4;
    }
    scenario.commit(run::release(scenario.state(), &[&volume], scenario.fixture.now));
    assert_ne!(
        service(&scenario).rollout.as_ref().unwrap().state,
        RolloutState::Paused
    );
    assert_eq!(scenario.fixture.running_on(), [volume.node]);
}

#[test]
fn protection_and_warnings_are_stored() {
    let mut fixture = Fixture::new();
    fixture.put(BackupSeries::new(SeriesSubject::Volume("data".to_owned())));
    let protected = ProtectedBackups::default();
    assert!(!run::record_protection(&fixture.state, "data", "offsite", Some(&protected)).is_empty());

    let result = Ok(BackupSuccess {
        warnings: vec!["no pipefail".to_owned()],
        ..BackupSuccess::default()
    });
    let finish = run::finish(&fixture.state, "data", &result, &[], fixture.now);
    assert!(fixture.transactions(vec![finish]).results[0].is_ok());
    let series = fixture.state.backup_series("data").unwrap();
    assert_eq!(series.last_success.as_ref().unwrap().warnings, ["no pipefail"]);
}
