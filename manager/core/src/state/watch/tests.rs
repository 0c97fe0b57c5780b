//! Tests for `EventRing`, the bounded buffer of recent state changes from which watchers resume by log index.

use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_proto::object::ObjectKind;
use shoal_proto::object::registry::Registry;
use shoal_proto::object::task::TaskState;
use shoal_proto::time::Timestamp;

use super::{EventRing, WatchFilter, WatchResult};
use crate::fixture::Fixture;
use crate::state::limit::{WATCH_BYTES_MAX, WATCH_EVENTS_MAX};
use crate::state::{ObjectKey, StateEvent, Transaction};

/// Creates the registries `a`, `b` and `c`, in one log entry each. Returns a buffer for `events_max` events
/// that received those entries, and the log index before the first.
fn ring_with_three_events(events_max: usize) -> (EventRing, u64) {
    let mut fixture = Fixture::new();
    let start_index = fixture.state.index();
    let mut ring = EventRing::new(start_index, events_max);
    for host in ["a", "b", "c"] {
        let mut transaction = Transaction::new();
        transaction.put(Registry {
            meta: Default::default(),
            host: host.to_owned(),
            username: String::new(),
            password: String::new(),
        });
        let applied = fixture.transactions(vec![transaction]);
        ring.push(applied.index, fixture.now, applied.events);
    }
    (ring, start_index)
}

#[test]
fn returns_events_after_the_index_in_order() {
    let (ring, start_index) = ring_with_three_events(10);
    let WatchResult::Events { upto, events } = ring.since(start_index + 1, &WatchFilter::default()) else {
        panic!("the ring should still contain the index");
    };
    let received: Vec<_> = events
        .iter()
        .map(|(index, event)| (*index, event.key()))
        .collect();
    let registry = |host: &str| ObjectKey::Registry(host.to_owned());
    assert_eq!(
        received,
        [(start_index + 2, registry("b")), (start_index + 3, registry("c"))]
    );
    assert_eq!(upto, start_index + 3);
    assert_eq!(
        ring.since(upto, &WatchFilter::default()),
        WatchResult::Events { upto, events: vec![] }
    );
}

#[test]
fn index_outside_the_buffer_requires_a_resync() {
    // The buffer has dropped `a`, so the oldest index to resume from is that of `a`: `start_index + 1`.
    let (ring, start_index) = ring_with_three_events(2);
    let newest = ring.newest();
    assert_eq!(
        ring.since(start_index, &WatchFilter::default()),
        WatchResult::Resync { newest }
    );
    assert_matches!(
        ring.since(start_index + 1, &WatchFilter::default()),
        WatchResult::Events { .. }
    );
    assert_eq!(
        ring.since(newest + 1, &WatchFilter::default()),
        WatchResult::Resync { newest }
    );
    assert_eq!(
        ring.since(start_index - 1, &WatchFilter::default()),
        WatchResult::Resync { newest }
    );
}

#[test]
fn unfiltered_readers_share_batches() {
    let (ring, start_index) = ring_with_three_events(2);
    let (upto, entries) = ring.all_since(start_index + 1).unwrap();
    assert_eq!((upto, entries.len()), (start_index + 3, 2));
    let (_, later_entries) = ring.all_since(start_index + 2).unwrap();
    assert!(later_entries.len() == 1 && Arc::ptr_eq(&later_entries[0], &entries[1]));
    assert!(ring.all_since(start_index).is_none(), "the entry was evicted");
    assert!(ring.all_since(upto + 1).is_none(), "the index is in the future");
}

#[test]
fn filter_matches_deleted_objects() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 1);
    let other = fixture.service("other", 1);
    let mut ring = EventRing::new(fixture.state.index(), 100);
    let task = fixture.task(web, 1, Some(node), TaskState::Running);
    fixture.task(other, 1, None, TaskState::Pending);
    let stored = fixture.get_task(task);
    let mut transaction = Transaction::new();
    transaction.delete(stored);
    let applied = fixture.transactions(vec![transaction]);
    // The buffer receives only this event: the deletion of the task of `web` on `node`.
    ring.push(applied.index, fixture.now, applied.events.clone());
    let count_events = |filter: WatchFilter| match ring.since(applied.index - 2, &filter) {
        WatchResult::Events { events, .. } => events.len(),
        WatchResult::Resync { .. } => panic!("the ring should still contain the index"),
    };
    let kinds = |kind| BTreeSet::from([kind]);
    assert_eq!(
        count_events(WatchFilter {
            node: Some(node),
            ..WatchFilter::default()
        }),
        1
    );
    assert_eq!(
        count_events(WatchFilter {
            service: Some(web.id),
            ..WatchFilter::default()
        }),
        1
    );
    assert_eq!(
        count_events(WatchFilter {
            service: Some(other.id),
            ..WatchFilter::default()
        }),
        0
    );
    assert_eq!(
        count_events(WatchFilter {
            kinds: kinds(ObjectKind::Task),
            node: Some(node),
            ..WatchFilter::default()
        }),
        1
    );
    assert_eq!(
        count_events(WatchFilter {
            kinds: kinds(ObjectKind::Node),
            ..WatchFilter::default()
        }),
        0
    );
}

#[test]
fn frees_the_oldest_objects_above_the_size_limit() {
    let mut ring = EventRing::new(0, WATCH_EVENTS_MAX);
    let mut deleted = Vec::new();
    // With its other fields, an object is a little larger than a tenth of the limit.
    for index in 1..=30 {
        let object = Arc::new(Registry {
            meta: Default::default(),
            host: "large".to_owned(),
            username: String::new(),
            password: "x".repeat(WATCH_BYTES_MAX / 10),
        });
        deleted.push(Arc::downgrade(&object));
        let before = object.into();
        ring.push(
            index,
            Timestamp::from_ms(index),
            vec![StateEvent::Delete { before }],
        );
    }
    assert_eq!(deleted.iter().filter_map(std::sync::Weak::upgrade).count(), 9);
    assert_eq!(
        (ring.oldest(), ring.discarded_until()),
        (21, Timestamp::from_ms(21))
    );
    assert!(ring.all_since(20).is_none());
}
