//! Creates the Raft directory of a restored cluster: a snapshot, and an empty log that continues after it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use super::config::RaftConfig;
use super::crypto::keyring::Keyring;
use super::disk::DiskMonitor;
use super::log::{Log, LogConfig};
use super::snapshot::{SNAPSHOTS_DIR, SnapshotStore};
use super::start::create_data_dir;
use super::types::{Membership, RaftMember, SnapshotMeta, StoredMembership, log_id};

/// Raft ids stay below 2^53, so that every JSON parser represents them exactly.
const MAX_RAFT_ID: u64 = (1 << 53) - 1;

/// Returns a new random Raft id.
pub(crate) fn new_raft_id() -> u64 {
    rand::random_range(1..=MAX_RAFT_ID)
}

/// Populates the empty directory of `config`, so that [`super::start()`] finds `me` as the only member and
/// `snapshot` as the state at `index`. After an error, the caller must empty the directory again.
pub(crate) async fn seed(
    config: RaftConfig,
    me: RaftMember,
    index: u64,
    snapshot: Vec<u8>,
) -> io::Result<()> {
    let last = log_id(1, index);
    let raft_id = me.raft_id;
    let members = Membership::new(vec![BTreeSet::from([raft_id])], BTreeMap::from([(raft_id, me)]));
    let meta = SnapshotMeta {
        last_log_id: Some(last),
        last_membership: StoredMembership::new(Some(last), members.map_err(io::Error::other)?),
    };
    let log = tokio::task::spawn_blocking(move || {
        create_data_dir(&config.dir).map_err(io::Error::other)?;
        let sealer = Arc::new(
            Keyring::open(&config.dir, None)
                .map_err(io::Error::other)?
                .sealer(),
        );
        let snapshots =
            SnapshotStore::open(&config.dir.join(SNAPSHOTS_DIR), sealer.clone()).map_err(io::Error::other)?;
        snapshots.commit(&snapshots.write_all(&meta, &snapshot)?)?;
        let disk = Arc::new(DiskMonitor::open(&config.dir, config.disk_reserve, None));
        if let Some(full) = disk.full() {
            let message = format!(
                "the disk is full, and needs {} more bytes free",
                full.missing_bytes
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }
        let log_config = LogConfig {
            uses_wal: false,
            dir: config.dir,
            new_raft_id: raft_id,
            snapshot: Some(last),
            fault_injector: None,
        };
        Log::open(log_config, sealer, disk).map_err(io::Error::other)
    });
    let log = log.await??;
    let written = log.continue_after(last).await;
    log.close().await;
    written
}
