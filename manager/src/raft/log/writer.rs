//! The log's writer thread. It writes all queued changes as one batch with a single sync (group commit).
//!
//! Votes and entries share the queue, so they reach the disk in the order in which Raft submitted them.
//! The commit index waits for the next batch instead of causing a sync, because a stale one is harmless after a crash.
//!
//! A second file, the high-water mark, counts the synced batches, so that the next start can detect lost writes. If
//! the disk is full, the writer releases the reserved space and retries once.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::time::Duration;

use openraft::storage::IOFlushed;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::LogShared;
use super::high_water_mark::HighWaterMark;
use super::table::{LogChange, TableError};
use crate::raft::file::IoFailure;
use crate::raft::types::{Entry, Types};

/// Maximum size of the queued writes. Each write counts as at least [`MIN_WRITE_BYTES`].
const QUEUE_BYTES: usize = 64 * 1024 * 1024;
const MIN_WRITE_BYTES: usize = 1024;

/// Size at which a batch stops taking more writes.
const BATCH_BYTES: usize = 4 * 1024 * 1024;

/// How long a new commit index waits for another write to share a sync with.
const COMMITTED_WAIT: Duration = Duration::from_millis(100);

/// The notification to send when a write is durable or has failed.
pub(crate) enum WriteCompletion {
    /// openraft's flush callback, and the index before which all entries are then on disk.
    Flushed(IOFlushed<Types>, u64),
    /// Sends the result to a caller that waits for it.
    Notify(oneshot::Sender<io::Result<()>>),
    /// No caller waits for the result.
    Ignore,
}

impl WriteCompletion {
    fn next_index(&self) -> Option<u64> {
        match self {
            WriteCompletion::Flushed(_, next) => Some(*next),
            WriteCompletion::Notify(_) | WriteCompletion::Ignore => None,
        }
    }
}

enum WriterCommand {
    Write {
        changes: Vec<LogChange>,
        bytes: usize,
        completion: WriteCompletion,
        _permit: OwnedSemaphorePermit,
    },
    /// A new commit index, which replaces any earlier one that is still waiting.
    CommitIndex(LogChange),
    Close(oneshot::Sender<()>),
}

/// The sending side of the writer thread's queue.
pub(crate) struct WriteQueue {
    commands: Sender<WriterCommand>,
    capacity: Arc<Semaphore>,
}

impl WriteQueue {
    pub(crate) fn start(
        shared: Arc<LogShared>,
        high_water_mark: HighWaterMark,
        batch_count: u64,
    ) -> io::Result<Self> {
        let (commands, receiver) = channel();
        let writer = LogWriter {
            shared,
            high_water_mark,
            batch_count,
            commit_index: None,
            fatal_error: None,
        };
        std::thread::Builder::new()
            .name("raft-log".into())
            .spawn(move || writer.run(&receiver))?;
        let capacity = Arc::new(Semaphore::new(QUEUE_BYTES));
        Ok(WriteQueue { commands, capacity })
    }

    /// Queues a write. Waits while the queue is full. `bytes` is the size of the entries in `changes`, and
    /// zero for other changes.
    pub(crate) async fn write(
        &self,
        changes: Vec<LogChange>,
        bytes: usize,
        completion: WriteCompletion,
    ) -> io::Result<()> {
        let permits = bytes.clamp(MIN_WRITE_BYTES, QUEUE_BYTES) as u32;
        let permit = self
            .capacity
            .clone()
            .acquire_many_owned(permits)
            .await
            .map_err(|_| closed_error())?;
        self.commands
            .send(WriterCommand::Write {
                changes,
                bytes,
                completion,
                _permit: permit,
            })
            .map_err(|_| closed_error())
    }

    /// Queues the commit index, to be written with the next batch.
    pub(crate) fn write_commit_index(&self, change: LogChange) -> io::Result<()> {
        self.commands
            .send(WriterCommand::CommitIndex(change))
            .map_err(|_| closed_error())
    }

    /// Flushes the queued writes and stops the thread.
    pub(crate) async fn close(&self) {
        let (sender, closed) = oneshot::channel();
        if self.commands.send(WriterCommand::Close(sender)).is_ok() {
            // An error means that the thread has already stopped.
            let _ = closed.await;
        }
    }
}

fn closed_error() -> io::Error {
    io::Error::other("the log is closed")
}

/// The state of the writer thread.
struct LogWriter {
    shared: Arc<LogShared>,
    high_water_mark: HighWaterMark,
    /// The number of batches ever written to the file.
    batch_count: u64,
    /// The latest commit index, which waits for the next batch.
    commit_index: Option<LogChange>,
    // The first permanent write error. All later writes fail with it.
    fatal_error: Option<String>,
}

#[derive(Default)]
struct WriteBatch {
    changes: Vec<LogChange>,
    bytes: usize,
    completions: Vec<(WriteCompletion, OwnedSemaphorePermit)>,
    /// Set if the thread must stop after this batch. Notified once the file is closed.
    close: Option<oneshot::Sender<()>>,
}

impl LogWriter {
    fn run(mut self, receiver: &Receiver<WriterCommand>) {
        while let Some(batch) = self.next_batch(receiver) {
            let result = self.write(batch.changes, batch.bytes);
            if result.is_ok() {
                // Update the view before notifying the callers, so that a reader never misses both the cache
                // and the file.
                if let Some(next) = batch
                    .completions
                    .iter()
                    .filter_map(|(completion, _)| completion.next_index())
                    .max()
                {
                    self.shared.view().mark_flushed(next);
                }
            }
            for (completion, _permit) in batch.completions {
                notify(completion, &result);
            }
            if let Some(sender) = batch.close {
                self.finish();
                // The caller may have been cancelled.
                let _ = sender.send(());
                return;
            }
        }
        self.finish();
    }

    // Waits for a write and collects the queued ones into a batch. Returns `None` once all senders are
    // dropped.
    fn next_batch(&mut self, receiver: &Receiver<WriterCommand>) -> Option<WriteBatch> {
        let mut batch = WriteBatch::default();
        let first = if self.commit_index.is_none() {
            receiver.recv().ok()?
        } else {
            match receiver.recv_timeout(COMMITTED_WAIT) {
                Ok(command) => command,
                Err(RecvTimeoutError::Timeout) => {
                    batch.changes.extend(self.commit_index.take());
                    return Some(batch);
                }
                Err(RecvTimeoutError::Disconnected) => return None,
            }
        };
        self.add_to_batch(first, &mut batch);
        while batch.bytes < BATCH_BYTES && batch.close.is_none() {
            match receiver.try_recv() {
                Ok(command) => self.add_to_batch(command, &mut batch),
                Err(TryRecvError::Empty | TryRecvError::Disconnected) => break,
            }
        }
        if !batch.changes.is_empty() || batch.close.is_some() {
            batch.changes.extend(self.commit_index.take());
        }
        Some(batch)
    }

    fn add_to_batch(&mut self, command: WriterCommand, batch: &mut WriteBatch) {
        match command {
            WriterCommand::Write {
                changes,
                bytes,
                completion,
                _permit,
            } => {
                batch.changes.extend(changes);
                batch.bytes += bytes;
                batch.completions.push((completion, _permit));
            }
            WriterCommand::CommitIndex(change) => self.commit_index = Some(change),
            WriterCommand::Close(sender) => batch.close = Some(sender),
        }
    }

    /// Writes and syncs one batch, then advances the high-water mark. Only a full disk is retried.
    fn write(&mut self, changes: Vec<LogChange>, bytes: usize) -> Result<(), String> {
        if let Some(message) = &self.fatal_error {
            return Err(message.clone());
        }
        if changes.is_empty() {
            return Ok(());
        }
        self.shared.disk.adjust_reserve(bytes as u64);
        let mut result = self.shared.table.write(&changes, self.batch_count + 1);
        if result.is_err() && self.shared.table.last_failure() == Some(IoFailure::NoSpace) {
            result = self.write_from_reserve(&changes, result);
        }
        match result {
            Ok(()) => {
                self.batch_count += 1;
                if let Err(error) = self.high_water_mark.record(&self.shared.sealer, self.batch_count) {
                    tracing::warn!(%error, "failed to write the raft log's high-water mark");
                }
                Ok(())
            }
            Err(error) => Err(self.record_fatal_error(&error)),
        }
    }

    // Releases the disk reserve, reopens the file and retries the batch. This is safe after a disk-full
    // error, which changes no committed data: redb recovers the file when it is opened. A failed sync is
    // never retried, because it leaves the disk in an unknown state.
    fn write_from_reserve(
        &mut self,
        changes: &[LogChange],
        failed_attempt: Result<(), TableError>,
    ) -> Result<(), TableError> {
        self.shared.disk.handle_no_space();
        match self.shared.table.reopen() {
            Ok(writes) if writes == self.batch_count => {
                self.shared.table.write(changes, self.batch_count + 1)
            }
            // The batch was committed, and only a later step failed.
            Ok(writes) if writes == self.batch_count + 1 => Ok(()),
            Ok(writes) => {
                tracing::error!(
                    writes,
                    expected = self.batch_count,
                    "the raft log lost writes when it was reopened"
                );
                failed_attempt
            }
            Err(error) => {
                tracing::error!(%error, "failed to reopen the raft log after the disk was full");
                failed_attempt
            }
        }
    }

    fn record_fatal_error(&mut self, error: &TableError) -> String {
        let message = format!("the raft log no longer accepts writes: {error}");
        tracing::error!(%error, "the raft log no longer accepts writes");
        if self.shared.table.last_failure() == Some(IoFailure::Sync) {
            // After a failed sync the page cache may differ from the disk, so the next start rewrites the log.
            self.shared.mark_suspect();
        }
        self.fatal_error = Some(message.clone());
        message
    }

    /// Closes the file and syncs the high-water mark.
    fn finish(&mut self) {
        self.shared.table.close();
        if self.fatal_error.is_none()
            && let Err(error) = self.high_water_mark.sync()
        {
            tracing::warn!(%error, "failed to sync the raft log's high-water mark");
        }
    }
}

fn notify(completion: WriteCompletion, result: &Result<(), String>) {
    let result = result.clone().map_err(io::Error::other);
    match completion {
        WriteCompletion::Flushed(callback, _) => callback.io_completed(result),
        WriteCompletion::Notify(sender) => {
            // The caller may have been cancelled. The write is unaffected.
            let _ = sender.send(result);
        }
        WriteCompletion::Ignore => {}
    }
}

/// Returns the index after the last of `entries`, or zero if there are none.
pub(crate) fn next_index(entries: &[Entry]) -> u64 {
    entries.last().map_or(0, |e| e.log_id.index + 1)
}
