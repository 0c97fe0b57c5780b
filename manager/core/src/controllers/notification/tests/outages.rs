//! Tests of how the messages about nodes and services are delayed, grouped and damped.

use shoal_proto::id::SessionId;

use super::*;
use crate::seen::EngineHealth;

#[test]
fn dead_leader_is_one_message_and_its_return_is_another() {
    let (mut watched, node) = Watched::with_database();
    watched.managers[0].failure = Some(Down.with_reason("unreachable", watched.fixture.now));
    watched.seen = Some(Seen::new(watched.fixture.now));
    assert_eq!(watched.pass(12), NOTHING);
    watched.fixture.mark_down(node);
    watched.seen = None;
    assert_eq!(
        watched.pass(30),
        ["node n1 down, manager n1 down, service db down, service web degraded"]
    );
    assert_eq!(watched.outbox().queue[0].title, "node n1 down");

    // Another leader neither repeats the message nor writes anything.
    watched.tracker = IncidentTracker::default();
    assert!((0..100).all(|_| watched.step().is_none()));

    watched.managers[0].failure = None;
    watched.pass(20);
    watched.revive(node);
    assert_eq!(
        watched.pass(60),
        ["node n1 recovered, manager n1 recovered, service db recovered, service web recovered"]
    );
    assert!((0..2_000).all(|_| watched.step().is_none()));
}

#[test]
fn manager_that_had_old_data_is_one_message() {
    let (mut watched, _) = Watched::with_database();
    watched.managers[0].readmitted_at = Some(watched.fixture.now);
    assert_eq!(watched.pass(60), ["storage n1 failed"]);
    watched.managers[0].readmitted_at = None;
    assert_eq!(watched.pass(120), NOTHING);
}

#[test]
fn silent_engine_is_notified_and_does_not_hasten_the_message_about_a_dead_node() {
    let with_silent_engine = || {
        let mut watched = Watched::new();
        let (node, now) = (watched.fixture.node(), watched.fixture.now);
        let (mut seen, session) = (Seen::new(now), SessionId::new(now, 1));
        seen.session_opened(node, session, 1, now);
        seen.heartbeat(node, session, 0, now).unwrap();
        seen.set_engine_health(node, session, EngineHealth::Unresponsive, now)
            .unwrap();
        watched.seen = Some(seen);
        assert_eq!(watched.pass(30), NOTHING);
        (watched, node)
    };
    let (mut watched, _) = with_silent_engine();
    assert_eq!(watched.pass(20), ["node n1 degraded"]);

    let (mut watched, node) = with_silent_engine();
    watched.fixture.mark_down(node);
    assert_eq!(watched.pass(16), NOTHING);
    assert_eq!(watched.pass(10), ["node n1 down"]);
}

#[test]
fn later_effects_of_a_dead_node_are_silent_until_they_outlast_it() {
    let (mut watched, node) = Watched::with_database();
    watched.fixture.mark_down(node);
    assert_eq!(watched.pass(30).len(), 1);
    watched.settle();
    watched.fail_backup();
    assert_eq!(watched.pass(600), NOTHING);
    watched.revive(node);
    assert_eq!(
        watched.pass(600),
        ["node n1 recovered, service db recovered", "backup data failed"]
    );
    watched.assert_no_output();
}

#[test]
fn backup_that_fails_before_its_node_is_marked_down_joins_the_message() {
    let (mut watched, node) = Watched::with_database();
    watched.fail_backup();
    assert_eq!(watched.pass(12), NOTHING);
    watched.fixture.mark_down(node);
    assert_eq!(
        watched.pass(600),
        ["node n1 down, service db down, backup data failed, service web degraded"]
    );
}

#[test]
fn dead_node_names_moved_services_and_hides_no_later_crash() {
    let (mut watched, node) = Watched::with_database();
    watched.fixture.mark_down(node);
    watched.settle();
    assert_eq!(
        watched.pass(30),
        ["node n1 down, service db down, service web affected"]
    );
    let api = watched.fixture.service("api", 2);
    watched.fixture.task(api, 1, Some(node), TaskState::Running);
    watched.set_slot(api, 2, TaskState::Ready);
    assert_eq!(watched.pass(60), ["service api down"]);
}

#[test]
fn election_update_and_short_outage_write_nothing() {
    let (mut watched, node) = Watched::with_database();
    watched.fixture.mark_down(node);
    assert!((0..5).all(|_| watched.step().is_none()));
    watched.revive(node);
    watched.seen = Some(Seen::new(watched.fixture.now));
    let web = watched.fixture.state.service_named("web").unwrap().id;
    let next = watched.fixture.revision(web, 2, TaskTemplate::default());
    watched.fixture.begin_rollout(web, next);
    assert!((0..100).all(|_| watched.step().is_none()));
}

#[test]
fn flapping_is_reported_and_damped() {
    for (down_s, up_s, expected) in [(6, 20, 1), (40, 60, 3), (40, 300, 5)] {
        let mut watched = Watched::new();
        let web = watched.fixture.service("web", 1);
        for _ in 0..20 {
            watched.set_slot(web, 1, TaskState::Ready);
            watched.pass(down_s);
            watched.set_slot(web, 1, TaskState::Running);
            watched.pass(up_s);
        }
        assert_eq!(watched.outbox().last_sequence, expected);
        assert_eq!(watched.pass(600), ["service web recovered"]);
    }
}

#[test]
fn worsening_is_reported_and_removal_is_not() {
    let mut watched = Watched::new();
    let web = watched.fixture.service("web", 2);
    watched.set_slot(web, 1, TaskState::Ready);
    watched.set_slot(web, 2, TaskState::Running);
    assert_eq!(watched.pass(60), ["service web degraded"]);
    let began = watched.outbox().reported[0].since;
    watched.set_slot(web, 2, TaskState::Ready);
    // A write that is lost is planned again.
    assert!((0..30).any(|_| watched.step().is_some()));
    assert_eq!(watched.pass(2), ["service web down"]);
    assert_eq!(watched.outbox().reported[0].since, began);
    watched.assert_no_output();
    watched
        .fixture
        .edit_service(web.id, |web| web.removed_at = Some(Timestamp::ZERO));
    assert_eq!(watched.pass(60), NOTHING);
    assert!(watched.outbox().reported.is_empty());
}

#[test]
fn mass_outage_is_one_message_and_leaves_room_for_a_dead_node() {
    let mut watched = Watched::new();
    let node = watched.fixture.node();
    watched.fixture.node();
    for number in 0..1_010 {
        let service = watched.fixture.service(&format!("s{number}"), 1);
        watched.set_slot(service, 1, TaskState::Ready);
    }
    assert_eq!(watched.pass(36).len(), 1);
    assert_eq!(
        (watched.outbox().queue[0].omitted, watched.outbox().reported.len()),
        (950, 1_000)
    );
    watched.fixture.mark_down(node);
    assert_eq!(watched.pass(22), ["node n1 down"]);
}

#[test]
fn restored_cluster_is_silent_while_it_is_paused() {
    let Watched { mut fixture, .. } = Watched::new();
    assert!(is_active(&fixture.state));
    let restore = Some(Restore {
        backup_at: fixture.now,
        restored_at: fixture.now,
        paused: true,
    });
    fixture.put(Cluster {
        restore,
        ..Cluster::clone(fixture.state.cluster().unwrap())
    });
    assert!(!is_active(&fixture.state));
}
