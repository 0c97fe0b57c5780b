//! Tests of the identity directory: file modes, the binding to one machine, crash recovery and leaving.
//!
//! `TestCa::issue` returns credentials with a new key each time. `write_identity` takes the credentials, the
//! digest of the machine-id and the manager addresses. The files of the worker role are named `agent.*`.

use std::assert_matches;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use super::{IdentityDir, IdentityDirError};
use crate::testing::{TestCa, node};
use crate::{Role, Subject};
use shoal_proto::digest::Digest;

fn mode(path: &std::path::Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn identity_round_trips_with_private_permissions() {
    let temp = tempfile::tempdir().unwrap();
    let dir = IdentityDir::new(temp.path().join("identity"));
    let credentials = TestCa::new(1).issue(Subject::Worker(node(1)));
    let machine = Some(Digest::of(b"machine 1"));
    dir.write_identity(&credentials, machine, &["10.0.0.1:4600".to_owned()])
        .unwrap();
    let loaded = dir.credentials(Role::Worker).unwrap().unwrap();
    assert_eq!(loaded.identity(), credentials.identity());
    assert!(dir.credentials(Role::Manager).unwrap().is_none());
    assert_eq!(
        dir.membership(machine).unwrap().unwrap().managers,
        ["10.0.0.1:4600"]
    );
    assert_eq!(mode(dir.path()), 0o700);
    for entry in fs::read_dir(dir.path()).unwrap() {
        assert_eq!(mode(&entry.unwrap().path()), 0o600);
    }
}

#[test]
fn rejects_an_identity_from_another_machine() {
    let temp = tempfile::tempdir().unwrap();
    let dir = IdentityDir::new(temp.path());
    let credentials = TestCa::new(1).issue(Subject::Worker(node(1)));
    dir.write_identity(&credentials, Some(Digest::of(b"machine 1")), &[])
        .unwrap();
    let error = dir.membership(Some(Digest::of(b"machine 2"))).unwrap_err();
    assert_matches!(error, IdentityDirError::OtherMachine { .. });
}

#[test]
fn completes_an_interrupted_renewal() {
    let temp = tempfile::tempdir().unwrap();
    let dir = IdentityDir::new(temp.path());
    let ca = TestCa::new(1);
    dir.write_credentials(&ca.issue(Subject::Worker(node(1))))
        .unwrap();
    let renewed = ca.issue(Subject::Worker(node(1)));
    let old_key = fs::read(temp.path().join("agent.key")).unwrap();
    dir.write_credentials(&renewed).unwrap();
    // Recreate the state before the last rename: the new certificate, the old key, and the new key in
    // `.next`.
    fs::rename(temp.path().join("agent.key"), temp.path().join("agent.key.next")).unwrap();
    fs::write(temp.path().join("agent.key"), old_key).unwrap();
    let loaded = dir.credentials(Role::Worker).unwrap().unwrap();
    assert_eq!(loaded.certificate().key(), renewed.certificate().key());
    assert!(!temp.path().join("agent.key.next").exists());
}

#[test]
fn rejects_a_newer_format() {
    let temp = tempfile::tempdir().unwrap();
    let dir = IdentityDir::new(temp.path());
    dir.write_identity(&TestCa::new(1).issue(Subject::Worker(node(1))), None, &[])
        .unwrap();
    let file = temp.path().join("cluster.json");
    let text = fs::read_to_string(&file)
        .unwrap()
        .replace("\"format\": 1", "\"format\": 9");
    fs::write(&file, text).unwrap();
    // The error names the format that it found and the newest supported one.
    let error = dir.membership(None).unwrap_err().to_string();
    assert!(error.contains('9') && error.contains('1'), "{error}");
}

#[test]
fn removing_the_last_role_ends_the_membership() {
    let temp = tempfile::tempdir().unwrap();
    let dir = IdentityDir::new(temp.path());
    let ca = TestCa::new(1);
    dir.write_identity(&ca.issue(Subject::Worker(node(1))), None, &[])
        .unwrap();
    dir.write_identity(&ca.issue(Subject::Manager(node(1))), None, &[])
        .unwrap();
    dir.remove_role(Role::Manager).unwrap();
    assert!(dir.membership(None).unwrap().is_some());
    dir.remove_role(Role::Worker).unwrap();
    assert!(dir.membership(None).unwrap().is_none());
    assert_eq!(dir.previous_membership().unwrap().unwrap().cluster, ca.cluster);
    dir.clear_previous_membership().unwrap();
    assert!(dir.previous_membership().unwrap().is_none());
}
