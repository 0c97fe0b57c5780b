//! Tests for the encoding of log entries and snapshots, including data from older and newer builds.
//!
//! The header holds the *format* (the encoding version, 1 in this build) and the compatibility *level*, which
//! determines the fields that the content has (at most 2 in this build). The first argument of `encode` is
//! the level.

use std::assert_matches;

use serde::{Deserialize, Serialize};
use shoal_proto::id::TaskId;
use shoal_proto::object::Cause;
use shoal_proto::object::container_id::ContainerId;
use shoal_proto::object::registry::Registry;
use shoal_proto::time::Timestamp;

use super::{DecodeError, EncodeError, decode, encode};
use crate::state::{FORMAT, LEVEL, Proposal, Transaction};

/// A stored type as an older build defines it.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Old {
    a: u32,
    kind: OldKind,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum OldKind {
    First,
}

/// The same type with one more field and one more variant.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct New {
    a: u32,
    kind: NewKind,
    #[serde(default)]
    later: Option<String>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum NewKind {
    First,
    Second(u32),
}

fn proposal() -> Proposal {
    let mut transaction = Transaction::new();
    transaction.put(Registry {
        meta: Default::default(),
        host: "h".to_owned(),
        username: "u".to_owned(),
        password: "p".to_owned(),
    });
    Proposal::new(Timestamp::from_ms(3), Cause::default(), vec![transaction])
}

#[test]
fn proposal_round_trips() {
    let bytes = proposal().to_bytes().unwrap();
    assert_eq!(Proposal::from_bytes(&bytes).unwrap(), proposal());
}

#[test]
fn unknown_field_error_names_format_and_level() {
    let newer = New {
        a: 1,
        kind: NewKind::First,
        later: None,
    };
    let error = decode::<Old>("snapshot", encode(1, &newer).unwrap().as_slice()).unwrap_err();
    assert_eq!(
        error.to_string(),
        "snapshot of format 1 and level 1 is corrupt or contains fields unknown to this build"
    );
}

#[test]
fn unknown_variant_is_an_error() {
    let newer = (1, NewKind::Second(3));
    let bytes = encode(1, &newer).unwrap();
    assert_matches!(
        decode::<Old>("snapshot", bytes.as_slice()),
        Err(DecodeError::Unknown { .. })
    );
}

#[test]
fn missing_field_takes_its_default() {
    let older = Old {
        a: 1,
        kind: OldKind::First,
    };
    let (_, newer) = decode::<New>("snapshot", encode(1, &older).unwrap().as_slice()).unwrap();
    assert_eq!(
        newer,
        New {
            a: 1,
            kind: NewKind::First,
            later: None
        }
    );
}

#[test]
fn rejects_newer_formats_and_levels() {
    let mut bytes = proposal().to_bytes().unwrap();
    bytes[..2].copy_from_slice(&(FORMAT + 1).to_be_bytes());
    let error = Proposal::from_bytes(&bytes).unwrap_err().to_string();
    assert!(error.contains("format 2") && error.contains("up to 1"), "{error}");
    let level = LEVEL + 1;
    let bytes = Proposal { level, ..proposal() }.to_bytes().unwrap();
    let error = Proposal::from_bytes(&bytes).unwrap_err().to_string();
    assert!(
        error.contains(&format!("level {level}")) && error.contains(&format!("up to {LEVEL}")),
        "{error}"
    );
}

#[test]
fn rejects_truncated_input_and_trailing_bytes() {
    let bytes = proposal().to_bytes().unwrap();
    for end in 0..bytes.len() {
        assert!(Proposal::from_bytes(&bytes[..end]).is_err());
    }
    let longer = [bytes.as_slice(), &[0]].concat();
    assert!(Proposal::from_bytes(&longer).is_err());
}

#[test]
fn rejects_an_oversized_entry() {
    let mut proposal = proposal();
    let mut transaction = Transaction::new();
    transaction.put(Registry {
        meta: Default::default(),
        host: "x".repeat(1 << 20),
        username: String::new(),
        password: String::new(),
    });
    proposal.transactions.push(transaction);
    assert_matches!(proposal.to_bytes(), Err(EncodeError::Limit(limit)) if limit.what == "entry size in bytes");
}

#[test]
fn container_id_encodes_as_text() {
    let text = "0af".repeat(22)[..64].to_owned();
    let bytes = rmp_serde::to_vec(&ContainerId::from(text.as_str())).unwrap();
    assert_eq!(bytes, rmp_serde::to_vec(&text).unwrap());
    let read: ContainerId = rmp_serde::from_slice(&bytes).unwrap();
    assert_eq!(read.to_string(), text);
}

#[test]
fn ids_encode_as_bytes_and_also_decode_from_text() {
    let id = TaskId::new(Timestamp::from_ms(3), 7);
    let bytes = rmp_serde::to_vec(&id).unwrap();
    // A two-byte MessagePack header and the 16 bytes of the id.
    assert_eq!(bytes.len(), 18);
    assert_eq!(rmp_serde::from_slice::<TaskId>(&bytes).unwrap(), id);
    let text = rmp_serde::to_vec(&id.to_string()).unwrap();
    assert_eq!(rmp_serde::from_slice::<TaskId>(&text).unwrap(), id);
}
