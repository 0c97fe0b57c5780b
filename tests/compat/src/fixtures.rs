//! Fixture formats. Each release generates its fixtures from sampled values.
//!
//! The stored encoding is positional, so comparing bytes would not detect two swapped fields of the same
//! type. Each fixture therefore also has a `named` encoding, which pairs every value with its field name.

use std::fs::File;
use std::path::Path;

use anyhow::{Context as _, Result};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use shoal_agent::task::store::PersistedState;
use shoal_core::state::blob::Blob;
use shoal_core::state::{IdempotencyRecord, Object, Proposal};
use shoal_proto::digest::Digest;
use shoal_proto::id::RequestId;
use shoal_proto::time::Timestamp;

use crate::sampler::{Sampler, Schema};

/// The layout of a snapshot: index, newest time, checksum, objects, blobs and idempotency records.
pub type SnapshotLayout = (
    u64,
    Timestamp,
    Digest,
    Vec<Object>,
    Vec<(Digest, Blob)>,
    Vec<(RequestId, IdempotencyRecord)>,
);

/// A Raft log and the state after applying it.
#[derive(Debug, Serialize, Deserialize)]
pub struct Log {
    /// The entries, from index 1.
    pub entries: Vec<Entry>,
    /// A snapshot after the last entry.
    pub final_state: Vec<u8>,
}

/// One entry of a [`Log`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The proposal in the stored encoding.
    pub bytes: Vec<u8>,
    /// The proposal encoded with field names.
    pub named: Vec<u8>,
    /// The transaction results and the repeated-request flag, encoded with field names.
    pub results: Vec<u8>,
}

/// A snapshot with every kind of object.
#[derive(Debug, Serialize, Deserialize)]
pub struct Snapshot {
    /// The snapshot in the stored encoding.
    pub bytes: Vec<u8>,
    /// The snapshot's objects, encoded with field names.
    pub named: Vec<u8>,
    /// The content digest of each revision's task template, in order.
    pub template_digests: Vec<Digest>,
}

/// The layouts of all stored types.
#[derive(Debug, Serialize, Deserialize)]
pub struct StoredTypes {
    /// Rust paths of the top-level stored types. All other types are reachable from these.
    pub roots: Vec<String>,
    /// The definition of every reachable type.
    pub schema: Schema,
}

impl StoredTypes {
    /// Returns the layouts of this build.
    pub fn current() -> Self {
        fn root<T: DeserializeOwned>(sampler: &mut Sampler) -> String {
            sampler.cover::<T>();
            std::any::type_name::<T>().to_owned()
        }
        let mut sampler = Sampler::new(1);
        let roots = [
            root::<Proposal>,
            root::<Blob>,
            root::<IdempotencyRecord>,
            root::<PersistedState>,
        ];
        Self {
            roots: roots.map(|root| root(&mut sampler)).into(),
            schema: sampler.schema,
        }
    }
}

/// Writes a fixture as compressed MessagePack.
pub fn write(path: &Path, fixture: &impl Serialize) -> Result<()> {
    let mut file = GzEncoder::new(File::create_new(path)?, Compression::best());
    rmp_serde::encode::write(&mut file, fixture)?;
    file.finish()?;
    Ok(())
}

/// Reads a fixture written by [`write()`].
pub fn read<T: DeserializeOwned>(path: &Path) -> Result<T> {
    let file = File::open(path).with_context(|| path.display().to_string())?;
    Ok(rmp_serde::from_read(std::io::BufReader::new(GzDecoder::new(
        file,
    )))?)
}
