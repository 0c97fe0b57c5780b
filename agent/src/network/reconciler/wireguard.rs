//! WireGuard reconciler. While the view (the cluster's network state, as the managers send it) calls for
//! encryption, it generates and rotates the node's key and keeps the device and its peers configured. It polls every
//! second, because WireGuard sends no change notifications.
//!
//! A new key is first reported to the managers. The device switches to it only when it comes back in the view, which
//! is also when the peers learn it.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use ipnet::IpNet;
use shoal_proto::net::overlay::{ENCRYPTED_PREFIX_MAX, WIREGUARD_PORT};
use shoal_proto::net::wireguard_key::WireGuardKey;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::channel::send_if_changed;
use crate::clock;
use crate::network::kernel::Kernel;
use crate::network::model::repairs::record_repair;
use crate::network::model::view::{self, View};
use crate::network::wireguard::{
    KeyError, Keyring, PeerConfig, WireguardConfig, WireguardOutcome, WireguardStatus,
};

/// Interval between reconcile passes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The state that the reconciler works towards.
#[derive(Debug, Clone, Default)]
enum WireguardTarget {
    /// No view has arrived yet, so the device is left unchanged.
    #[default]
    Nothing,
    /// Apply this view.
    View(Arc<View>),
    /// Remove the device and the keys.
    Clear,
}

/// Handle to the WireGuard reconciler, which stops on drop. The device stays, so traffic continues.
#[derive(Debug)]
pub struct WireguardReconciler {
    target: watch::Sender<WireguardTarget>,
    status: watch::Receiver<WireguardStatus>,
    _task: AbortOnDropHandle<()>,
}

impl WireguardReconciler {
    /// Spawns the reconciler without a view. `keys` is the path of the key file. Requires a tokio runtime.
    pub fn start(kernel: Arc<dyn Kernel>, keys: PathBuf) -> Self {
        let (target, target_rx) = watch::channel(WireguardTarget::default());
        // A restarted agent must advertise its previous key immediately. Otherwise the other nodes would
        // remove it as a peer.
        let (status_tx, status) = watch::channel(WireguardStatus {
            key: Keyring::stored_public_key(&keys),
            ..WireguardStatus::default()
        });
        let reconcile_loop = WireguardLoop {
            kernel,
            path: keys,
            keys: None,
            last_applied: None,
            status: status_tx,
        };
        let _task = AbortOnDropHandle::new(tokio::spawn(reconcile_loop.run(target_rx)));
        Self {
            target,
            status,
            _task,
        }
    }

    /// Sets the view to apply.
    pub fn set_view(&self, view: &Arc<View>) {
        self.target.send_replace(WireguardTarget::View(Arc::clone(view)));
    }

    /// Starts removing the device and the keys.
    pub fn clear(&self) {
        self.target.send_replace(WireguardTarget::Clear);
    }

    /// Subscribes to the reconciler's status.
    pub fn status(&self) -> watch::Receiver<WireguardStatus> {
        self.status.clone()
    }
}

/// The state of the background task behind a `WireguardReconciler`.
struct WireguardLoop {
    kernel: Arc<dyn Kernel>,
    /// Path of the key file.
    path: PathBuf,
    keys: Option<Keyring>,
    /// The configuration of the last pass, if it succeeded.
    last_applied: Option<WireguardConfig>,
    status: watch::Sender<WireguardStatus>,
}

impl WireguardLoop {
    async fn run(mut self, mut target: watch::Receiver<WireguardTarget>) {
        loop {
            let current = target.borrow_and_update().clone();
            if let Some(status) = self.reconcile(&current).await {
                self.publish(status);
            }
            // There is no need to poll while WireGuard is unused.
            let idle = matches!(current, WireguardTarget::Nothing) || self.status.borrow().cleared;
            let pause = if idle { Duration::MAX } else { POLL_INTERVAL };
            // The inner error means that the handle was dropped.
            if let Ok(Err(_)) = tokio::time::timeout(pause, target.changed()).await {
                return;
            }
        }
    }

    /// Runs one pass and returns the new status, or `None` if no view has arrived yet.
    async fn reconcile(&mut self, target: &WireguardTarget) -> Option<WireguardStatus> {
        let config = match target {
            WireguardTarget::Nothing => return None,
            WireguardTarget::View(view) if view::uses_wireguard(view) => self.config(view),
            WireguardTarget::View(_) | WireguardTarget::Clear => return Some(self.tear_down().await),
        };
        let outcome = match config {
            Ok(config) => {
                let last_applied = self.last_applied.as_ref();
                let outcome = self.kernel.sync_wireguard(Some(&config), last_applied).await;
                self.last_applied = outcome.problem.is_none().then_some(config);
                outcome
            }
            Err(error) => WireguardOutcome {
                problem: Some(format!("encryption: {error:#}")),
                ..WireguardOutcome::default()
            },
        };
        let mut repairs = self.status.borrow().repairs.clone();
        record_repair(&mut repairs, outcome.repaired.unwrap_or_default());
        Some(WireguardStatus {
            // Keep advertising the key after a failure. Otherwise every transient error would make the peers
            // remove and re-add this node.
            key: self.keys.as_ref().map(Keyring::newest),
            backend: outcome.backend,
            problem: outcome.problem,
            repairs,
            cleared: false,
        })
    }

    /// Removes the key file and the device.
    async fn tear_down(&mut self) -> WireguardStatus {
        let current = self.status.borrow().clone();
        if current.cleared {
            return current;
        }
        self.keys = None;
        self.last_applied = None;
        let deleted = Keyring::delete(&self.path).map_err(|error| error.to_string());
        let outcome = self.kernel.sync_wireguard(None, None).await;
        let problem = deleted.err().or(outcome.problem);
        WireguardStatus {
            cleared: problem.is_none(),
            problem,
            ..WireguardStatus::default()
        }
    }

    /// Builds the device's desired configuration, after loading and rotating the node's key if needed.
    fn config(&mut self, view: &View) -> anyhow::Result<WireguardConfig> {
        let local = view
            .local_peer()
            .context("this node has not been assigned a node number yet")?;
        let subnet = view.overlay.subnet;
        let address = local.number.wireguard_address_in(subnet).with_context(|| {
            format!("overlay subnet {subnet} is too small, it must be a /{ENCRYPTED_PREFIX_MAX} or larger")
        })?;
        let key_in_view = local.key;
        let keys = self.keys(key_in_view)?;
        // An address belongs to one peer. A host that has joined again shares it with its former node, whose id is lower.
        let owners = BTreeMap::from_iter(view::encrypted_peers(view).map(|(id, peer, _)| (peer.host, id)));
        let peers = view::encrypted_peers(view).filter_map(|(id, peer, address)| {
            let endpoint = SocketAddrV4::new(peer.host, WIREGUARD_PORT);
            let host = Some(peer.host).filter(|host| view::may_encrypt_to(view, peer) && owners[host] == id);
            Some((
                peer.key?,
                PeerConfig {
                    endpoint,
                    address,
                    host,
                },
            ))
        });
        Ok(WireguardConfig {
            key: keys.active(key_in_view),
            host: local.host,
            // WireGuard addresses take one half of the overlay subnet.
            address: IpNet::new_assert(address.into(), subnet.prefix() + 1),
            port: WIREGUARD_PORT,
            peers: peers.collect(),
        })
    }

    /// Returns the keyring, after loading it and rotating the key if needed.
    fn keys(&mut self, key_in_view: Option<WireGuardKey>) -> Result<&Keyring, KeyError> {
        let now = clock::wall();
        let mut keys = match self.keys.take() {
            Some(keys) => keys,
            None => Keyring::open(self.path.clone(), now)?,
        };
        let rotated = keys.rotate(key_in_view, now);
        // Keep the keyring even if the rotation failed.
        let keys = self.keys.insert(keys);
        rotated?;
        Ok(keys)
    }

    /// Publishes the status, and logs a new problem, key or backend.
    fn publish(&self, status: WireguardStatus) {
        let previous = send_if_changed(&self.status, status.clone());
        if status.problem != previous.problem
            && let Some(problem) = &status.problem
        {
            tracing::warn!("{problem}");
        }
        if status.key.is_some() && status.key != previous.key {
            tracing::info!("encryption: using a new WireGuard key");
        }
        if status.backend != previous.backend
            && let Some(backend) = status.backend
        {
            tracing::info!(?backend, "encryption: WireGuard backend selected");
        }
    }
}

#[cfg(test)]
mod tests;
