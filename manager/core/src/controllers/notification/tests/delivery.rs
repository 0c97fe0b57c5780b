//! Tests of notifiers and their queue.

use shoal_proto::object::notification::NotifierKind;

use super::*;
use crate::ops::ErrorKind;
use crate::ops::notifier::{NOTIFIERS_MAX, check_name, remove};

#[test]
fn queue_is_bounded_and_each_notifier_has_its_own_cursor() {
    let mut watched = Watched::new();
    watched.fixture.service("web", 1);
    for _ in 0..QUEUE_MESSAGES_MAX + 3 {
        watched.fail_update("web");
        assert_eq!(watched.pass(20), ["update web failed"]);
    }
    watched.assert_no_output();
    watched.add("late", |_| {});
    let counts = |watched: &Watched, name| {
        let state = &watched.fixture.state;
        let notifier = state.notifier(name).unwrap();
        (queued(state, notifier).len(), dropped(state, notifier))
    };
    assert_eq!(
        [counts(&watched, "ops"), counts(&watched, "late")],
        [(100, 3), (0, 0)]
    );
    for (sequence, error, expected) in [(4, None, (99, 3)), (5, Some("refused".to_owned()), (98, 4))] {
        let result = DeliveryResult {
            finished: Some(sequence),
            error,
        };
        watched.commit(record_delivery(
            watched.fixture.state.notifier("ops").unwrap(),
            &result,
            Timestamp::ZERO,
        ));
        assert_eq!(counts(&watched, "ops"), expected);
    }
    watched.commit(remove(&watched.fixture.state, "ops").unwrap());
    watched.pass(2);
    assert!(watched.outbox().queue.is_empty());
    watched.commit(remove(&watched.fixture.state, "late").unwrap());
    assert!(watched.fixture.state.outbox().is_none() && !is_active(&watched.fixture.state));
}

#[test]
fn heartbeat_writes_only_a_change_of_its_result() {
    let mut watched = Watched::new();
    watched.add("pulse", |notifier| notifier.spec.kind = NotifierKind::Heartbeat);
    for (error, is_written) in [
        (None, false),
        (Some("503"), true),
        (Some("503"), false),
        (None, true),
    ] {
        watched.pass(60);
        let result = DeliveryResult {
            finished: None,
            error: error.map(str::to_owned),
        };
        let transaction = record_delivery(
            watched.fixture.state.notifier("pulse").unwrap(),
            &result,
            watched.fixture.now,
        );
        assert_eq!(!transaction.is_empty(), is_written);
        watched.commit(transaction);
    }
}

#[test]
fn refuses_a_url_as_a_name_a_duplicate_and_too_many_notifiers() {
    assert!(
        !check_name("https://a.example/token")
            .unwrap_err()
            .message
            .contains("token")
    );
    let mut watched = Watched::new();
    for number in 1..NOTIFIERS_MAX {
        watched.add(&format!("n{number}"), |_| {});
    }
    for (name, kind) in [
        ("ops", ErrorKind::AlreadyInUse),
        ("more", ErrorKind::LimitExceeded),
    ] {
        let notifier = Notifier {
            name: name.to_owned(),
            ..Notifier::default()
        };
        assert_eq!(add(&watched.fixture.state, notifier).unwrap_err().kind, kind);
    }
}

#[test]
fn failing_notifier_is_reported() {
    let mut watched = Watched::new();
    for (error, expected) in [
        (Some("404"), "notifier ops degraded"),
        (None, "notifier ops recovered"),
    ] {
        let result = DeliveryResult {
            finished: None,
            error: error.map(str::to_owned),
        };
        watched.commit(record_delivery(
            watched.fixture.state.notifier("ops").unwrap(),
            &result,
            watched.fixture.now,
        ));
        assert_eq!(watched.pass(60), [expected]);
    }
}
