//! The log's writer thread. It writes all queued changes as one batch with a single sync (group commit).
//!
//! Votes and entries share the queue, so they reach the disk in the order in which Raft submitted them.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use openraft::storage::IOFlushed;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::Shared;
use super::table::{Change, TableError};
use super::witness::Witness;
use crate::raft::file::Failure;
use crate::raft::types::{Entry, Types};

/// Maximum size of the queued writes. Each write counts as at least [`MIN_ORDER_BYTES`].
const QUEUE_BYTES: usize = 64 * 1024 * 1024;
const MIN_ORDER_BYTES: usize = 1024;

/// Size at which a batch stops taking more writes.
const BATCH_BYTES: usize = 4 * 1024 * 1024;

/// How long a new commit index waits for another write to share a sync with.
const COMMITTED_WAIT: Duration = Duration::from_millis(100);

/// The notification to send when a write is durable or has failed.
pub(crate) enum Done {
    /// openraft's flush callback, and the index before which all entries are then on disk.
    Flushed(IOFlushed<Types>, u64),
    Told(oneshot::Sender<io::Result<()>>),
    Nobody,
}

impl Done {
    fn next_index(&self) -> Option<u64> {
        match self {
            Done::Flushed(_, next) => Some(*next),
            Done::Told(_) | Done::Nobody => None,
        }
    }
}

enum Order {
    Write {
        changes: Vec<Change>,
        bytes: usize,
        done: Done,
        _room: OwnedSemaphorePermit,
    },
    // A change that does not need its own sync.
    Lazy(Change),
    Close(oneshot::Sender<()>),
}

/// The sending side of the writer thread's queue.
pub(crate) struct Queue {
    orders: Sender<Order>,
    room: Arc<Semaphore>,
}

impl Queue {
    pub(crate) fn start(
        shared: Arc<Shared>,
        witness: Witness,
        writes: u64,
    ) -> io::Result<(Self, JoinHandle<()>)> {
        let (orders, waiting) = channel();
        let writer = Writer {
            shared,
            witness,
            writes,
            lazy: None,
            broken: None,
        };
        let thread = std::thread::Builder::new()
            .name("raft-log".into())
            .spawn(move || writer.run(&waiting))?;
        Ok((
            Queue {
                orders,
                room: Arc::new(Semaphore::new(QUEUE_BYTES)),
            },
            thread,
        ))
    }

    /// Queues a write. Waits while the queue is full.
    pub(crate) async fn write(&self, changes: Vec<Change>, bytes: usize, done: Done) -> io::Result<()> {
        let permits = bytes.clamp(MIN_ORDER_BYTES, QUEUE_BYTES) as u32;
        let room = self
            .room
            .clone()
            .acquire_many_owned(permits)
            .await
            .map_err(|_| gone())?;
        self.orders
            .send(Order::Write {
                changes,
                bytes,
                done,
                _room: room,
            })
            .map_err(|_| gone())
    }

    /// Queues a change to be written with the next batch. It replaces an earlier lazy change.
    pub(crate) fn lazy(&self, change: Change) -> io::Result<()> {
        self.orders.send(Order::Lazy(change)).map_err(|_| gone())
    }

    /// Flushes the queued writes and stops the thread.
    pub(crate) async fn close(&self) {
        let (told, closed) = oneshot::channel();
        if self.orders.send(Order::Close(told)).is_ok() {
            // An error means that the thread has already stopped.
            let _ = closed.await;
        }
    }
}

fn gone() -> io::Error {
    io::Error::other("the log is closed")
}

struct Writer {
    shared: Arc<Shared>,
    witness: Witness,
    writes: u64,
    lazy: Option<Change>,
    // The first permanent write error. All later writes fail with it.
    broken: Option<String>,
}

#[derive(Default)]
struct Batch {
    changes: Vec<Change>,
    bytes: usize,
    done: Vec<(Done, OwnedSemaphorePermit)>,
    close: Option<oneshot::Sender<()>>,
}

impl Writer {
    fn run(mut self, waiting: &Receiver<Order>) {
        loop {
            let Some(batch) = self.gather(waiting) else { break };
            let result = self.write(batch.changes, batch.bytes);
            if result.is_ok() {
                // Update the view before notifying the callers, so that a reader never misses both the cache
                // and the file.
                if let Some(next) = batch.done.iter().filter_map(|(done, _)| done.next_index()).max() {
                    self.shared.view().flushed(next);
                }
            }
            for (done, _room) in batch.done {
                tell(done, &result);
            }
            if let Some(told) = batch.close {
                self.finish();
                // The caller may have been cancelled.
                let _ = told.send(());
                return;
            }
        }
        self.finish();
    }

    // Waits for a write and collects the queued ones into a batch. Returns `None` once all senders are
    // dropped.
    fn gather(&mut self, waiting: &Receiver<Order>) -> Option<Batch> {
        let mut batch = Batch::default();
        let first = if self.lazy.is_none() {
            waiting.recv().ok()?
        } else {
            match waiting.recv_timeout(COMMITTED_WAIT) {
                Ok(order) => order,
                Err(RecvTimeoutError::Timeout) => {
                    batch.changes.extend(self.lazy.take());
                    return Some(batch);
                }
                Err(RecvTimeoutError::Disconnected) => return None,
            }
        };
        self.take(first, &mut batch);
        while batch.bytes < BATCH_BYTES && batch.close.is_none() {
            match waiting.try_recv() {
                Ok(order) => self.take(order, &mut batch),
                Err(TryRecvError::Empty | TryRecvError::Disconnected) => break,
            }
        }
        if !batch.changes.is_empty() || batch.close.is_some() {
            batch.changes.extend(self.lazy.take());
        }
        Some(batch)
    }

    fn take(&mut self, order: Order, batch: &mut Batch) {
        match order {
            Order::Write {
                changes,
                bytes,
                done,
                _room,
            } => {
                batch.changes.extend(changes);
                batch.bytes += bytes;
                batch.done.push((done, _room));
            }
            Order::Lazy(change) => self.lazy = Some(change),
            Order::Close(told) => batch.close = Some(told),
        }
    }

    fn write(&mut self, changes: Vec<Change>, bytes: usize) -> Result<(), String> {
        if let Some(why) = &self.broken {
            return Err(why.clone());
        }
        if changes.is_empty() {
            return Ok(());
        }
        self.shared.disk.look(bytes as u64);
        let mut result = self.shared.table.write(&changes, self.writes + 1);
        if result.is_err() && self.shared.table.last_failure() == Some(Failure::NoSpace) {
            result = self.write_from_reserve(&changes, result);
        }
        match result {
            Ok(()) => {
                self.writes += 1;
                if let Err(error) = self.witness.saw(&self.shared.sealer, self.writes) {
                    tracing::warn!(%error, "the log's witness was not written");
                }
                Ok(())
            }
            Err(error) => Err(self.broke(&error)),
        }
    }

    // Releases the disk reserve, reopens the file and retries the batch. This is safe after a disk-full
    // error, which changes no committed data: redb recovers the file when it is opened. A failed sync is
    // never retried, because it leaves the disk in an unknown state.
    fn write_from_reserve(
        &mut self,
        changes: &[Change],
        first: Result<(), TableError>,
    ) -> Result<(), TableError> {
        self.shared.disk.ran_out();
        match self.shared.table.reopen() {
            Ok(writes) if writes == self.writes => self.shared.table.write(changes, self.writes + 1),
            // The batch was committed, and only a later step failed.
            Ok(writes) if writes == self.writes + 1 => Ok(()),
            Ok(writes) => {
                tracing::error!(
                    writes,
                    expected = self.writes,
                    "the log lost writes when it was opened again"
                );
                first
            }
            Err(error) => {
                tracing::error!(%error, "the log did not open again after the disk was full");
                first
            }
        }
    }

    fn broke(&mut self, error: &TableError) -> String {
        let why = format!("the log takes no more writes: {error}");
        tracing::error!(%error, "the log takes no more writes");
        if self.shared.table.last_failure() == Some(Failure::Sync) {
            self.shared.suspect();
        }
        self.broken = Some(why.clone());
        why
    }

    fn finish(&mut self) {
        self.shared.table.close();
        if self.broken.is_none()
            && let Err(error) = self.witness.sync()
        {
            tracing::warn!(%error, "the log's witness was not synced");
        }
    }
}

fn tell(done: Done, result: &Result<(), String>) {
    let result = result.clone().map_err(io::Error::other);
    match done {
        Done::Flushed(callback, _) => callback.io_completed(result),
        Done::Told(sender) => {
            // The caller may have been cancelled. The write is unaffected.
            let _ = sender.send(result);
        }
        Done::Nobody => {}
    }
}

/// Returns the index after the last of `entries`, or zero if there are none.
pub(crate) fn next_index(entries: &[Entry]) -> u64 {
    entries.last().map_or(0, |e| e.log_id.index + 1)
}
