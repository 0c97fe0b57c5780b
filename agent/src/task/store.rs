//! Persists the state that the agent needs after a restart: assignments, task records and the session epoch.
//! The state file never contains secrets or credentials.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_proto::id::TaskId;
use shoal_proto::level;
use shoal_proto::object::data::KeptData;

use crate::atomic_file;
use crate::task::TaskRecord;
use crate::task::assignments::Assignments;

/// The newest format that this version reads. Formats are numbered like the cluster's compatibility levels. A
/// file is written in the lowest format that can represent its content, so an older agent accepts the file
/// exactly when it understands all of it.
pub const FORMAT: u32 = level::CURRENT;
const FILE: &str = "agent.state";

/// A failure to read or write the state file.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// A file system operation failed.
    #[error("{path}: {source}")]
    Io {
        /// The state file.
        path: PathBuf,
        source: io::Error,
    },
    /// The file was written in a newer format than this version supports.
    #[error("{path} has format {found}, but this agent only supports up to {FORMAT}: upgrade the agent")]
    UnsupportedFormat {
        /// The state file.
        path: PathBuf,
        /// The file's format version.
        found: u32,
    },
}

/// The agent's persisted state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Saved")]
pub struct PersistedState {
    /// The current assignment set.
    pub assignments: Assignments,
    /// The state machine of each task.
    pub records: BTreeMap<TaskId, TaskRecord>,
    /// The epoch of the last session.
    pub epoch: u64,
}

/// The format field alone, which can be decoded even from the file of a newer agent.
#[derive(Serialize, Deserialize)]
#[serde(rename = "Header")]
struct StateHeader {
    format: u32,
}

/// The state file as it is written.
#[derive(Serialize)]
#[serde(rename = "Outgoing")]
struct StateFileRef<'a> {
    format: u32,
    saved: &'a PersistedState,
}

/// The state file as it is read, after its format has been checked.
#[derive(Deserialize)]
#[serde(rename = "Incoming")]
struct StateFile {
    saved: PersistedState,
}

/// Reads and writes the agent's state file.
#[derive(Debug, Clone)]
pub struct StateStore {
    path: PathBuf,
    is_persistent: bool,
}

impl StateStore {
    /// Creates a store for the state file in `data_dir`.
    pub fn new(data_dir: &Path) -> Self {
        Self {
            path: data_dir.join(FILE),
            is_persistent: true,
        }
    }

    /// Creates a store that the agent never saves to, for benchmarks with thousands of agents on one disk.
    pub fn in_memory(data_dir: &Path) -> Self {
        Self {
            is_persistent: false,
            ..Self::new(data_dir)
        }
    }

    /// Returns whether the agent should save its state here.
    pub fn is_persistent(&self) -> bool {
        self.is_persistent
    }

    /// Returns the path of another file in the state file's directory.
    pub fn sibling_path(&self, file: &str) -> PathBuf {
        self.path.with_file_name(file)
    }

    /// Loads the state, or returns an empty state if the file does not exist.
    ///
    /// A corrupt file is renamed and treated as missing. No task runs twice as a result, because containers
    /// are found by their labels and the managers know which tasks have ended.
    ///
    /// Fails if the file cannot be read or has a newer format.
    pub fn load(&self) -> Result<PersistedState, StoreError> {
        let bytes = match fs::read(&self.path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(PersistedState::default()),
            Err(error) => return Err(self.io_error(error)),
        };
        match rmp_serde::from_slice::<StateHeader>(&bytes) {
            Ok(header) if header.format > FORMAT => {
                return Err(StoreError::UnsupportedFormat {
                    path: self.path.clone(),
                    found: header.format,
                });
            }
            Ok(_) => {}
            Err(error) => return self.quarantine(&error),
        }
        match rmp_serde::from_slice::<StateFile>(&bytes) {
            Ok(file) => Ok(file.saved),
            Err(error) => self.quarantine(&error),
        }
    }

    /// Moves a corrupt state file aside and returns an empty state.
    fn quarantine(&self, error: &rmp_serde::decode::Error) -> Result<PersistedState, StoreError> {
        let moved_to = self.path.with_added_extension("damaged");
        tracing::error!(path = %self.path.display(), %error, aside = %moved_to.display(), "state file is corrupt; moving it aside");
        fs::rename(&self.path, &moved_to).map_err(|error| self.io_error(error))?;
        Ok(PersistedState::default())
    }

    /// Replaces the state file atomically and durably.
    ///
    /// Fails on a file system error, which leaves the previous content in place.
    pub fn save(&self, saved: &PersistedState) -> Result<(), StoreError> {
        // The agent reads these facts from the containers again. Stored, they would keep it from returning to an older
        // release before the cluster's upgrade is finished.
        let saved = &mut saved.clone();
        for record in saved.records.values_mut() {
            let mounts = std::mem::take(&mut record.status.mounts);
            record.status = std::mem::take(&mut record.status).for_level(level::FOURTH);
            // The leader needs the mounts in a task's last report, which may be sent only after a restart. It sends
            // `kept_data` only once the upgrade is finished.
            let assigned = saved
                .assignments
                .tasks
                .get(&record.task)
                .map(|task| &task.kept_data);
            let mut kept = assigned.into_iter().chain(&record.kept_data);
            if kept.any(|kept| *kept != KeptData::default()) {
                record.status.mounts = mounts;
            }
        }
        // The peers' other addresses would do the same. `obeys_firewall` is set once the upgrade is finished.
        if let Some(view) = &mut saved.assignments.view
            && !view.overlay.obeys_firewall
        {
            let peers = view.peers.iter().filter(|(_, peer)| !peer.ipv4.is_empty());
            for node in Vec::from_iter(peers.map(|(node, _)| *node)) {
                Arc::make_mut(view).peers[&node].ipv4.clear();
            }
        }
        let saved = &*saved;
        let encode = |format| {
            let mut bytes = Vec::new();
            level::encode_named(&mut bytes, format, &StateFileRef { format, saved })
                .map(|()| bytes)
                .ok()
        };
        // Use the lowest format that can hold the state. Encoding fails if a format lacks a field in use.
        let bytes = (level::FIRST..=FORMAT)
            .find_map(encode)
            .expect("the current level can encode every record");
        atomic_file::replace(&self.path, &bytes).map_err(|error| self.io_error(error))
    }

    /// Deletes the state file, if it exists, after the node has left or been removed.
    ///
    /// Fails on a file system error.
    pub fn delete(&self) -> Result<(), StoreError> {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(self.io_error(error)),
            _ => Ok(()),
        }
    }

    fn io_error(&self, source: io::Error) -> StoreError {
        StoreError::Io {
            path: self.path.clone(),
            source,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::os::unix::fs::PermissionsExt as _;

    use shoal_proto::id::NodeId;
    use shoal_proto::net::overlay::OverlayNumber;
    use shoal_proto::net::view::{Overlay, Peer, View};
    use shoal_proto::object::data::{DataMount, Storage};
    use shoal_proto::object::task::DesiredState;
    use shoal_proto::time::Timestamp;

    use super::{FILE, PersistedState, StateStore, StoreError};
    use crate::engine::RegistryCredentials;
    use crate::testing::{SimulatedNode, assigned, task_id};

    fn sample_state() -> PersistedState {
        let mut node = SimulatedNode::new();
        let mut task = assigned(1, DesiredState::Running);
        let (host, username, password) = ("r".to_owned(), "u".to_owned(), "pa55word".to_owned());
        task.credentials.push(RegistryCredentials {
            host,
            username,
            password,
        });
        node.assign(vec![task]);
        node.settle();
        PersistedState {
            assignments: node.local.assignments,
            records: node.local.records,
            epoch: 4,
        }
    }

    #[test]
    fn round_trips_everything_except_credentials() {
        let dir = tempfile::tempdir().unwrap();
        let store = StateStore::new(dir.path());
        assert_eq!(store.load().unwrap(), PersistedState::default());
        let mut saved = sample_state();
        store.save(&saved).unwrap();
        let path = dir.path().join(FILE);
        assert_eq!(
            std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        let bytes = std::fs::read(&path).unwrap();
        assert!(!bytes.windows(8).any(|part| part == b"pa55word"));
        std::sync::Arc::make_mut(saved.assignments.tasks.get_mut(&task_id(1)).unwrap())
            .credentials
            .clear();
        // A record's template is not stored either. The reconciler copies it from the assignment.
        for record in saved.records.values_mut() {
            (record.template, record.kept_data) = (None, None);
            // The next observation sets this again.
            record.had_address = false;
            record.is_prepared = false;
        }
        assert_eq!(store.load().unwrap(), saved);
    }

    #[test]
    fn rejects_a_newer_format_and_names_both_versions() {
        let dir = tempfile::tempdir().unwrap();
        let newer = rmp_serde::to_vec_named(&super::StateFileRef {
            format: 9,
            saved: &PersistedState::default(),
        })
        .unwrap();
        std::fs::write(dir.path().join(FILE), newer).unwrap();
        let error = StateStore::new(dir.path()).load().unwrap_err();
        assert_matches!(error, StoreError::UnsupportedFormat { found: 9, .. });
        assert!(
            error.to_string().contains(&format!(
                "format 9, but this agent only supports up to {}",
                super::FORMAT
            )),
            "{error}"
        );
    }

    #[test]
    fn stores_the_addresses_of_peers_only_after_the_upgrade() {
        let dir = tempfile::tempdir().unwrap();
        let store = StateStore::new(dir.path());
        let node = NodeId::new(Timestamp::from_ms(1), 1);
        let peer = Peer {
            number: OverlayNumber::new(1).unwrap(),
            host: [192, 0, 2, 1].into(),
            name: "h1".to_owned(),
            key: None,
            ipv6: None,
            ipv4: vec![[198, 51, 100, 1].into()],
        };
        for (is_finished, format, count) in [(false, 1, 0), (true, 5, 1)] {
            let mut view = View::new(node, Overlay::new("10.255.0.0/16".parse().unwrap()));
            view.overlay.obeys_firewall = is_finished;
            view.peers.insert(node, peer.clone());
            let mut saved = PersistedState::default();
            saved.assignments.view = Some(view.into());
            store.save(&saved).unwrap();
            let bytes = std::fs::read(dir.path().join(FILE)).unwrap();
            let header: super::StateHeader = rmp_serde::from_slice(&bytes).unwrap();
            let view = store.load().unwrap().assignments.view.unwrap();
            assert_eq!((header.format, view.peers[&node].ipv4.len()), (format, count));
        }
    }

    #[test]
    fn raises_the_format_version_only_when_a_newer_field_is_used() {
        let dir = tempfile::tempdir().unwrap();
        let format_of = |saved: &PersistedState| {
            StateStore::new(dir.path()).save(saved).unwrap();
            rmp_serde::from_slice::<super::StateHeader>(&std::fs::read(dir.path().join(FILE)).unwrap())
                .unwrap()
                .format
        };
        let mut saved = sample_state();
        let status = &mut saved.records.get_mut(&task_id(1)).unwrap().status;
        status.listening = Some(vec![80]);
        status.mounts.push(DataMount {
            destination: "/data".to_owned(),
            source: "/srv".to_owned(),
            storage: Storage::Local,
        });
        assert_eq!(format_of(&saved), 1);
        let task = std::sync::Arc::make_mut(saved.assignments.tasks.get_mut(&task_id(1)).unwrap());
        // `domain_name` was added in format 2.
        std::sync::Arc::make_mut(&mut task.template)
            .container
            .engine
            .domain_name = "example.com".to_owned();
        assert_eq!(format_of(&saved), 2);
    }

    #[test]
    fn quarantines_a_corrupt_file() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE), b"\xc1nothing").unwrap();
        assert_eq!(
            StateStore::new(dir.path()).load().unwrap(),
            PersistedState::default()
        );
        assert!(dir.path().join("agent.state.damaged").exists());
    }
}
