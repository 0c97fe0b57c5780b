//! Keeps this manager's disk under the cluster's unlock key: the keys of the log, and the key of its certificate, with
//! which a thief could have the others send him the state. Each lock replaces both.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use shoal_daemon::home::Home;
use shoal_proto::cluster::Autolock;
use shoal_proto::identity::{KeyError, LiveCredentials, PrivateKey, Role};
use shoal_proto::unlock_key::UnlockKey;
use tokio_util::sync::CancellationToken;
use zeroize::Zeroizing;

use crate::identity::NextKey;
use crate::machine::StateMachine;
use crate::raft::{Keyring, RaftHandle, SealError};

/// After the disk said no.
const RETRY: Duration = Duration::from_secs(5);

/// The keys in a locked directory: this manager's certificate is for one of them.
///
/// # Errors
/// When the unlock key is wrong, or the key ring is damaged.
pub fn private_keys(state_dir: &Path, unlock: &UnlockKey) -> Result<Vec<PrivateKey>, SealError> {
    let keyring = Keyring::open(state_dir, Some(unlock.clone()))?;
    keys_in(keyring.deposit()).map_err(|error| SealError::BadKey {
        path: state_dir.to_owned(),
        reason: error.to_string(),
    })
}

/// Follows the state until `stop`.
pub(crate) async fn run(
    home: Home,
    (live, next_key): (LiveCredentials, NextKey),
    raft: RaftHandle,
    machine: Arc<StateMachine>,
    stop: CancellationToken,
) {
    let mut applied = machine.applied();
    let wanted = || {
        machine
            .state()
            .cluster()
            .map(|cluster| cluster.autolock.clone())
            .unwrap_or_default()
    };
    let following = async {
        loop {
            let lock = wanted();
            if let Err(error) = follow(&home, &live, &next_key, &raft, &lock).await {
                tracing::error!(%error, "the disk is not locked as the cluster wants it, trying again");
                tokio::time::sleep(RETRY).await;
            } else if applied.wait_for(|_| wanted() != lock).await.is_err() {
                return;
            }
        }
    };
    stop.run_until_cancelled(following).await;
}

/// The certificate's key is written to its new place before it leaves the old one.
async fn follow(
    home: &Home,
    live: &LiveCredentials,
    next_key: &NextKey,
    raft: &RaftHandle,
    wanted: &Autolock,
) -> io::Result<()> {
    let mut next_key = next_key.lock().await;
    let before = raft.autolock().await;
    let credentials = live.load();
    if next_key.is_some() {
        // That key may go now, and a write that failed half way may have left its certificate.
        home.folder
            .write_certificate(&credentials)
            .map_err(io::Error::other)?;
    }
    if wanted.generation > before.generation && wanted.key.is_none() {
        home.folder.write_key(&credentials).map_err(io::Error::other)?;
    }
    let fresh = PrivateKey::generate().map_err(io::Error::other)?;
    // The lock holds even where sealing anew has to be tried again.
    let rekeyed = raft.rekey(wanted, &deposit([credentials.key(), &fresh])).await;
    *next_key = None;
    if raft.autolock().await.key.is_some() {
        home.folder.remove_key(Role::Manager).map_err(io::Error::other)?;
        let newest = keys_in(&raft.deposit().await).map_err(io::Error::other)?.pop();
        *next_key = newest.filter(|key| key.public_digest() != credentials.certificate().key());
    }
    rekeyed
}

/// The key in use and the next, as the key ring keeps them.
fn deposit(keys: [&PrivateKey; 2]) -> Zeroizing<Vec<u8>> {
    let keys = Zeroizing::new(keys.map(|key| key.to_der().to_vec()));
    Zeroizing::new(rmp_serde::to_vec(&*keys).expect("bytes can be encoded"))
}

/// The first builds with a lock kept one bare key.
fn keys_in(deposit: &[u8]) -> Result<Vec<PrivateKey>, KeyError> {
    let keys = Zeroizing::new(rmp_serde::from_slice(deposit).unwrap_or_else(|_| vec![deposit.to_vec()]));
    keys.iter().map(|der| PrivateKey::from_der(der)).collect()
}

#[cfg(test)]
#[path = "autolock_test.rs"]
mod tests;
