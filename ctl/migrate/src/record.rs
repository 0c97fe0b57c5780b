//! The record of each move, in the directory `migrations` beside the contexts.
//!
//! A record holds environment values, so only its owner can read it. It never holds the value of a secret.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use shoal_client::context::ContextStore;

use crate::engine::Engine;
use crate::group::{self, Workload, WorkloadKind};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MovePhase {
    /// Shoal gets the shared objects and the images. The origin is untouched.
    Preparing,
    Stopping,
    Starting,
    Moved,
    Undoing,
}

/// All that is needed to stop a group on its origin, and to start it there again.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SavedOrigin {
    /// Swarm's services, by name.
    pub(crate) services: BTreeMap<String, SavedService>,
    /// A project's containers, in the order of their creation.
    pub(crate) containers: Vec<SavedContainer>,
    pub(crate) networks: BTreeMap<String, SavedNetwork>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct SavedService {
    pub(crate) id: String,
    /// The request that creates it again.
    pub(crate) spec: Value,
    pub(crate) was_running: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct SavedContainer {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) was_running: bool,
    pub(crate) restart_policy: Value,
    /// The request that connects it to each network, by name.
    pub(crate) endpoints: BTreeMap<String, Value>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct SavedNetwork {
    pub(crate) id: String,
    /// The request that creates it again.
    pub(crate) spec: Value,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MoveRecord {
    /// The file's name, without its extension.
    pub(crate) id: String,
    /// See [`origin_id`].
    pub(crate) origin_id: String,
    /// The Engine's own id.
    pub(crate) origin_host: String,
    /// The Engine's address, for messages.
    pub(crate) from: String,
    /// The id of the Shoal cluster.
    pub(crate) cluster: String,
    pub(crate) phase: MovePhase,
    pub(crate) workloads: Vec<Workload>,
    pub(crate) origin: SavedOrigin,
    /// The kind and name of each network, secret and config that the move creates in Shoal.
    pub(crate) created: BTreeSet<(String, String)>,
}

impl MoveRecord {
    pub(crate) fn names(&self) -> BTreeSet<&str> {
        group::names(&self.workloads)
    }

    pub(crate) fn is_project(&self) -> bool {
        self.workloads
            .iter()
            .any(|workload| workload.kind == WorkloadKind::Project)
    }

    pub(crate) fn origin_name(&self) -> &'static str {
        if self.is_project() { "Compose" } else { "Swarm" }
    }

    pub(crate) fn is_from(&self, engine: &Engine) -> bool {
        self.origin_id == origin_id(engine, self.is_project())
    }

    /// Returns the command with this verb for the record's workloads.
    pub(crate) fn command(&self, engine: &Engine, verb: &str) -> String {
        format!(
            "{} {}",
            engine.address.command(verb),
            shell_words::join(self.names())
        )
    }

    /// Describes the phase, with the commands that lead on from it.
    pub(crate) fn status(&self, engine: &Engine) -> String {
        let (names, undo) = (super::list(self.names()), self.command(engine, "undo"));
        match self.phase {
            MovePhase::Moved => format!("{names}: moved; the way back is `{undo}`"),
            MovePhase::Undoing => format!("{names}: the way back is unfinished; continue it with `{undo}`"),
            _ => format!(
                "{names}: the move is unfinished; run the same `shoal migrate move` again, or `{undo}`"
            ),
        }
    }
}

/// Returns the id of the Engine for a project, and otherwise that of its Swarm, which all managers share.
pub(crate) fn origin_id(engine: &Engine, is_project: bool) -> &str {
    match is_project {
        true => &engine.info.id,
        false => engine
            .info
            .swarm
            .cluster
            .as_ref()
            .map_or("", |cluster| cluster.id.as_str()),
    }
}

/// The directory of the records, locked against other commands.
pub(crate) struct RecordStore {
    dir: PathBuf,
    lock: File,
}

impl RecordStore {
    pub(crate) fn lock() -> anyhow::Result<Self> {
        let dir = ContextStore::for_current_user()?.migrations_dir();
        let lock = create_private_dir(&dir).and_then(|()| File::open(&dir));
        let lock = lock.with_context(|| format!("cannot create {}", dir.display()))?;
        lock.try_lock().map_err(|_| {
            anyhow!(
                "another `shoal migrate` uses {}: wait until it has ended",
                dir.display()
            )
        })?;
        Ok(Self { dir, lock })
    }

    /// Makes the record durable, in the given phase.
    pub(crate) fn save(&self, record: &mut MoveRecord, phase: MovePhase) -> anyhow::Result<()> {
        record.phase = phase;
        write_private(&self.path(record), &serde_json::to_vec_pretty(record)?)?;
        Ok(self.lock.sync_all()?)
    }

    pub(crate) fn delete(&self, record: &MoveRecord) -> anyhow::Result<()> {
        let path = self.path(record);
        fs::remove_file(&path).with_context(|| format!("cannot delete {}", path.display()))
    }

    fn path(&self, record: &MoveRecord) -> PathBuf {
        self.dir.join(&record.id).with_extension("json")
    }
}

/// Reads the records of all origins.
pub(crate) fn read_all() -> anyhow::Result<Vec<MoveRecord>> {
    let dir = ContextStore::for_current_user()?.migrations_dir();
    let entries = match fs::read_dir(&dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("cannot read {}", dir.display()))?,
    };
    let mut records = Vec::new();
    for entry in entries {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "json") {
            let record = fs::read(&path).and_then(|json| Ok(serde_json::from_slice(&json)?));
            records.push(record.with_context(|| {
                format!(
                    "cannot read the move in {}; restore that file, or move it away",
                    path.display()
                )
            })?);
        }
    }
    Ok(records)
}

fn create_private_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Replaces a file atomically, with one that only its owner can read.
pub(crate) fn write_private(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    let write = || -> io::Result<File> {
        let dir = path.parent().unwrap_or(Path::new("."));
        create_private_dir(dir)?;
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.write_all(content)?;
        file.as_file().sync_all()?;
        Ok(file.persist(path)?)
    };
    write()
        .map(drop)
        .with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Asserts that `read` has every value of `stored`. Its objects may have further keys.
    fn assert_keeps(path: &str, read: &Value, stored: &Value) {
        match stored {
            Value::Object(members) if !members.is_empty() => {
                for (key, member) in members {
                    assert_keeps(&format!("{path}.{key}"), &read[key], member);
                }
            }
            Value::Array(items) if !items.is_empty() => {
                for (index, item) in items.iter().enumerate() {
                    assert_keeps(&format!("{path}[{index}]"), &read[index], item);
                }
            }
            _ => assert_eq!(read, stored, "{path}"),
        }
    }

    #[test]
    fn reads_the_unfinished_moves_of_each_release() {
        let files = |dir: PathBuf| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        let releases = files(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/compat/releases"));
        let dirs = releases.map(|release| release.join("migrations"));
        let mut origins = BTreeSet::new();
        for path in dirs.filter(|dir| dir.exists()).flat_map(files) {
            let json = fs::read(&path).unwrap();
            let record: MoveRecord = serde_json::from_slice(&json).unwrap();
            assert_eq!(record.phase, MovePhase::Starting);
            assert_keeps(
                &record.id,
                &json!(record),
                &serde_json::from_slice(&json).unwrap(),
            );
            for (name, saved) in &record.origin.services {
                assert_eq!(saved.view().unwrap().name, *name);
            }
            origins.insert(record.origin_name());
        }
        assert_eq!(origins, BTreeSet::from(["Compose", "Swarm"]));
    }
}
