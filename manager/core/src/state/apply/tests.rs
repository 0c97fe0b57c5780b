//! Tests for applying log entries: versions, guards (preconditions), atomicity, events and idempotent
//! retries.
//!
//! An object starts at version 1. `put` and `delete` guard it by the version at which it was read, and
//! `rely_on` adds that guard without a write. `change` adds no guard. `fixture.transaction` applies one
//! transaction as a log entry and returns its result, and `discard` only makes a closure return `()`.

use std::sync::Arc;

use shoal_proto::digest::Digest;
use shoal_proto::object::node::Availability;
use shoal_proto::object::registry::Registry;
use shoal_proto::object::service::{IngressPort, Protocol};
use shoal_proto::object::task::{DesiredState, TaskState};
use shoal_proto::object::{Actor, Cause, ObjectKind};

use crate::fixture::{Fixture, discard};
use crate::state::WriteEffect;
use crate::state::limit::{IDEMPOTENCY_RECORDS_MAX, IDEMPOTENCY_TTL_MS};
use crate::state::{Change, Conflict, Guard, ObjectKey, Proposal, StateEvent, Transaction};

/// Returns registry credentials, which serve as the simplest object to write.
fn registry(host: &str) -> Registry {
    Registry {
        meta: Default::default(),
        host: host.to_owned(),
        username: String::new(),
        password: String::new(),
    }
}

#[test]
fn write_updates_version_time_and_cause() {
    let mut fixture = Fixture::new();
    let web = fixture.service("web", 1).id;
    let created = fixture.state.service(web).unwrap().meta.clone();
    let mut changed = (**fixture.state.service(web).unwrap()).clone();
    changed.settings.labels.insert("a".to_owned(), "b".to_owned());
    fixture.now = fixture.now + 5;
    let cause = Cause {
        actor: Actor::Operator("ann".to_owned()),
        action: "service update web".to_owned(),
    };
    let mut transaction = Transaction::new();
    transaction.put(changed);
    let applied = fixture.apply(&Proposal::new(fixture.now, cause.clone(), vec![transaction]));
    let meta = &fixture.state.service(web).unwrap().meta;
    assert_eq!((created.version, meta.version), (1, 2));
    assert_eq!(
        (meta.created_at, meta.updated_at),
        (created.created_at, fixture.now)
    );
    assert_eq!((meta.changed_at, &*meta.cause), (applied.index, &cause));
}

#[test]
fn objects_of_one_entry_share_their_cause() {
    let mut fixture = Fixture::new();
    let transactions = ["a", "b"].map(|host| {
        let mut transaction = Transaction::new();
        transaction.put(registry(host));
        transaction
    });
    fixture.transactions(transactions.into());
    let [first, second] = ["a", "b"].map(|host| &fixture.state.registry(host).unwrap().meta.cause);
    assert!(Arc::ptr_eq(first, second));
}

#[test]
fn second_write_at_the_same_version_conflicts() {
    let mut fixture = Fixture::new();
    let web = fixture.service("web", 1).id;
    let stored = fixture.state.service(web).unwrap().clone();
    let [first, second] = [&stored, &stored].map(|service| {
        let mut transaction = Transaction::new();
        transaction.put(service.clone());
        transaction
    });
    assert!(fixture.transactions(vec![first]).results[0].is_ok());
    let conflict = Conflict::Version {
        key: ObjectKey::Service(web),
        expected: 1,
        found: 2,
    };
    assert_eq!(fixture.transactions(vec![second]).results, [Err(conflict)]);
}

#[test]
fn guard_fails_after_the_object_changes_or_is_deleted() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let stale_node = fixture.state.node(node).unwrap().clone();
    fixture.edit_node(node, |node| node.plan.availability = Availability::Drain);
    let guarded_write = |transaction: &mut Transaction| {
        transaction.rely_on(stale_node.clone()).put(registry("a"));
    };
    assert_eq!(
        fixture.transaction(guarded_write),
        Err(Conflict::Version {
            key: ObjectKey::Node(node),
            expected: 1,
            found: 2
        })
    );
    assert!(fixture.state.registry("a").is_none());
    let drained = fixture.state.node(node).unwrap().clone();
    fixture
        .transaction(|transaction| discard(transaction.delete(drained)))
        .unwrap();
    let missing = Err(Conflict::Missing(ObjectKey::Node(node)));
    let exists = Guard::Exists(ObjectKey::Node(node));
    assert_eq!(
        fixture.transaction(|transaction| discard(transaction.guard(exists).put(registry("a")))),
        missing
    );
}

#[test]
fn status_guard_fails_after_the_status_changes() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let stale_node = fixture.state.node(node).unwrap().clone();
    let mut down = stale_node.status.clone();
    down.state = shoal_proto::object::node::NodeState::Down;
    fixture.change(Change::NodeStatus {
        node,
        status: Box::new(down),
    });
    let guarded_write =
        |transaction: &mut Transaction| discard(transaction.rely_on_status(&stale_node).put(registry("a")));
    let conflict = Conflict::Status {
        key: ObjectKey::Node(node),
        expected: 1,
        found: 2,
    };
    assert_eq!(fixture.transaction(guarded_write), Err(conflict));
    let current_node = fixture.state.node(node).unwrap().clone();
    assert!(
        fixture
            .transaction(|transaction| discard(transaction.rely_on_status(&current_node)))
            .is_ok()
    );
}

#[test]
fn creating_an_existing_object_conflicts() {
    let mut fixture = Fixture::new();
    fixture.put(registry("hub"));
    let exists = Err(Conflict::Exists(ObjectKey::Registry("hub".to_owned())));
    assert_eq!(
        fixture.transaction(|transaction| discard(transaction.put(registry("hub")))),
        exists
    );
}

#[test]
fn names_are_unique_per_kind_ignoring_case_until_removal() {
    let mut fixture = Fixture::new();
    let web = fixture.service("Web", 1).id;
    let service_name_free = Guard::NameFree {
        kind: ObjectKind::Service,
        name: "wEB".to_owned(),
    };
    let secret_name_free = Guard::NameFree {
        kind: ObjectKind::Secret,
        name: "web".to_owned(),
    };
    let conflict = Conflict::NameTaken {
        kind: ObjectKind::Service,
        name: "wEB".to_owned(),
        holder: ObjectKey::Service(web),
    };
    assert_eq!(
        fixture.transaction(|transaction| discard(transaction.guard(service_name_free.clone()))),
        Err(conflict)
    );
    assert!(
        fixture
            .transaction(|transaction| discard(transaction.guard(secret_name_free)))
            .is_ok()
    );
    let now = fixture.now;
    fixture.edit_service(web, |web| web.removed_at = Some(now));
    assert!(
        fixture
            .transaction(|transaction| discard(transaction.guard(service_name_free)))
            .is_ok()
    );
}

#[test]
fn two_services_cannot_publish_one_port() {
    let mut fixture = Fixture::new();
    let port = IngressPort::tcp(8080, 80);
    let web = fixture.service("web", 1).id;
    let api = fixture.service("api", 1).id;
    fixture.edit_service(web, |web| web.settings.ingress_ports = vec![port.clone()]);
    let mut second = (**fixture.state.service(api).unwrap()).clone();
    second.settings.ingress_ports = vec![port];
    let conflict = Conflict::PortTaken {
        protocol: Protocol::Tcp,
        port: 8080,
        holder: web,
    };
    assert_eq!(
        fixture.transaction(|transaction| discard(transaction.put(second))),
        Err(conflict)
    );
}

#[test]
fn transactions_are_atomic_and_independent() {
    let mut fixture = Fixture::new();
    fixture.put(registry("taken"));
    let mut bad = Transaction::new();
    bad.put(registry("a")).put(registry("taken"));
    let mut good = Transaction::new();
    good.put(registry("b"));
    let applied = fixture.transactions(vec![bad, good]);
    assert!(applied.results[0].is_err() && applied.results[1].is_ok());
    assert!(fixture.state.registry("a").is_none() && fixture.state.registry("b").is_some());
    assert_eq!(applied.events.len(), 1);
}

#[test]
fn rejects_two_changes_to_one_object_in_a_proposal() {
    let mut fixture = Fixture::new();
    let put_twice = |transaction: &mut Transaction| {
        transaction
            .change(Change::Put(registry("a").into()))
            .change(Change::Put(registry("a").into()));
    };
    let conflict_result = Err(Conflict::ChangedTwice("registry a".to_owned()));
    assert_eq!(fixture.transaction(put_twice), conflict_result);
    let transactions = [(); 2].map(|()| {
        let mut transaction = Transaction::new();
        transaction.change(Change::Put(registry("a").into()));
        transaction
    });
    let results = fixture.transactions(transactions.into()).results;
    assert!(results[0].is_ok());
    assert_eq!(results[1], conflict_result);
}

#[test]
fn plan_and_status_of_a_task_may_change_in_one_proposal() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 1);
    let task = fixture.task(web, 1, Some(node), TaskState::Assigned);
    let mut planned = fixture.get_task(task);
    planned.plan.desired = DesiredState::Shutdown;
    let status = shoal_proto::object::task::TaskStatus {
        state: TaskState::Running,
        epoch: 1,
        ..planned.status.clone()
    };
    let written = fixture
        .transaction(|transaction| {
            let status = Box::new(status);
            transaction
                .put(planned)
                .change(Change::TaskStatus { task, node, status });
        })
        .unwrap();
    assert!(
        written
            .iter()
            .all(|row| row.effect == WriteEffect::Applied && row.version == 2)
    );
    let task = fixture.get_task(task);
    assert_eq!(
        (task.plan.desired, task.status.state),
        (DesiredState::Shutdown, TaskState::Running)
    );
}

#[test]
fn deleting_a_missing_object_conflicts() {
    let mut fixture = Fixture::new();
    let key = ObjectKey::Registry("none".to_owned());
    let missing = Err(Conflict::Missing(key.clone()));
    assert_eq!(
        fixture.transaction(|transaction| discard(transaction.change(Change::Delete(key)))),
        missing
    );
}

#[test]
fn events_carry_the_object_before_and_after() {
    let mut fixture = Fixture::new();
    let web = fixture.service("web", 1).id;
    let before = fixture.state.object(&ObjectKey::Service(web));
    let mut transaction = Transaction::new();
    transaction.put(fixture.state.service(web).unwrap().clone());
    let put = fixture.transactions(vec![transaction]).events;
    let after = fixture.state.object(&ObjectKey::Service(web)).unwrap();
    assert_eq!(
        put,
        [StateEvent::Put {
            before,
            after: after.clone()
        }]
    );
    let mut transaction = Transaction::new();
    transaction.delete(fixture.state.service(web).unwrap().clone());
    assert_eq!(
        fixture.transactions(vec![transaction]).events,
        [StateEvent::Delete { before: after }]
    );
}

#[test]
fn repeated_request_returns_the_stored_result() {
    let mut fixture = Fixture::new();
    let request = fixture.ids.request(fixture.now);
    let mut transaction = Transaction::new();
    transaction.put(registry("a"));
    let proposal = Proposal::new(fixture.now, Cause::default(), vec![transaction]).with_request(request);
    let first = fixture.apply(&proposal);
    let retry = fixture.apply(&proposal);
    assert!(!first.repeated && retry.repeated);
    assert_eq!(first.results, retry.results);
    assert!(retry.events.is_empty());
    assert_eq!(fixture.state.registry("a").unwrap().meta.version, 1);
    assert_eq!(
        fixture.state.idempotency_record(request).unwrap().index,
        first.index
    );
}

#[test]
fn request_id_is_reusable_after_a_conflict() {
    let mut fixture = Fixture::new();
    fixture.put(registry("a"));
    let request = fixture.ids.request(fixture.now);
    let proposal_for = |object: Registry, now| {
        let mut transaction = Transaction::new();
        transaction.put(object);
        Proposal::new(now, Cause::default(), vec![transaction]).with_request(request)
    };
    assert!(fixture.apply(&proposal_for(registry("a"), fixture.now)).results[0].is_err());
    let stored = (**fixture.state.registry("a").unwrap()).clone();
    assert!(fixture.apply(&proposal_for(stored, fixture.now)).results[0].is_ok());
}

#[test]
fn idempotency_records_expire_by_age_and_count() {
    let mut fixture = Fixture::new();
    let apply_request = |fixture: &mut Fixture| {
        let request = fixture.ids.request(fixture.now);
        let transaction = Transaction::new();
        let proposal = Proposal::new(fixture.now, Cause::default(), vec![transaction]).with_request(request);
        fixture.apply(&proposal);
        request
    };
    // A record survives for exactly the TTL.
    let first = apply_request(&mut fixture);
    fixture.now = fixture.now + IDEMPOTENCY_TTL_MS;
    let second = apply_request(&mut fixture);
    assert!(fixture.state.idempotency_record(first).is_some());
    // Now `first` is too old. An entry expires records before it stores its own, so `second` survives as one
    // record over the limit, until a further entry.
    fixture.now = fixture.now + 1;
    for _ in 0..IDEMPOTENCY_RECORDS_MAX {
        apply_request(&mut fixture);
    }
    assert!(fixture.state.idempotency_record(first).is_none());
    assert!(fixture.state.idempotency_record(second).is_some());
    apply_request(&mut fixture);
    apply_request(&mut fixture);
    assert!(fixture.state.idempotency_record(second).is_none());
}

#[test]
fn newest_stored_time_never_decreases() {
    let mut fixture = Fixture::new();
    let newest = fixture.state.newest_time();
    fixture.now = shoal_proto::time::Timestamp::from_ms(5);
    fixture.put(registry("a"));
    assert_eq!(fixture.state.newest_time(), newest);
}

#[test]
fn indexes_follow_a_task_from_node_to_removal() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let web = fixture.service("web", 1);
    let task = fixture.task(web, 1, None, TaskState::Pending);
    assert_eq!(fixture.state.tasks_on_node(node).count(), 0);
    fixture.edit_task(task, |task| task.plan.node = Some(node));
    assert_eq!(fixture.state.tasks_on_node(node).count(), 1);
    assert_eq!(
        fixture
            .state
            .tasks_of_slot(web.id, fixture.get_task(task).plan.slot)
            .count(),
        1
    );
    let stored = fixture.get_task(task);
    fixture
        .transaction(|transaction| discard(transaction.delete(stored)))
        .unwrap();
    assert_eq!(fixture.state.tasks_on_node(node).count(), 0);
    assert_eq!(fixture.state.tasks_of_service(web.id).count(), 0);
    assert_eq!(fixture.state.services_with_tasks().count(), 0);
}

#[test]
fn oversized_proposal_error_names_the_limit() {
    let fixture = Fixture::new();
    let mut transaction = Transaction::new();
    for number in 0..=crate::state::limit::TRANSACTION_OBJECTS_MAX {
        transaction.put(registry(&number.to_string()));
    }
    let error = Proposal::new(fixture.now, Cause::default(), vec![transaction])
        .check_limits()
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        "number of objects in a transaction (1001) exceeds the limit of 1000"
    );
}

#[test]
fn indexes_follow_a_nodes_hostname_and_machine_id() {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    for host in ["old", "new"] {
        let mut status = Box::new(fixture.state.node(node).unwrap().status.clone());
        let description = status.description.get_or_insert_default();
        host.clone_into(&mut description.hostname);
        description.machine = Digest::of(host.as_bytes());
        fixture.change(Change::NodeStatus { node, status });
    }
    let counts = |host: &str| {
        let by_machine = fixture.state.nodes_with_machine(Digest::of(host.as_bytes()));
        (
            fixture.state.nodes_with_hostname(host).count(),
            by_machine.count(),
        )
    };
    assert_eq!([counts("old"), counts("new")], [(0, 0), (1, 1)]);
}
