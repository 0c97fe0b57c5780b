//! Autolock: keeps this manager's keys encrypted with the cluster's unlock key.
//!
//! The lock covers the Raft log's encryption keys and the private key of the manager's certificate. With the
//! latter, an attacker who stole the disk could make the other managers replicate the state to them. Each new
//! lock replaces both kinds of key.
//!
//! The keyring is the file that holds the log's keys. Under autolock it is encrypted, and also holds the
//! certificate's current private key and its replacement. Each change of the setting has a higher generation,
//! which makes it a new lock.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use shoal_daemon::identity_store::IdentityStore;
use shoal_identity::{KeyError, LiveCredentials, PrivateKey, Role};
use shoal_proto::object::cluster::Autolock;
use shoal_proto::unlock_key::UnlockKey;
use tokio_util::sync::CancellationToken;
use zeroize::Zeroizing;

use crate::daemon::identity::NextKey;
use crate::raft::{Keyring, RaftHandle, SealError};
use crate::state_machine::StateMachine;

/// Retry delay after a disk error.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Reads the private keys from a locked state directory. The manager's certificate matches one of them.
///
/// Fails if the unlock key is wrong or the keyring is corrupt.
pub fn private_keys(state_dir: &Path, unlock: &UnlockKey) -> Result<Vec<PrivateKey>, SealError> {
    let keyring = Keyring::open(state_dir, Some(unlock.clone()))?;
    decode_keys(keyring.locked_data()).map_err(|error| SealError::BadKey {
        path: state_dir.to_owned(),
        reason: error.to_string(),
    })
}

/// Applies every change of the cluster's autolock setting to the local disk, until `stop` is cancelled.
pub(crate) async fn run(
    identity_store: IdentityStore,
    (live_credentials, next_key): (LiveCredentials, NextKey),
    raft: RaftHandle,
    machine: Arc<StateMachine>,
    stop: CancellationToken,
) {
    let mut applied = machine.applied();
    let desired = || {
        machine
            .state()
            .cluster()
            .map(|cluster| cluster.autolock.clone())
            .unwrap_or_default()
    };
    let sync_loop = async {
        loop {
            let lock = desired();
            if let Err(error) = apply_lock(&identity_store, &live_credentials, &next_key, &raft, &lock).await
            {
                tracing::error!(%error, "failed to apply the cluster's autolock setting; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            } else if applied.wait_for(|_| desired() != lock).await.is_err() {
                return;
            }
        }
    };
    stop.run_until_cancelled(sync_loop).await;
}

/// Applies the autolock setting `desired`, which moves the certificate's private key into or out of the
/// keyring. The key is written to its new location before it is deleted from the old one.
async fn apply_lock(
    identity_store: &IdentityStore,
    live_credentials: &LiveCredentials,
    next_key: &NextKey,
    raft: &RaftHandle,
    desired: &Autolock,
) -> io::Result<()> {
    let mut next_key = next_key.lock().await;
    let current = raft.autolock().await;
    let credentials = live_credentials.load();
    if next_key.is_some() {
        // The pending key may be discarded below, and a partly failed write may have left its certificate on
        // disk. Restore the current certificate first.
        identity_store
            .dir
            .write_certificate(&credentials)
            .map_err(io::Error::other)?;
    }
    // Autolock is being turned off: write the key file before the key leaves the keyring.
    if desired.generation > current.generation && desired.key.is_none() {
        identity_store
            .dir
            .write_key(&credentials)
            .map_err(io::Error::other)?;
    }
    // `rekey` stores this key only if `desired` is a new lock. Otherwise the keyring keeps its keys.
    let new_key = PrivateKey::generate().map_err(io::Error::other)?;
    // Return any error only at the end: the lock takes effect even if re-encrypting the log has to be
    // retried.
    let rekeyed = raft
        .rekey(desired, &encode_keys([credentials.key(), &new_key]))
        .await;
    *next_key = None;
    // The keyring now holds the key, so delete the plaintext file. Certificate renewal then switches to the
    // keyring's newest key, unless the certificate already has it.
    if raft.autolock().await.key.is_some() {
        identity_store
            .dir
            .remove_key(Role::Manager)
            .map_err(io::Error::other)?;
        let newest = decode_keys(&raft.locked_data().await)
            .map_err(io::Error::other)?
            .pop();
        *next_key = newest.filter(|key| key.public_digest() != credentials.certificate().key());
    }
    rekeyed
}

/// Encodes the current and the next private key for storage in the keyring.
fn encode_keys(keys: [&PrivateKey; 2]) -> Zeroizing<Vec<u8>> {
    let keys = Zeroizing::new(keys.map(|key| key.to_der().to_vec()));
    Zeroizing::new(rmp_serde::to_vec(&*keys).expect("bytes can be encoded"))
}

/// Decodes the private keys from the keyring. Also accepts a single bare key, as older builds stored it.
fn decode_keys(encoded: &[u8]) -> Result<Vec<PrivateKey>, KeyError> {
    let keys = Zeroizing::new(rmp_serde::from_slice(encoded).unwrap_or_else(|_| vec![encoded.to_vec()]));
    keys.iter().map(|der| PrivateKey::from_der(der)).collect()
}

#[cfg(test)]
mod tests;
