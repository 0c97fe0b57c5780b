//! A whole state as bytes and back. Built from a clone, off the hot path; indexes are not written but rebuilt.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_proto::digest::Digest;
use shoal_proto::id::RequestId;
use shoal_proto::level::{self, Layout};
use shoal_proto::object::Cause;
use shoal_proto::time::Timestamp;

use super::State;
use super::answer::Answer;
use super::answer::GroupResult;
use super::blob::Blob;
use super::encode::{DecodeError, EncodeError, decode, encode_to};
use super::event::Event;
use super::object::Object;

/// An entry goes into the trail in pieces of about this size: fresh memory for all of a large one cost more than its hash.
const TRAIL_PIECE_BYTES: usize = 4 * 1_024;

/// What is written of a state. A new field goes to the end and takes a default.
#[derive(Serialize, Deserialize)]
struct Snapshot {
    index: u64,
    newest_time: Timestamp,
    trail: Digest,
    objects: Vec<Object>,
    blobs: Vec<(Digest, Arc<Blob>)>,
    answers: Vec<(RequestId, Answer)>,
}

impl State {
    /// The whole state as bytes, equal on every manager that has applied the same entries.
    ///
    /// # Errors
    /// When the encoder refuses, which only a defect can cause.
    pub fn to_snapshot(&self) -> Result<Vec<u8>, EncodeError> {
        let mut bytes = Vec::new();
        self.write_snapshot(&mut bytes)?;
        Ok(bytes)
    }

    /// As [`Self::to_snapshot`], without a copy of the state in memory.
    ///
    /// # Errors
    /// When the writer fails, or the encoder refuses.
    pub fn write_snapshot(&self, mut out: impl std::io::Write) -> Result<(), EncodeError> {
        let snapshot = Snapshot {
            index: self.index,
            newest_time: self.newest_time,
            trail: self.trail,
            objects: self.objects().collect(),
            blobs: self
                .blobs
                .entries()
                .map(|(digest, blob)| (*digest, blob.clone()))
                .collect(),
            answers: self
                .answers
                .iter()
                .map(|(request, answer)| (request, answer.clone()))
                .collect(),
        };
        encode_to(&mut out, self.level(), &snapshot)
    }

    /// Reads a whole state.
    ///
    /// # Errors
    /// When it was written by a newer build, or holds anything this one does not know.
    pub fn from_snapshot(bytes: &[u8]) -> Result<Self, DecodeError> {
        Self::read_snapshot(bytes)
    }

    /// As [`Self::from_snapshot`], from a reader.
    ///
    /// # Errors
    /// Also when the reader fails.
    pub fn read_snapshot(input: impl std::io::Read) -> Result<Self, DecodeError> {
        let (_, snapshot): (u32, Snapshot) = decode("snapshot", input)?;
        let mut state = Self {
            index: snapshot.index,
            newest_time: snapshot.newest_time,
            trail: snapshot.trail,
            ..Self::default()
        };
        let mut causes = BTreeSet::new();
        for object in snapshot.objects {
            let object = sharing_cause(object, &mut causes);
            state.insert_row(object);
        }
        for (digest, blob) in snapshot.blobs {
            state.blobs.put(digest, blob);
        }
        for (request, answer) in snapshot.answers {
            state.answers.keep(request, answer);
        }
        Ok(state)
    }

    /// Equal on two managers exactly when all they wrote up to this index is equal: a hash over every entry's
    /// results and writes. Costs nothing to ask.
    #[must_use]
    pub fn trail(&self) -> Digest {
        self.trail
    }

    /// Every object: the cluster first, then kind by kind in the order of their keys.
    pub fn objects(&self) -> impl Iterator<Item = Object> + '_ {
        let first = self.cluster.iter().cloned().map(Object::Cluster);
        first
            .chain(self.nodes.iter().cloned().map(Object::Node))
            .chain(self.services.iter().cloned().map(Object::Service))
            .chain(self.revisions.iter().cloned().map(Object::Revision))
            .chain(self.slots.iter().cloned().map(Object::Slot))
            .chain(self.tasks.iter().cloned().map(Object::Task))
            .chain(self.networks.iter().cloned().map(Object::Network))
            .chain(self.secrets.iter().cloned().map(Object::Secret))
            .chain(self.configs.iter().cloned().map(Object::Config))
            .chain(self.volumes.iter().cloned().map(Object::Volume))
            .chain(self.stacks.iter().cloned().map(Object::Stack))
            .chain(self.registries.iter().cloned().map(Object::Registry))
    }

    pub(super) fn follow_trail(&mut self, index: u64, results: &[GroupResult], events: &[Event]) {
        let refused: Vec<_> = results.iter().map(|result| result.as_ref().err()).collect();
        let mut bytes = Vec::with_capacity(2 * TRAIL_PIECE_BYTES);
        rmp_serde::encode::write(&mut bytes, &(self.trail, index, refused))
            .expect("results can always be encoded");
        for event in events {
            if bytes.len() > TRAIL_PIECE_BYTES {
                let so_far = Digest::of(&bytes);
                bytes.clear();
                bytes.extend(so_far.as_bytes());
            }
            let left = event.after().ok_or_else(|| event.key());
            // Managers of different releases must compute the same checksum. The encoding fails only in a dry run with
            // content above the cluster's level, whose checksum is never used.
            let _dry_run = level::encode(&mut bytes, self.level(), Layout::Positional, &left);
        }
        self.trail = Digest::of(&bytes);
    }
}

/// What was written with one cause shares it, but each object is read with a copy of its own.
fn sharing_cause(object: Object, known: &mut BTreeSet<Arc<Cause>>) -> Object {
    let mut meta = object.meta().clone();
    if let Some(cause) = known.get(&meta.cause) {
        meta.cause = Arc::clone(cause);
        return object.with_meta(meta);
    }
    known.insert(meta.cause);
    object
}

#[cfg(test)]
#[path = "snapshot_test.rs"]
mod tests;
