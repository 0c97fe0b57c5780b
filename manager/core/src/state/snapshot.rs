//! State snapshots. They are encoded from a clone, off the hot path. Indexes are
//! omitted and rebuilt on load.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_proto::digest::Digest;
use shoal_proto::id::RequestId;
use shoal_proto::object::Cause;
use shoal_proto::time::Timestamp;

use super::State;
use super::audit::AuditLog;
use super::blob::Blob;
use super::encode::{DecodeError, EncodeError, decode, encode_to};
use super::idempotency::IdempotencyRecord;
use super::object::Object;

/// The serialized form of a state. New fields must go last and have a default.
#[derive(Serialize, Deserialize)]
struct Snapshot {
    index: u64,
    newest_time: Timestamp,
    #[serde(rename = "trail")]
    checksum: Digest,
    objects: Vec<Object>,
    blobs: Vec<(Digest, Arc<Blob>)>,
    #[serde(rename = "answers")]
    idempotency_records: Vec<(RequestId, IdempotencyRecord)>,
    /// Always empty at level 1, whose snapshots therefore lack the field.
    #[serde(default, skip_serializing_if = "AuditLog::is_empty")]
    audit: AuditLog,
}

impl State {
    /// Encodes the state. Managers that applied the same entries produce identical bytes.
    ///
    /// Fails if the encoder rejects the state, which indicates a bug.
    pub fn to_snapshot(&self) -> Result<Vec<u8>, EncodeError> {
        let mut bytes = Vec::new();
        self.write_snapshot(&mut bytes)?;
        Ok(bytes)
    }

    /// Like [`Self::to_snapshot`], but streams to a writer instead of buffering the output.
    ///
    /// Fails if the writer or the encoder fails.
    pub fn write_snapshot(&self, out: &mut dyn std::io::Write) -> Result<(), EncodeError> {
        // No `..`, so that a new field of the state cannot be left out.
        let Self {
            index,
            newest_time,
            tables,
            audit,
            blobs,
            idempotency,
            checksum,
            indexes: _,
        } = self;
        let snapshot = Snapshot {
            index: *index,
            newest_time: *newest_time,
            checksum: *checksum,
            objects: tables.iter().collect(),
            blobs: blobs
                .entries()
                .map(|(digest, blob)| (*digest, blob.clone()))
                .collect(),
            idempotency_records: idempotency
                .iter()
                .map(|(request, record)| (request, record.clone()))
                .collect(),
            audit: audit.clone(),
        };
        encode_to(out, self.level(), &snapshot)
    }

    /// Decodes a snapshot.
    ///
    /// Fails if the snapshot is corrupt, was written by a newer build, or contains an unknown field or
    /// variant.
    pub fn from_snapshot(mut bytes: &[u8]) -> Result<Self, DecodeError> {
        Self::read_snapshot(&mut bytes)
    }

    /// Like [`Self::from_snapshot`], but streams from a reader.
    ///
    /// Fails if the snapshot cannot be read or decoded.
    pub fn read_snapshot(input: &mut dyn std::io::Read) -> Result<Self, DecodeError> {
        let (_, snapshot): (u32, Snapshot) = decode("snapshot", input)?;
        let mut state = Self {
            index: snapshot.index,
            newest_time: snapshot.newest_time,
            checksum: snapshot.checksum,
            audit: snapshot.audit,
            ..Self::default()
        };
        let mut causes = BTreeSet::new();
        for object in snapshot.objects {
            let object = intern_cause(object, &mut causes);
            state.insert_row(object);
        }
        for (digest, blob) in snapshot.blobs {
            state.blobs.put(digest, blob);
        }
        for (request, record) in snapshot.idempotency_records {
            state.idempotency.insert(request, record);
        }
        Ok(state)
    }
}

/// Deduplicates an object's cause. Objects that were written together share one allocation, but decoding
/// gives each its own copy.
fn intern_cause(object: Object, known: &mut BTreeSet<Arc<Cause>>) -> Object {
    let mut meta = object.meta().clone();
    if let Some(cause) = known.get(&meta.cause) {
        meta.cause = Arc::clone(cause);
        return object.with_meta(meta);
    }
    known.insert(meta.cause);
    object
}

#[cfg(test)]
mod tests;
