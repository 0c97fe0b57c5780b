//! Persists the state that the agent needs after a restart: assignments, task records and the session epoch.
//! The state file never contains secrets or credentials.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use shoal_proto::id::TaskId;
use shoal_proto::level::{self, Layout};

use crate::assignments::Assignments;
use crate::atomic_file;
use crate::task::Record;

/// The newest format that this version reads. A file is written with the lowest level that can represent its
/// content, so an older agent accepts the file exactly when it understands all of it.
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
        /// The underlying error.
        source: io::Error,
    },
    /// The file was written in a newer format than this version supports.
    #[error("{path} has format {found}, this program knows up to {FORMAT}: upgrade it")]
    Newer {
        /// The state file.
        path: PathBuf,
        /// The file's format version.
        found: u32,
    },
}

/// The agent's persisted state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Saved {
    /// The current assignment set.
    pub assignments: Assignments,
    /// The state machine of each task.
    pub records: BTreeMap<TaskId, Record>,
    /// The epoch of the last session.
    pub epoch: u64,
}

#[derive(Serialize, Deserialize)]
struct Header {
    format: u32,
}

#[derive(Serialize)]
struct Outgoing<'a> {
    format: u32,
    saved: &'a Saved,
}

#[derive(Deserialize)]
struct Incoming {
    saved: Saved,
}

/// Reads and writes the agent's state file.
#[derive(Debug, Clone)]
pub struct Store {
    path: PathBuf,
    is_written: bool,
}

impl Store {
    /// Creates a store for the state file in `data_dir`.
    #[must_use]
    pub fn new(data_dir: &Path) -> Self {
        Self {
            path: data_dir.join(FILE),
            is_written: true,
        }
    }

    /// Creates a store that skips every write, for benchmarks with thousands of agents on one disk.
    #[must_use]
    pub fn in_memory(data_dir: &Path) -> Self {
        Self {
            is_written: false,
            ..Self::new(data_dir)
        }
    }

    /// Returns the path of another file in the state file's directory.
    #[must_use]
    pub fn beside(&self, file: &str) -> PathBuf {
        self.path.with_file_name(file)
    }

    /// Loads the state, or returns an empty state if the file does not exist.
    ///
    /// A corrupt file is renamed and treated as missing. No task runs twice as a result, because containers
    /// are found by their labels and the managers know which tasks have ended.
    ///
    /// # Errors
    /// Fails if the file cannot be read or has a newer format.
    pub fn load(&self) -> Result<Saved, StoreError> {
        let bytes = match fs::read(&self.path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Saved::default()),
            Err(error) => return Err(self.failed(error)),
        };
        match rmp_serde::from_slice::<Header>(&bytes) {
            Ok(header) if header.format > FORMAT => {
                return Err(StoreError::Newer {
                    path: self.path.clone(),
                    found: header.format,
                });
            }
            Ok(_) => {}
            Err(error) => return self.put_aside(&error),
        }
        match rmp_serde::from_slice::<Incoming>(&bytes) {
            Ok(incoming) => Ok(incoming.saved),
            Err(error) => self.put_aside(&error),
        }
    }

    fn put_aside(&self, error: &rmp_serde::decode::Error) -> Result<Saved, StoreError> {
        let aside = self.path.with_added_extension("damaged");
        tracing::error!(path = %self.path.display(), %error, aside = %aside.display(), "state is damaged and put aside");
        fs::rename(&self.path, &aside).map_err(|error| self.failed(error))?;
        Ok(Saved::default())
    }

    /// Replaces the state file atomically and durably.
    ///
    /// # Errors
    /// Fails on a file system error, which leaves the previous content in place.
    pub fn save(&self, saved: &Saved) -> Result<(), StoreError> {
        if !self.is_written {
            return Ok(());
        }
        let encode = |format| {
            let mut bytes = Vec::new();
            level::encode(&mut bytes, format, Layout::Named, &Outgoing { format, saved })
                .map(|()| bytes)
                .ok()
        };
        let bytes = (level::FIRST..=FORMAT)
            .find_map(encode)
            .expect("the current level holds every record");
        atomic_file::replace(&self.path, &bytes).map_err(|error| self.failed(error))
    }

    /// Deletes the state file, if it exists, after the node has left or been removed.
    ///
    /// # Errors
    /// Fails on a file system error.
    pub fn forget(&self) -> Result<(), StoreError> {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(self.failed(error)),
            _ => Ok(()),
        }
    }

    fn failed(&self, source: io::Error) -> StoreError {
        StoreError::Io {
            path: self.path.clone(),
            source,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use shoal_proto::task::DesiredState;

    use super::{FILE, Saved, Store, StoreError};
    use crate::engine::Credentials;
    use crate::testing::{Bench, assigned, task_id};

    fn saved() -> Saved {
        let mut bench = Bench::new();
        let mut task = assigned(1, DesiredState::Running);
        let (host, username, password) = ("r".to_owned(), "u".to_owned(), "pa55word".to_owned());
        task.credential = Some(Credentials {
            host,
            username,
            password,
        });
        bench.assign(vec![task]);
        bench.settle();
        Saved {
            assignments: bench.local.assignments,
            records: bench.local.records,
            epoch: 4,
        }
    }

    #[test]
    fn everything_but_credentials_comes_back() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::new(dir.path());
        assert_eq!(store.load().unwrap(), Saved::default());
        let mut saved = saved();
        store.save(&saved).unwrap();
        let path = dir.path().join(FILE);
        assert_eq!(
            std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        let bytes = std::fs::read(&path).unwrap();
        assert!(!bytes.windows(8).any(|part| part == b"pa55word"));
        saved.assignments.tasks.get_mut(&task_id(1)).unwrap().credential = None;
        assert_eq!(store.load().unwrap(), saved);
    }

    #[test]
    fn a_newer_format_is_refused_with_both_named() {
        let dir = tempfile::tempdir().unwrap();
        let newer = rmp_serde::to_vec_named(&super::Outgoing {
            format: 9,
            saved: &Saved::default(),
        })
        .unwrap();
        std::fs::write(dir.path().join(FILE), newer).unwrap();
        let error = Store::new(dir.path()).load().unwrap_err();
        assert!(matches!(error, StoreError::Newer { found: 9, .. }));
        assert!(
            error.to_string().contains("format 9") && error.to_string().contains("up to 2"),
            "{error}"
        );
    }

    #[test]
    fn the_format_rises_only_for_a_task_that_an_older_agent_would_misread() {
        let dir = tempfile::tempdir().unwrap();
        let format_of = |saved: &Saved| {
            Store::new(dir.path()).save(saved).unwrap();
            rmp_serde::from_slice::<super::Header>(&std::fs::read(dir.path().join(FILE)).unwrap())
                .unwrap()
                .format
        };
        let mut saved = saved();
        assert_eq!(format_of(&saved), 1);
        let task = saved.assignments.tasks.get_mut(&task_id(1)).unwrap();
        std::sync::Arc::make_mut(&mut task.template)
            .container
            .engine
            .domain_name = "example.com".to_owned();
        assert_eq!(format_of(&saved), 2);
    }

    #[test]
    fn a_damaged_file_is_put_aside() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE), b"\xc1nothing").unwrap();
        assert_eq!(Store::new(dir.path()).load().unwrap(), Saved::default());
        assert!(dir.path().join("agent.state.damaged").exists());
    }
}
