//! Keeps the logs of removed containers on the node, in one compressed file for each task.
//!
//! A removal waits only for the first chunk of the log. By then the Engine has opened the log's files, so it goes on
//! sending them after the container is deleted:
//!
//! ```text
//! removal job   create an empty file -> receive the first chunk -> remove the container
//! background                            compress the chunks -> rename the result over the empty file
//! ```
//!
//! A file is named `SERVICE_ID.TASK_ID.NAME.log`, and its modification time is that of the removal. An empty file
//! stands for a log that is lost, because the copy failed or the disk space was needed. Readers report it.

mod expiry;
mod format;

use std::fs::{self, DirBuilder, DirEntry, Metadata, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use shoal_proto::id::{ServiceId, TaskId};
use shoal_proto::time::Timestamp;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use self::format::{LogReader, LogWriter};
use crate::clock;
use crate::engine::{
    ContainerState, Engine, EngineError, EngineResult, EngineStream, LogChunk, LogQuery, ObservedContainer,
    Refusal,
};

/// The archive's directory, beside the state file.
pub(crate) const DIRECTORY: &str = "logs";
/// The number of lines that are saved from the end of a log.
const LINES_MAX: u64 = 100_000;
/// The longest delay of a removal. The Engine first searches a log for its last lines, which is slow on a busy node.
const OPEN_TIMEOUT: Duration = Duration::from_secs(120);
/// Time limit for a copy, from the end of its wait for other copies.
const COPY_TIMEOUT: Duration = Duration::from_secs(120);
const COPIES_MAX: usize = 2;
/// The bounds of the time between two passes of the expiry. A saved log starts the next pass early.
const EXPIRY_PAUSE_MIN: Duration = Duration::from_secs(5);
const EXPIRY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// The node's saved logs. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LogArchive {
    dir: PathBuf,
    /// The disk space that the archive leaves free.
    floor_bytes: u64,
    copies: Arc<Semaphore>,
    has_grown: Arc<Notify>,
    closed: CancellationToken,
}

impl LogArchive {
    /// Creates an archive in `dir`, which need not exist.
    pub(crate) fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            floor_bytes: expiry::FLOOR_BYTES,
            copies: Arc::new(Semaphore::new(COPIES_MAX)),
            has_grown: Arc::default(),
            closed: CancellationToken::new(),
        }
    }

    /// Cancels the running copies and the waits for a log to open, and saves no further logs.
    pub(crate) fn close(&self) {
        self.closed.cancel();
    }

    /// Returns the step that must precede a container's removal, or `None` if it has no log to save.
    pub(crate) fn prepare(&self, container: &ObservedContainer) -> Option<UnsavedLog> {
        if container.state != ContainerState::Exited || self.closed.is_cancelled() {
            return None;
        }
        let (service, task) = (container.service?, container.task);
        let suffix = format!(".{task}");
        let name = container.name.strip_suffix(&suffix).unwrap_or(&container.name);
        Some(UnsavedLog {
            archive: self.clone(),
            container: container.id.clone(),
            path: self.dir.join(format!("{service}.{task}.{name}.log")),
        })
    }

    /// Returns the logs whose service and task `is_wanted` accepts, newest task first.
    pub(crate) async fn find(
        &self,
        is_wanted: impl Fn(ServiceId, TaskId) -> bool + Send + 'static,
    ) -> io::Result<Vec<SavedLog>> {
        let dir = self.dir.clone();
        blocking(move || {
            let entries = list_files(&dir)?;
            let found = entries
                .iter()
                .filter_map(|entry| SavedLog::from_entry(entry, &is_wanted));
            let mut logs: Vec<SavedLog> = found.collect();
            logs.sort_by_key(|log| std::cmp::Reverse(log.task));
            Ok(logs)
        })
        .await
    }

    /// Keeps the archive within its limits, until the future is dropped.
    pub(crate) async fn expire_forever(self) {
        loop {
            sleep(EXPIRY_PAUSE_MIN).await;
            let (dir, floor_bytes) = (self.dir.clone(), self.floor_bytes);
            if let Err(error) = blocking(move || expiry::run(&dir, clock::wall(), floor_bytes)).await {
                tracing::warn!(%error, dir = %self.dir.display(), "cannot delete old task logs");
            }
            timeout(EXPIRY_PAUSE_MAX, self.has_grown.notified()).await.ok();
        }
    }
}

/// The log of a container that is about to be removed.
pub(crate) struct UnsavedLog {
    archive: LogArchive,
    container: String,
    path: PathBuf,
}

impl UnsavedLog {
    /// Starts to copy the log in the background. Returns when the container may be removed, and only logs a failure.
    pub(crate) async fn start_copy(self, engine: &dyn Engine) {
        let opening = timeout(OPEN_TIMEOUT, self.open(engine));
        let Some(opened) = self.archive.closed.run_until_cancelled(opening).await else {
            return;
        };
        match opened {
            Ok(Ok(Some(chunks))) => {
                tokio::spawn(self.copy_until_closed(chunks));
            }
            Ok(Ok(None)) => {}
            Ok(Err(error)) => self.warn(&error.to_string()),
            Err(_) => self.warn(&format!("it was not readable within {OPEN_TIMEOUT:?}")),
        }
    }

    /// Creates the empty file and waits for the first chunk. Returns `None` if there is nothing to save.
    async fn open(&self, engine: &dyn Engine) -> anyhow::Result<Option<EngineStream<LogChunk>>> {
        let (dir, path) = (self.archive.dir.clone(), self.path.clone());
        // A failed removal is repeated.
        let is_saved = blocking(move || {
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            let file = OpenOptions::new()
                .append(true)
                .create(true)
                .mode(0o600)
                .open(path)?;
            Ok(file.metadata()?.len() > 0)
        });
        if is_saved.await? {
            return Ok(None);
        }
        let query = LogQuery {
            tail: Some(LINES_MAX),
            ..LogQuery::default()
        };
        let mut chunks = engine.logs(&self.container, query).await?;
        let first = chunks.next().await;
        match first {
            Some(Ok(chunk)) => Ok(Some(stream::iter([Ok(chunk)]).chain(chunks).boxed())),
            Some(Err(error)) if !error.is(Refusal::LogUnreadable) => Err(error.into()),
            Some(Err(_)) | None => {
                tokio::fs::remove_file(&self.path).await?;
                Ok(None)
            }
        }
    }

    async fn copy_until_closed(self, chunks: EngineStream<LogChunk>) {
        let copied = self.archive.closed.run_until_cancelled(self.copy(chunks)).await;
        if let Some(Err(error)) = copied {
            self.warn(&error.to_string());
        }
        self.archive.has_grown.notify_one();
    }

    /// Writes the chunks to the log's file. If they break off or exceed a limit, the file records that.
    async fn copy(&self, mut chunks: EngineStream<LogChunk>) -> io::Result<()> {
        let _permit = self.archive.copies.acquire().await;
        let deadline = Instant::now() + COPY_TIMEOUT;
        let (dir, floor_bytes) = (self.archive.dir.clone(), self.archive.floor_bytes);
        let creation = blocking(move || {
            if expiry::free_bytes(&dir)? < floor_bytes {
                let text = format!("the disk has less than {} MiB free", floor_bytes >> 20);
                return Err(io::Error::other(text));
            }
            LogWriter::create(&dir)
        });
        let mut writer = creation.await?;
        let is_cut = loop {
            let chunk = match timeout_at(deadline, chunks.next()).await {
                Ok(Some(Ok(chunk))) => chunk,
                Ok(None) => break false,
                Ok(Some(Err(error))) => {
                    self.warn(&error.to_string());
                    break true;
                }
                Err(_) => break true,
            };
            if !writer.push(&chunk) {
                break true;
            }
            if writer.has_full_batch() {
                writer = blocking(move || writer.compress()).await?;
            }
        };
        let path = self.path.clone();
        blocking(move || writer.finish(&path, is_cut)).await
    }

    fn warn(&self, error: &str) {
        tracing::warn!(error, path = %self.path.display(), "cannot save the log of a removed task");
    }
}

/// A log in the archive.
#[derive(Debug, Clone)]
pub(crate) struct SavedLog {
    path: PathBuf,
    pub(crate) service: ServiceId,
    pub(crate) task: TaskId,
    /// The task's service and slot, such as `web.1`.
    pub(crate) name: String,
    pub(crate) saved_at: Timestamp,
    /// Whether the file is empty.
    pub(crate) is_lost: bool,
}

impl SavedLog {
    fn from_entry(entry: &DirEntry, is_wanted: &impl Fn(ServiceId, TaskId) -> bool) -> Option<Self> {
        let file_name = entry.file_name();
        let (service, rest) = file_name.to_str()?.strip_suffix(".log")?.split_once('.')?;
        let (task, name) = rest.split_once('.')?;
        let (service, task): (ServiceId, TaskId) = (service.parse().ok()?, task.parse().ok()?);
        if !is_wanted(service, task) {
            return None;
        }
        let metadata = entry.metadata().ok()?;
        Some(Self {
            path: entry.path(),
            service,
            task,
            name: name.to_owned(),
            saved_at: modified_at(&metadata),
            is_lost: metadata.len() == 0,
        })
    }

    /// Describes the part of the log after `since_ns` that was not saved, if there is one. Leaves it to
    /// [`Self::chunks`] to report an unreadable file.
    pub(crate) async fn gap(&self, since_ns: u64) -> Option<String> {
        let path = self.path.clone();
        let header = blocking(move || format::read_header(&path)).await.ok()?;
        if header.is_cut {
            return Some("its end was not saved".to_owned());
        }
        (header.chunks >= LINES_MAX && since_ns < header.first_ns)
            .then(|| format!("only its last {LINES_MAX} lines were saved"))
    }

    /// Streams the last `tail` chunks, or all, as the Engine would.
    pub(crate) async fn chunks(&self, tail: Option<u64>) -> EngineResult<EngineStream<LogChunk>> {
        let unreadable =
            |error: io::Error| EngineError::Rejected(format!("cannot read its saved log: {error}"));
        let path = self.path.clone();
        let reader = blocking(move || LogReader::open(&path, tail))
            .await
            .map_err(unreadable)?;
        let batches = stream::try_unfold(reader, |reader: LogReader| blocking(move || reader.next_batch()));
        let chunks = batches.map_ok(|batch| stream::iter(batch).map(Ok::<LogChunk, io::Error>));
        Ok(chunks.try_flatten().map_err(unreadable).boxed())
    }
}

/// Deletes the archive in `dir`, if there is one.
pub(crate) fn delete(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Lists the archive's directory, which does not exist before the first removal.
fn list_files(dir: &Path) -> io::Result<Vec<DirEntry>> {
    match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.collect(),
    }
}

fn modified_at(metadata: &Metadata) -> Timestamp {
    let modified = metadata.modified().unwrap_or(UNIX_EPOCH);
    let since_epoch = modified.duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp::from_ms(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

#[cfg(test)]
pub(crate) mod tests;
