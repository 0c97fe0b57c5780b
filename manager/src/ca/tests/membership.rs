//! Tests that membership follows a node's recorded key, across renewals and removal.
//!
//! `CaFixture` is a cluster state with a root CA. `admission_request(token, "a")` joins with a key whose
//! digest is `Digest::of(b"a")`. A certificate is `Current` if the state records its key, and `Superseded` if
//! it records another.

use shoal_core::state::{Change, Transaction};
use shoal_identity::{Identity, MembershipState, Role, Subject};
use shoal_proto::digest::Digest;

use super::{CaFixture, NOW, admission_request};
use crate::ca::{AdmissionError, HeldCredentials, membership_state, renew};

#[test]
fn membership_follows_the_recorded_key() {
    let mut fixture = CaFixture::new();
    let token = fixture.token(Role::Manager);
    let manager = fixture.admit(&admission_request(Some(token), "a"), NOW).unwrap();
    let key = Digest::of(b"a");
    assert_eq!(
        membership_state(&fixture.state, &manager, &key),
        MembershipState::Current
    );
    assert_eq!(
        membership_state(&fixture.state, &manager, &Digest::of(b"b")),
        MembershipState::Superseded
    );
    let node = fixture.state.node(manager.node().unwrap()).unwrap().clone();
    // The manager's key is not valid for the worker identity of the same node.
    let as_worker = Identity {
        subject: Subject::Worker(node.id),
        ..manager
    };
    assert_eq!(
        membership_state(&fixture.state, &as_worker, &key),
        MembershipState::Superseded
    );
    // Remove the node.
    let mut transaction = Transaction::new();
    transaction.delete(node.clone());
    let mut cluster = fixture.cluster();
    cluster.removed_nodes.push((node.id, NOW));
    transaction.change(Change::Put(cluster.into()));
    fixture.write(transaction);
    assert_eq!(
        membership_state(&fixture.state, &manager, &key),
        MembershipState::Removed
    );
}

#[test]
fn renewal_writes_only_when_the_key_changes() {
    let mut fixture = CaFixture::new();
    let token = fixture.token(Role::Worker);
    let worker = fixture.admit(&admission_request(Some(token), "a"), NOW).unwrap();
    // Requests a certificate for `key`, and always authenticates with the key `a`.
    let held = |key: &[u8]| HeldCredentials {
        key: Digest::of(key),
        roots: None,
        presented_key: Some(Digest::of(b"a")),
    };
    let same_key = renew(&fixture.state, &worker, held(b"a"), NOW, NOW).unwrap();
    assert!(same_key.transaction.is_empty());
    let new_key = renew(&fixture.state, &worker, held(b"b"), NOW, NOW).unwrap();
    fixture.write(new_key.transaction);
    // The state now records `b`, so `a` can no longer renew.
    let with_replaced_key = renew(&fixture.state, &worker, held(b"c"), NOW, NOW).unwrap_err();
    assert_eq!(
        with_replaced_key,
        AdmissionError::StaleKey(worker.node().unwrap())
    );
    assert_eq!(
        membership_state(&fixture.state, &worker, &Digest::of(b"b")),
        MembershipState::Current
    );
    assert_eq!(
        membership_state(&fixture.state, &worker, &Digest::of(b"a")),
        MembershipState::Superseded
    );
}
