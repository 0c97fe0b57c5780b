//! Adapts a `Machine` to openraft: applies committed entries, and builds and installs snapshots.
//!
//! The state is held in memory only. At startup it is rebuilt from the newest snapshot and the committed
//! entries after it.

use std::io;
use std::sync::{Arc, Mutex};

use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use tokio::sync::watch;

use super::disk::DiskMonitor;
use super::file::is_no_space;
use super::machine::{Machine, SnapshotEncoder};
use super::snapshot::{SnapshotFile, SnapshotStore};
use super::types::{Entry, LogId, Payload, RaftReply, SnapshotMeta, StoredMembership, Types};

type StoredSnapshot = openraft::type_config::alias::SnapshotOf<Types, SnapshotFile>;

/// Maximum number of entries applied as one batch. Their replies wait for the whole batch.
const BATCH_ENTRIES: usize = 64;

/// The state machine's progress.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ApplyProgress {
    /// The last applied entry.
    pub(crate) last: Option<LogId>,
    /// Total size of the commands applied since the last snapshot.
    pub(crate) since_snapshot_bytes: u64,
}

/// The implementation of openraft's state machine trait.
pub(crate) struct MachineStore {
    machine: Arc<dyn Machine>,
    snapshots: Arc<SnapshotStore>,
    disk: Arc<DiskMonitor>,
    /// The last applied membership.
    membership: StoredMembership,
    /// The newest snapshot on disk, shared with the snapshot builders.
    newest: Arc<Mutex<Option<SnapshotFile>>>,
    applied: watch::Sender<ApplyProgress>,
}

impl MachineStore {
    pub(crate) fn new(
        machine: Arc<dyn Machine>,
        snapshots: Arc<SnapshotStore>,
        newest: Option<SnapshotFile>,
        disk: Arc<DiskMonitor>,
    ) -> Self {
        MachineStore {
            machine,
            snapshots,
            disk,
            membership: StoredMembership::default(),
            newest: Arc::new(Mutex::new(newest)),
            applied: watch::Sender::new(ApplyProgress::default()),
        }
    }

    pub(crate) fn watch(&self) -> watch::Receiver<ApplyProgress> {
        self.applied.subscribe()
    }

    fn last(&self) -> Option<LogId> {
        self.applied.borrow().last
    }

    /// Applies consecutive entries and returns one reply for each.
    fn apply_batch(&mut self, entries: &[Entry]) -> io::Result<Vec<RaftReply>> {
        let commands: Vec<(u64, &[u8])> = entries.iter().filter_map(command_of).collect();
        let mut replies = Vec::new();
        if !commands.is_empty() {
            replies = self.machine.apply_batch(&commands).map_err(io::Error::other)?;
        }
        for entry in entries {
            if let Payload::Membership(membership) = &entry.payload {
                self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
            }
        }
        self.applied.send_modify(|applied| {
            applied.last = entries.last().map(|entry| entry.log_id).or(applied.last);
            applied.since_snapshot_bytes += commands.iter().map(|(_, bytes)| bytes.len() as u64).sum::<u64>();
        });
        // Entries that the machine did not receive get an empty reply.
        let mut replies = replies.into_iter();
        let reply = |entry| RaftReply(command_of(entry).and_then(|_| replies.next()).unwrap_or_default());
        Ok(entries.iter().map(reply).collect())
    }
}

/// Returns the index and bytes of an entry that is meant for the machine. An empty command is not: releases
/// 0.1.0 and 0.2.0 write it as a no-op.
fn command_of(entry: &Entry) -> Option<(u64, &[u8])> {
    match &entry.payload {
        Payload::Normal(command) if !command.0.is_empty() => Some((entry.log_id.index, &command.0)),
        _ => None,
    }
}

/// Encodes a copy of the state into a snapshot file in the background, while entries continue to be applied.
pub(crate) struct MachineSnapshotBuilder {
    // The mutex only makes the builder `Sync`, which openraft requires and the closure is not.
    encoder: Mutex<Option<SnapshotEncoder>>,
    meta: SnapshotMeta,
    snapshots: Arc<SnapshotStore>,
    disk: Arc<DiskMonitor>,
    newest: Arc<Mutex<Option<SnapshotFile>>>,
}

impl RaftSnapshotBuilder<Types> for MachineSnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<StoredSnapshot> {
        let encoder = self
            .encoder
            .get_mut()
            .expect("lock is not poisoned")
            .take()
            .ok_or_else(|| io::Error::other("the snapshot builder was already used"))?;
        let (snapshots, disk, meta) = (self.snapshots.clone(), self.disk.clone(), self.meta.clone());
        let newest = self.newest.lock().expect("lock is not poisoned").clone();
        let expected_bytes = newest.map_or(0, |newest| newest.size_bytes);
        let stored = tokio::task::spawn_blocking(move || {
            let write = || snapshots.commit(&snapshots.write_with(&meta, &encoder)?);
            disk.adjust_reserve(expected_bytes);
            match write() {
                // Release the reserve and retry, because a snapshot lets the log shrink.
                Err(e) if is_no_space(&e) => {
                    disk.handle_no_space();
                    write()
                }
                other => other,
            }
        })
        .await
        .map_err(io::Error::other)??;
        set_newest(&self.newest, &stored);
        Ok(StoredSnapshot {
            meta: stored.meta.clone(),
            snapshot: stored,
        })
    }
}

/// Records `stored` unless a later snapshot is known. A build runs in the background and can finish after the
/// leader's snapshot was installed and the log up to it was purged.
fn set_newest(newest: &Mutex<Option<SnapshotFile>>, stored: &SnapshotFile) {
    let mut newest = newest.lock().expect("lock is not poisoned");
    if newest
        .as_ref()
        .is_none_or(|known| known.meta.last_log_id <= stored.meta.last_log_id)
    {
        *newest = Some(stored.clone());
    }
}

impl RaftStateMachine<Types> for MachineStore {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = MachineSnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.last(), self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let mut batches = entries.try_ready_chunks(BATCH_ENTRIES);
        while let Some(batch) = batches.try_next().await.map_err(|error| error.1)? {
            let (entries, responders): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let replies = self.apply_batch(&entries)?;
            for (responder, reply) in responders.into_iter().zip(replies) {
                if let Some(responder) = responder {
                    responder.send(reply);
                }
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> MachineSnapshotBuilder {
        let encoder = self.machine.snapshot();
        self.applied
            .send_modify(|applied| applied.since_snapshot_bytes = 0);
        MachineSnapshotBuilder {
            encoder: Mutex::new(Some(encoder)),
            meta: SnapshotMeta {
                last_log_id: self.last(),
                last_membership: self.membership.clone(),
            },
            snapshots: self.snapshots.clone(),
            disk: self.disk.clone(),
            newest: self.newest.clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, stored: SnapshotFile) -> io::Result<()> {
        let (snapshots, machine) = (self.snapshots.clone(), self.machine.clone());
        let kept = tokio::task::spawn_blocking(move || {
            // Make the snapshot durable first, because the log is purged up to it as soon as this returns.
            let kept = snapshots.commit(&stored)?;
            machine
                .restore(&mut snapshots.read(&kept)?)
                .map_err(|e| io::Error::other(format!("snapshot {}: {e}", kept.path.display())))?;
            Ok::<_, io::Error>(kept)
        })
        .await
        .map_err(io::Error::other)??;
        set_newest(&self.newest, &kept);
        self.membership = meta.last_membership.clone();
        self.applied.send_replace(ApplyProgress {
            last: meta.last_log_id,
            since_snapshot_bytes: 0,
        });
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<StoredSnapshot>> {
        let newest = self.newest.lock().expect("lock is not poisoned").clone();
        Ok(newest.map(|stored| StoredSnapshot {
            meta: stored.meta.clone(),
            snapshot: stored,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::tests::bed::Ledger;
    use crate::raft::types::log_id;
    use crate::raft::{DiskReserve, Keyring};

    #[tokio::test]
    async fn slow_build_does_not_replace_a_newer_installed_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let sealer = Arc::new(Keyring::open(dir.path(), None).unwrap().sealer());
        let snapshots = Arc::new(SnapshotStore::open(&dir.path().join("snapshots"), sealer).unwrap());
        let limits = DiskReserve {
            reserve_bytes: 4096,
            floor_bytes: 4096,
        };
        let disk = Arc::new(DiskMonitor::open(dir.path(), limits, None));
        let mut store = MachineStore::new(Arc::new(Ledger::default()), snapshots.clone(), None, disk);
        // Start a build at index 5.
        let entry = Entry {
            log_id: log_id(1, 5),
            payload: Payload::Blank,
        };
        store.apply_batch(&[entry]).unwrap();
        let mut slow_build = store.get_snapshot_builder().await;

        // Install the leader's snapshot at index 90 before the build finishes. `[]` is an empty `Ledger`, the
        // test state machine.
        let installed = SnapshotMeta {
            last_log_id: Some(log_id(1, 90)),
            ..SnapshotMeta::default()
        };
        let received = snapshots.write_all(&installed, b"[]").unwrap();
        store.install_snapshot(&installed, received).await.unwrap();
        slow_build.build_snapshot().await.unwrap();

        let current = store.get_current_snapshot().await.unwrap().unwrap();
        assert_eq!(current.meta, installed);
        assert_eq!(snapshots.read_all(&current.snapshot).unwrap(), b"[]");
        assert_eq!(snapshots.newest().unwrap().unwrap().meta, installed);
    }
}
