//! The log's writer thread. It writes all queued changes as one batch with a single sync (group commit).
//!
//! Votes and entries share the queue, so they reach the disk in the order in which Raft submitted them.
//! The commit index waits for the next batch instead of causing a sync, because a stale one is harmless after a crash.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::time::Duration;

use openraft::storage::IOFlushed;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::files::{FatalWriteError, LogFiles};
use super::table::LogChange;
use crate::raft::types::Types;

/// Maximum size of the queued writes. Each write counts as at least [`MIN_WRITE_BYTES`].
const QUEUE_BYTES: usize = 64 * 1024 * 1024;
const MIN_WRITE_BYTES: usize = 1024;

/// Size at which a batch stops taking more writes.
const BATCH_BYTES: usize = 4 * 1024 * 1024;

/// How long a new commit index waits for another write to share a sync with.
const COMMITTED_WAIT: Duration = Duration::from_millis(100);

/// The notification to send when a write is durable or has failed.
pub(crate) enum WriteCompletion {
    /// openraft's flush callback.
    Flushed(IOFlushed<Types>),
    /// Sends the result to a caller that waits for it.
    Notify(oneshot::Sender<io::Result<()>>),
    /// No caller waits for the result.
    Ignore,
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
    pub(super) fn start(files: LogFiles) -> io::Result<Self> {
        let (commands, receiver) = channel();
        let writer = LogWriter {
            files,
            commit_index: None,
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
    files: LogFiles,
    /// The latest commit index, which waits for the next batch.
    commit_index: Option<LogChange>,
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
            let result = self.files.write(batch.changes, batch.bytes);
            for (completion, _permit) in batch.completions {
                notify(completion, &result);
            }
            if let Some(sender) = batch.close {
                self.files.close();
                // The caller may have been cancelled.
                let _ = sender.send(());
                return;
            }
        }
        self.files.close();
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
}

fn notify(completion: WriteCompletion, result: &Result<(), FatalWriteError>) {
    let result = result.clone().map_err(io::Error::other);
    match completion {
        WriteCompletion::Flushed(callback) => callback.io_completed(result),
        WriteCompletion::Notify(sender) => {
            // The caller may have been cancelled. The write is unaffected.
            let _ = sender.send(result);
        }
        WriteCompletion::Ignore => {}
    }
}
