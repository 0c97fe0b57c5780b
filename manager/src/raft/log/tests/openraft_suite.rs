//! Runs openraft's conformance suite for storage against the log and the state machine adapter.

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};

use super::*;
use crate::raft::snapshot::SnapshotStore;
use crate::raft::store::MachineStore;

/// Builds stores that share one encryption key, because the suite passes snapshots between stores. The field
/// is the directory of that key.
struct SuiteStoreBuilder(tempfile::TempDir);

impl StoreBuilder<Types, Log, MachineStore, tempfile::TempDir> for SuiteStoreBuilder {
    async fn build(&self) -> Result<(tempfile::TempDir, Log, MachineStore), StorageError<Types>> {
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("key");
        let sealer = Arc::new(crate::raft::Keyring::open(self.0.path(), None).unwrap().sealer());
        fs::copy(self.0.path().join("key"), key).unwrap();
        let disk = Arc::new(DiskMonitor::open(dir.path(), RESERVE, None));
        let snapshots = Arc::new(SnapshotStore::open(&dir.path().join("snapshots"), sealer).unwrap());
        let log = open(dir.path()).unwrap();
        let store = MachineStore::new(Arc::new(NoopMachine), snapshots, None, disk);
        Ok((dir, log, store))
    }
}

// A no-op state machine. The suite applies entries in orders that `Ledger`, the state machine of the other
// Raft tests, would reject.
struct NoopMachine;

impl crate::raft::Machine for NoopMachine {
    fn apply_batch(&self, entries: &[(u64, &[u8])]) -> Result<Vec<Vec<u8>>, crate::raft::MachineError> {
        Ok(vec![Vec::new(); entries.len()])
    }

    fn snapshot(&self) -> crate::raft::SnapshotEncoder {
        Box::new(|_| Ok(()))
    }

    fn restore(&self, _: &mut dyn std::io::Read) -> Result<(), crate::raft::MachineError> {
        Ok(())
    }

    fn level(&self) -> u32 {
        1
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn passes_the_openraft_storage_suite() {
    Suite::test_all(SuiteStoreBuilder(tempfile::tempdir().unwrap()))
        .await
        .unwrap();
}
