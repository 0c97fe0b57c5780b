//! Keeps this manager's disk under the cluster's unlock key: the keys of the log, and the key of its certificate, with
//! which a thief could have the others send him the state.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use shoal_daemon::home::Home;
use shoal_proto::cluster::Autolock;
use shoal_proto::identity::{LiveCredentials, PrivateKey, Role};
use shoal_proto::unlock_key::UnlockKey;
use tokio_util::sync::CancellationToken;

use crate::machine::StateMachine;
use crate::raft::{Keyring, RaftHandle, SealError};

/// After the disk said no.
const RETRY: Duration = Duration::from_secs(5);

/// The key of this manager's certificate, out of a locked directory.
pub(crate) fn private_key(state_dir: &Path, unlock: &UnlockKey) -> Result<PrivateKey, SealError> {
    let keyring = Keyring::open(state_dir, Some(unlock.clone()))?;
    PrivateKey::from_der(keyring.deposit()).map_err(|error| SealError::BadKey {
        path: state_dir.to_owned(),
        reason: error.to_string(),
    })
}

/// Follows the state until `stop`.
pub(crate) async fn run(
    home: Home,
    live: LiveCredentials,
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
            if let Err(error) = follow(&home, &live, &raft, &lock).await {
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
async fn follow(home: &Home, live: &LiveCredentials, raft: &RaftHandle, wanted: &Autolock) -> io::Result<()> {
    let before = raft.autolock().await;
    let credentials = live.load();
    if wanted.generation > before.generation && wanted.key.is_none() {
        home.folder.write_key(&credentials).map_err(io::Error::other)?;
    }
    // The lock holds even where sealing anew has to be tried again.
    let rekeyed = raft.rekey(wanted, &credentials.key().to_der()).await;
    if raft.autolock().await.key.is_some() {
        home.folder.remove_key(Role::Manager).map_err(io::Error::other)?;
    }
    rekeyed
}
