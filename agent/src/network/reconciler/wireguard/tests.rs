//! Tests which public key the node advertises, from agent startup until the last encrypted network is
//! removed.

use std::sync::Arc;
use std::time::Duration;

use shoal_proto::time::Timestamp;
use tokio::sync::watch::Receiver;

use super::{WireguardReconciler, WireguardStatus};
use crate::network::kernel::fake::FakeKernel;
use crate::network::model::view::{TrafficEncryption, View};
use crate::network::testing::{network, view};
use crate::network::wireguard::Keyring;

const TIMEOUT: Duration = Duration::from_secs(10);

fn view_with(encryption: TrafficEncryption) -> Arc<View> {
    let mut view = view(2, 1);
    view.networks
        .get_mut(&network(1))
        .expect("the network exists")
        .encryption = encryption;
    Arc::new(view)
}

async fn wait_for(
    status: &mut Receiver<WireguardStatus>,
    predicate: impl FnMut(&WireguardStatus) -> bool,
) -> WireguardStatus {
    let waited = tokio::time::timeout(TIMEOUT, status.wait_for(predicate)).await;
    waited
        .expect("the status matches before the timeout")
        .expect("the reconciler is running")
        .clone()
}

#[tokio::test]
async fn advertises_the_stored_key_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("keys");
    let kernel = || Arc::new(FakeKernel::default());
    assert_eq!(
        WireguardReconciler::start(kernel(), path.clone())
            .status()
            .borrow()
            .key,
        None
    );
    let before = Keyring::open(path.clone(), Timestamp::from_ms(1))
        .unwrap()
        .newest();
    let reconciler = WireguardReconciler::start(kernel(), path);
    assert_eq!(reconciler.status().borrow().key, Some(before));
}

#[tokio::test]
async fn key_survives_failures_until_the_last_network_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("keys");
    let kernel = Arc::new(FakeKernel::default());
    let reconciler = WireguardReconciler::start(Arc::clone(&kernel) as _, path.clone());
    let mut status = reconciler.status();
    reconciler.set_view(&view_with(TrafficEncryption::Encrypted));
    let key = wait_for(&mut status, |status| {
        status.key.is_some() && status.backend.is_some()
    })
    .await
    .key;
    kernel.fail_ops(&["wireguard"]);
    let refused = wait_for(&mut status, |status| status.problem.is_some()).await;
    assert_eq!((refused.key, refused.backend), (key, None));
    kernel.fail_ops(&[]);
    wait_for(&mut status, |status| {
        status.problem.is_none() && status.key == key
    })
    .await;
    reconciler.set_view(&view_with(TrafficEncryption::Plaintext));
    let ended = wait_for(&mut status, |status| status.cleared).await;
    assert_eq!((ended.key, ended.backend), (None, None));
    assert!(!path.exists(), "the unused key file was not deleted");
}
