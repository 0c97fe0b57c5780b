//! WireGuard reconciler. While the view contains an encrypted network, it generates and rotates the node's
//! key and keeps the device and its peers configured. It polls every second, because WireGuard sends no
//! change notifications.

use std::net::SocketAddrV4;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use shoal_proto::overlay::{SEALED_PREFIX_MAX, WIREGUARD_PORT};
use shoal_proto::tunnel_key::TunnelKey;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::{Keyring, Means, Peer, State, Wish};
use crate::clock;
use crate::network::kernel::Kernel;
use crate::network::mended::{Mended, record_repair};
use crate::network::model::Interface;
use crate::network::view::{self, View};

/// Interval between reconcile passes.
const LOOK_MS: u64 = 1_000;

/// The state that the reconciler works towards.
#[derive(Debug, Clone, Default)]
enum Shown {
    /// No view has arrived yet, so the device is left unchanged.
    #[default]
    Nothing,
    /// Apply this view.
    View(Arc<View>),
    /// Remove the device and the keys.
    Clear,
}

/// Status of the WireGuard reconciler.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Told {
    /// The public key to advertise to the cluster, or `None` if the node does not use WireGuard.
    pub key: Option<TunnelKey>,
    /// The backend in use, or `None` if WireGuard is not running.
    pub means: Option<Means>,
    /// The error from the last pass, if it failed.
    pub problem: Option<String>,
    /// Recent repairs of the WireGuard device, oldest first.
    pub repairs: Vec<Mended>,
    /// Whether the device and the keys have been removed.
    pub cleared: bool,
}

/// Handle to the WireGuard reconciler, which stops on drop. The device stays, so traffic continues.
#[derive(Debug)]
pub struct Sealing {
    shown: watch::Sender<Shown>,
    told: watch::Receiver<Told>,
    job: JoinHandle<()>,
}

impl Sealing {
    /// Spawns the reconciler without a view. `keys` is the path of the key file. Requires a tokio runtime.
    #[must_use]
    pub fn start(kernel: Arc<dyn Kernel>, keys: PathBuf) -> Self {
        let (shown, seen) = watch::channel(Shown::default());
        // A restarted agent must advertise its previous key immediately. Otherwise the other nodes would
        // remove it as a peer.
        let (told_to, told) = watch::channel(Told {
            key: Keyring::told(&keys),
            ..Told::default()
        });
        let work = Work {
            kernel,
            path: keys,
            keys: None,
            before: None,
            told: told_to,
        };
        let job = tokio::spawn(work.run(seen));
        Self { shown, told, job }
    }

    /// Sets the view to apply.
    pub fn show(&self, view: &Arc<View>) {
        self.shown.send_replace(Shown::View(Arc::clone(view)));
    }

    /// Starts removing the device and the keys.
    pub fn clear(&self) {
        self.shown.send_replace(Shown::Clear);
    }

    /// Subscribes to the reconciler's status.
    #[must_use]
    pub fn told(&self) -> watch::Receiver<Told> {
        self.told.clone()
    }
}

impl Drop for Sealing {
    fn drop(&mut self) {
        self.job.abort();
    }
}

struct Work {
    kernel: Arc<dyn Kernel>,
    path: PathBuf,
    keys: Option<Keyring>,
    /// The configuration of the last pass, if it succeeded.
    before: Option<Wish>,
    told: watch::Sender<Told>,
}

impl Work {
    async fn run(mut self, mut shown: watch::Receiver<Shown>) {
        loop {
            let now = shown.borrow_and_update().clone();
            let told = self.round(&now).await;
            if let Some(told) = told {
                self.tell(told);
            }
            // There is no need to poll while WireGuard is unused.
            let idle = matches!(now, Shown::Nothing) || self.told.borrow().cleared;
            let pause = if idle {
                Duration::MAX
            } else {
                Duration::from_millis(LOOK_MS)
            };
            if let Ok(Err(_)) = tokio::time::timeout(pause, shown.changed()).await {
                return;
            }
        }
    }

    async fn round(&mut self, shown: &Shown) -> Option<Told> {
        let wish = match shown {
            Shown::Nothing => return None,
            Shown::View(view) if view::seals(view) => self.wish(view),
            Shown::View(_) | Shown::Clear => return Some(self.end().await),
        };
        let State {
            means,
            problem,
            repaired,
        } = match wish {
            Ok(wish) => {
                let state = self.kernel.seal(Some(&wish), self.before.as_ref()).await;
                self.before = state.problem.is_none().then_some(wish);
                state
            }
            Err(problem) => State {
                problem: Some(problem),
                ..State::default()
            },
        };
        let mut repairs = self.told.borrow().repairs.clone();
        record_repair(&mut repairs, repaired.unwrap_or_default());
        Some(Told {
            // Keep advertising the key after a failure. Otherwise every transient error would make the peers
            // remove and re-add this node.
            key: self.keys.as_ref().map(Keyring::newest),
            means,
            problem,
            repairs,
            cleared: false,
        })
    }

    /// Removes the key file and the device.
    async fn end(&mut self) -> Told {
        let is = self.told.borrow().clone();
        if is.cleared {
            return is;
        }
        (self.keys, self.before) = (None, None);
        let forgotten = Keyring::forget(&self.path).map_err(|error| error.to_string());
        let state = self.kernel.seal(None, None).await;
        let problem = forgotten.err().or(state.problem);
        Told {
            key: None,
            means: None,
            repairs: Vec::new(),
            cleared: problem.is_none(),
            problem,
        }
    }

    fn wish(&mut self, view: &View) -> Result<Wish, String> {
        let this = view
            .this()
            .ok_or("encrypted networks: this node has no number yet")?;
        let subnet = view.overlay.subnet;
        let address = this.number.sealed_address_in(subnet).ok_or_else(|| {
            format!("encrypted networks: overlay subnet {subnet} is too small, it must be a /{SEALED_PREFIX_MAX} or larger")
        })?;
        let told = this.key;
        let keys = self.keys(told)?;
        let peers = view::sealed_others(view).filter_map(|(_, peer, address)| {
            let endpoint = SocketAddrV4::new(peer.host, WIREGUARD_PORT);
            Some((peer.key?, Peer { endpoint, address }))
        });
        Ok(Wish {
            key: keys.in_force(told),
            host: this.host,
            address: Interface {
                address: address.into(),
                length: subnet.prefix() + 1,
            },
            port: WIREGUARD_PORT,
            peers: peers.collect(),
        })
    }

    /// Returns the keyring, after loading it and rotating the key if needed.
    fn keys(&mut self, told: Option<TunnelKey>) -> Result<&Keyring, String> {
        let now = clock::wall();
        let words = |error: &dyn std::error::Error| {
            let why = error.source().map(|why| format!(": {why}")).unwrap_or_default();
            format!("encrypted networks: {error}{why}")
        };
        let mut keys = match self.keys.take() {
            Some(keys) => keys,
            None => Keyring::open(self.path.clone(), now).map_err(|error| words(&error))?,
        };
        let turned = keys.turn(told, now);
        let keys = self.keys.insert(keys);
        turned.map_err(|error| words(&error))?;
        Ok(keys)
    }

    fn tell(&self, now: Told) {
        self.told.send_if_modified(|told| {
            if let Some(problem) = now.problem.as_ref().filter(|_| told.problem != now.problem) {
                tracing::warn!("{problem}");
            }
            if now.key.is_some() && now.key != told.key {
                tracing::info!("encrypted networks: this node seals with a new key");
            }
            if let Some(means) = now.means.filter(|_| now.means != told.means) {
                tracing::info!("encrypted networks: sealed by the {}", means.name());
            }
            let changed = *told != now;
            *told = now;
            changed
        });
    }
}

#[cfg(test)]
#[path = "keep_test.rs"]
mod tests;
