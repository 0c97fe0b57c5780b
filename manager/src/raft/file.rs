//! The redb storage backend of the log, which tracks I/O failures, and helpers for durable file writes.
//!
//! A failed fsync may drop the dirty pages, and the next fsync would then succeed without them. The backend
//! therefore rejects all writes after the first failed sync.

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Bound;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::{Arc, Mutex};

use redb::backends::FileBackend;
use redb::{BackendError, StorageBackend};

/// The kind of an I/O failure on the log file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IoFailure {
    /// The disk is full or the quota is exceeded.
    NoSpace,
    /// A sync failed. The file accepts no more writes.
    Sync,
    /// Any other failed write.
    Write,
}

/// Hooks that run before each write, resize and sync of the log file. Only tests install them, to record I/O
/// or inject faults.
pub(crate) trait FaultInjector: std::fmt::Debug + Send + Sync + 'static {
    fn before_write(&self, offset: u64, data: &[u8]) -> io::Result<()>;
    fn before_set_len(&self, len: u64) -> io::Result<()>;
    fn before_sync(&self) -> io::Result<()>;
}

/// The last I/O failure, shared between the log and the backend, which redb owns.
#[derive(Debug, Clone, Default)]
pub(crate) struct FileHealth(Arc<Mutex<Option<IoFailure>>>);

impl FileHealth {
    pub(crate) fn last_failure(&self) -> Option<IoFailure> {
        *self.0.lock().expect("lock is not poisoned")
    }

    /// Stores a failure. A failed sync is permanent and is never overwritten.
    fn record(&self, failure: IoFailure) {
        let mut last = self.0.lock().expect("lock is not poisoned");
        if *last != Some(IoFailure::Sync) {
            *last = Some(failure);
        }
    }
}

/// Opens a file for reading and writing without truncating it. Creates it with mode 0600 if it is missing.
pub(crate) fn open_private(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
}

/// A file backend for redb that records failures.
#[derive(Debug)]
pub(crate) struct LogFile {
    inner: FileBackend,
    health: FileHealth,
    fault_injector: Option<Arc<dyn FaultInjector>>,
}

impl LogFile {
    pub(crate) fn open(
        path: &Path,
        fault_injector: Option<Arc<dyn FaultInjector>>,
    ) -> Result<(Self, FileHealth), redb::Error> {
        let file = open_private(path)?;
        let health = FileHealth::default();
        Ok((
            LogFile {
                inner: FileBackend::new(file),
                health: health.clone(),
                fault_injector,
            },
            health,
        ))
    }

    fn check_writable(&self) -> io::Result<()> {
        match self.health.last_failure() {
            Some(IoFailure::Sync) => Err(io::Error::other(
                "cannot write to this file: an earlier sync failed",
            )),
            _ => Ok(()),
        }
    }

    fn record_failure<T>(&self, result: Result<T, BackendError>) -> Result<T, BackendError> {
        result.inspect_err(|error| {
            self.health.record(match error {
                BackendError::Io(error) if is_no_space(error) => IoFailure::NoSpace,
                _ => IoFailure::Write,
            })
        })
    }
}

impl StorageBackend for LogFile {
    fn len(&self) -> Result<u64, BackendError> {
        self.inner.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.inner.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.check_writable()?;
        let injected = self
            .fault_injector
            .as_ref()
            .map_or(Ok(()), |injector| injector.before_set_len(len));
        self.record_failure(
            injected
                .map_err(BackendError::from)
                .and_then(|()| self.inner.set_len(len)),
        )
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.check_writable()?;
        let injected = self
            .fault_injector
            .as_ref()
            .map_or(Ok(()), |injector| injector.before_sync());
        injected
            .map_err(BackendError::from)
            .and_then(|()| self.inner.sync_data())
            .inspect_err(|_| self.health.record(IoFailure::Sync))
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.check_writable()?;
        let injected = self
            .fault_injector
            .as_ref()
            .map_or(Ok(()), |injector| injector.before_write(offset, data));
        self.record_failure(
            injected
                .map_err(BackendError::from)
                .and_then(|()| self.inner.write(offset, data)),
        )
    }

    fn close(&self) -> Result<(), BackendError> {
        self.inner.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.try_lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.unlock_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.lock_shared_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.query_lock_range(start, end)
    }
}

/// Returns whether the error is a full disk or an exceeded quota.
pub(crate) fn is_no_space(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Syncs the parent directory, which makes the creation, renaming or removal of `path` durable.
pub(crate) fn sync_parent_dir(path: &Path) -> io::Result<()> {
    let dir = path.parent().expect("a file in the data directory has a parent");
    File::open(dir)?.sync_all()
}

/// Replaces a file atomically and durably, with mode 0600. A crash leaves either the old content or all of
/// `content`.
pub(crate) fn write_atomically(path: &Path, content: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    let mut file = open_private(&temp_path)?;
    file.set_len(0)?;
    io::Write::write_all(&mut file, content)?;
    file.sync_all()?;
    std::fs::rename(&temp_path, path)?;
    sync_parent_dir(path)
}
