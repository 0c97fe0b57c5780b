//! Online rotation of the encryption key: stores a new key, reseals the log and the snapshots, then deletes
//! the old key.
//!
//! Both keys are on disk until the last step, so a crash loses no data and the next call finishes the
//! rotation.
//!
//! A change of the cluster's autolock setting triggers the rotation. That setting has the unlock key, which
//! encrypts the key file, and a generation that increases with each change. The locked data is stored in the
//! key file for the caller, which keeps the manager's private keys there.

use std::io;

use shoal_proto::object::cluster::Autolock;
use zeroize::Zeroizing;

use crate::raft::handle::RaftHandle;

impl RaftHandle {
    /// Returns the autolock generation and unlock key of the key file.
    pub async fn autolock(&self) -> Autolock {
        self.inner.keyring.lock().await.autolock()
    }

    /// Returns the caller's data that is locked in the key file.
    pub async fn locked_data(&self) -> Zeroizing<Vec<u8>> {
        Zeroizing::new(self.inner.keyring.lock().await.locked_data().to_vec())
    }

    /// Applies `lock` to the key file and stores `locked_data` in it, if `lock` has a newer generation. Also
    /// finishes an interrupted rotation.
    ///
    /// The record key is rotated too, because a holder of the old unlock key may have read it.
    ///
    /// Fails on an I/O error. The call can be retried.
    pub async fn rekey(&self, lock: &Autolock, locked_data: &[u8]) -> io::Result<()> {
        let mut keyring = self.inner.keyring.lock().await;
        if lock.generation > keyring.autolock().generation {
            keyring
                .rotate(lock, locked_data, self.inner.log.sealer())
                .map_err(io::Error::other)?;
        }
        if !keyring.is_rotating() {
            return Ok(());
        }
        self.inner.log.reseal().await?;
        let snapshots = self.inner.service.snapshots.clone();
        tokio::task::spawn_blocking(move || snapshots.reseal()).await??;
        keyring.delete_old_keys().map_err(io::Error::other)?;
        tracing::info!("re-encrypted the raft log and snapshots with a new key");
        Ok(())
    }
}

#[cfg(test)]
mod tests;
