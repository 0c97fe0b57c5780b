//! Changes the key of this manager's disk while it runs: the new key is kept, all is sealed anew, the old key goes.
//!
//! Between the first and the last step both keys are on the disk, so a crash loses nothing and the next call goes on.

use std::io;

use shoal_proto::cluster::Autolock;
use zeroize::Zeroizing;

use super::handle::RaftHandle;

impl RaftHandle {
    /// How the disk is locked.
    pub async fn autolock(&self) -> Autolock {
        self.inner.keyring.lock().await.autolock()
    }

    /// What is locked away with its keys.
    pub async fn deposit(&self) -> Zeroizing<Vec<u8>> {
        Zeroizing::new(self.inner.keyring.lock().await.deposit().to_vec())
    }

    /// Puts the disk under `lock`, and `deposit` with it, where that is newer than the one it has. Whoever knew the key
    /// before may have seen what it opened: so the key of the records is replaced, too.
    ///
    /// # Errors
    /// When the disk says no. The call may be repeated.
    pub async fn rekey(&self, lock: &Autolock, deposit: &[u8]) -> io::Result<()> {
        let mut keyring = self.inner.keyring.lock().await;
        if lock.generation > keyring.autolock().generation {
            keyring
                .rotate(lock, deposit, self.inner.log.sealer())
                .map_err(io::Error::other)?;
        }
        if !keyring.is_rotating() {
            return Ok(());
        }
        self.inner.log.reseal().await?;
        let snapshots = self.inner.service.snapshots.clone();
        tokio::task::spawn_blocking(move || snapshots.reseal()).await??;
        keyring.retire().map_err(io::Error::other)?;
        tracing::info!("the log and the snapshots are sealed with a new key");
        Ok(())
    }
}

#[cfg(test)]
#[path = "rekey_test.rs"]
mod tests;
