//! Tests of encryption at rest: sealing and opening records, and the key file. `seal(context, plain)`
//! authenticates `context` without storing it, so a record opens only with the same context.

use std::assert_matches;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::*;
use crate::raft::Keyring;

/// Returns a sealer for the key file in `dir`, as after a restart. Creates the file if it is missing.
fn open_sealer(dir: &Path) -> Sealer {
    Keyring::open(dir, None).unwrap().sealer()
}

#[test]
fn opens_a_record_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let sealed = open_sealer(dir.path()).seal(b"entry 7", b"the content");
    assert_eq!(
        open_sealer(dir.path()).open_record(b"entry 7", &sealed).unwrap(),
        b"the content"
    );
    assert_eq!(sealed.len(), b"the content".len() + OVERHEAD);
}

#[test]
fn rejects_a_different_context() {
    let dir = tempfile::tempdir().unwrap();
    let sealer = open_sealer(dir.path());
    let sealed = sealer.seal(b"entry 7", b"the content");
    assert_matches!(
        sealer.open_record(b"entry 8", &sealed),
        Err(SealError::AuthenticationFailed)
    );
}

#[test]
fn detects_modification_and_truncation() {
    let dir = tempfile::tempdir().unwrap();
    let sealer = open_sealer(dir.path());
    let sealed = sealer.seal(b"x", b"some bytes");
    for offset in 0..sealed.len() {
        let mut changed = sealed.clone();
        changed[offset] ^= 0x41;
        assert!(
            sealer.open_record(b"x", &changed).is_err(),
            "modification of byte {offset} was not detected"
        );
    }
    for len in 0..sealed.len() {
        assert!(
            sealer.open_record(b"x", &sealed[..len]).is_err(),
            "truncation to {len} bytes was not detected"
        );
    }
}

#[test]
fn rejects_a_newer_format() {
    let dir = tempfile::tempdir().unwrap();
    let sealer = open_sealer(dir.path());
    let mut sealed = sealer.seal(b"x", b"y");
    // The first byte is the format version.
    sealed[0] = 9;
    let message = sealer.open_record(b"x", &sealed).unwrap_err().to_string();
    assert!(
        message.contains("format 9") && message.contains("up to 1"),
        "{message}"
    );
}

#[test]
fn key_file_must_have_mode_0600() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("key");
    drop(open_sealer(dir.path()));
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
    let message = Keyring::open(dir.path(), None).err().unwrap().to_string();
    assert!(message.contains("0644") && message.contains("0600"), "{message}");
}

#[test]
fn rejects_a_truncated_key_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("key");
    drop(open_sealer(dir.path()));
    let original = fs::read(&path).unwrap();
    for len in 0..original.len() {
        fs::write(&path, &original[..len]).unwrap();
        assert!(
            Keyring::open(dir.path(), None).is_err(),
            "a key file truncated to {len} bytes was accepted"
        );
    }
}

#[test]
fn reads_the_legacy_key_file_format() {
    let dir = tempfile::tempdir().unwrap();
    drop(open_sealer(dir.path()));
    // The legacy file is the magic, the format byte 1, and one raw key.
    fs::write(
        dir.path().join("key"),
        [b"SHOALKEY\x01".as_slice(), &[7; 32]].concat(),
    )
    .unwrap();
    let sealed = Sealer::new(&[7; 32]).seal(b"x", b"y");
    assert_eq!(open_sealer(dir.path()).open_record(b"x", &sealed).unwrap(), b"y");
}
