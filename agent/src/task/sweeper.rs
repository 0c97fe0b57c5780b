//! Garbage collection of resources that no task needs. Secret and config files are removed immediately, and
//! Engine networks after a grace period. Networks without the cluster's label are never touched.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use shoal_proto::id::{ClusterId, NetworkId, TaskId};
use shoal_proto::time::Timestamp;

use crate::engine::{Engine, EngineError, Refusal};
use crate::secrets::SecretFiles;

/// How long an unused network is kept.
pub const NETWORK_GRACE_MS: u64 = 30_000;
/// The same on a node of a Docker Swarm, which needs the name when a migration is undone.
const SWARM_GRACE_MS: u64 = 500;
/// Interval between scans for unused networks.
const NETWORK_PERIOD_MS: u64 = 10_000;
const URGENT_PERIOD_MS: u64 = 200;

/// Removes unused secret files, config files and networks.
pub struct Sweeper {
    engine: Arc<dyn Engine>,
    files: SecretFiles,
    cluster: ClusterId,
    /// The tasks whose files the last successful sweep kept. `None` before the first one.
    tasks_with_files: Option<BTreeSet<TaskId>>,
    last_network_scan: Timestamp,
    /// The networks that were needed at the last sweep.
    needed: BTreeSet<NetworkId>,
    /// Whether the last scan found an unused network on a node of a Docker Swarm.
    is_urgent: Arc<AtomicBool>,
    /// When each network was first seen unused, by name.
    unused_since: Arc<Mutex<BTreeMap<String, Timestamp>>>,
    grace_ms: u64,
    /// Whether the last scan found no network of the cluster.
    no_networks: Arc<AtomicBool>,
}

impl Sweeper {
    /// Creates a sweeper for the resources of `cluster`.
    pub fn new(engine: Arc<dyn Engine>, files: SecretFiles, cluster: ClusterId) -> Self {
        let unused_since = Arc::default();
        Self {
            engine,
            files,
            cluster,
            tasks_with_files: None,
            last_network_scan: Timestamp::ZERO,
            needed: BTreeSet::new(),
            is_urgent: Arc::default(),
            unused_since,
            grace_ms: NETWORK_GRACE_MS,
            no_networks: Arc::default(),
        }
    }

    /// Disables the grace period, for when the node leaves the cluster.
    pub fn skip_grace_period(&mut self) {
        self.grace_ms = 0;
        self.last_network_scan = Timestamp::ZERO;
    }

    /// Returns whether all files and networks have been removed.
    pub fn is_done(&self) -> bool {
        self.tasks_with_files.as_ref().is_some_and(BTreeSet::is_empty)
            && self.no_networks.load(Ordering::Relaxed)
    }

    /// Removes the files of tasks that are not in `tasks`. If a scan is due, also removes expired networks
    /// that are not in `networks`, in the background.
    pub fn sweep(
        &mut self,
        tasks: &BTreeSet<TaskId>,
        networks: impl Iterator<Item = NetworkId>,
        now: Timestamp,
    ) {
        if self.tasks_with_files.as_ref() != Some(tasks) {
            match self.files.sweep(tasks) {
                Ok(_) => self.tasks_with_files = Some(tasks.clone()),
                Err(error) => tracing::error!(%error, "failed to remove files of terminated tasks"),
            }
        }
        // Without a grace period, the node is leaving.
        let is_urgent = self.grace_ms == 0 || self.is_urgent.load(Ordering::Relaxed);
        let period_ms = if is_urgent {
            URGENT_PERIOD_MS
        } else {
            NETWORK_PERIOD_MS
        };
        let before = std::mem::replace(&mut self.needed, networks.collect());
        if now.ms_since(self.last_network_scan) >= period_ms || !before.is_subset(&self.needed) {
            self.last_network_scan = now;
            self.sweep_networks(self.needed.iter().map(ToString::to_string).collect(), now);
        }
    }

    /// Scans the cluster's Engine networks in the background, and removes those that have been missing from
    /// `needed_ids` for the grace period.
    fn sweep_networks(&self, needed_ids: BTreeSet<String>, now: Timestamp) {
        let engine = Arc::clone(&self.engine);
        let cluster = self.cluster;
        let grace_ms = self.grace_ms;
        let unused_since = Arc::clone(&self.unused_since);
        let no_networks = Arc::clone(&self.no_networks);
        let is_urgent = Arc::clone(&self.is_urgent);
        tokio::spawn(async move {
            let existing = match engine.networks(cluster).await {
                Ok(existing) => existing,
                // The node's health already shows an Engine that is down.
                Err(error) => {
                    return tracing::debug!(%error, "cannot list the networks to remove unused ones");
                }
            };
            no_networks.store(existing.is_empty(), Ordering::Relaxed);
            let unused = existing
                .into_iter()
                .filter(|network| !needed_ids.contains(&network.network));
            let unused: BTreeSet<String> = unused.map(|network| network.name).collect();
            let blocks_swarm = !unused.is_empty() && engine.info().await.is_ok_and(|info| info.is_in_swarm);
            is_urgent.store(blocks_swarm, Ordering::Relaxed);
            let grace_ms = if blocks_swarm {
                grace_ms.min(SWARM_GRACE_MS)
            } else {
                grace_ms
            };
            for name in expired(&unused_since, &unused, now, grace_ms) {
                match engine.remove_network(&name).await {
                    // Not worth a warning: a manually attached container still uses the network, or the
                    // Engine is unresponsive. The next scan retries.
                    Ok(()) | Err(EngineError::Conflict(_) | EngineError::Unreachable(_)) => {}
                    Err(error) if error.is(Refusal::NetworkInUse) => {}
                    Err(error) => tracing::warn!(name, %error, "failed to remove unused network"),
                }
            }
        });
    }
}

/// Updates `unused_since` and returns the unused networks with an expired grace period.
fn expired(
    unused_since: &Mutex<BTreeMap<String, Timestamp>>,
    unused: &BTreeSet<String>,
    now: Timestamp,
    grace_ms: u64,
) -> Vec<String> {
    let mut since = unused_since.lock().unwrap_or_else(PoisonError::into_inner);
    since.retain(|name, _| unused.contains(name));
    let expired = unused.iter().filter(|name| {
        let first = *since.entry((*name).clone()).or_insert(now);
        now.ms_since(first) >= grace_ms
    });
    expired.cloned().collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Mutex;

    use super::{NETWORK_GRACE_MS, expired};
    use crate::testing::at;

    #[test]
    fn network_grace_period_restarts_with_each_use() {
        let since = Mutex::default();
        let unused = BTreeSet::from(["front".to_owned()]);
        let expired =
            |unused: &BTreeSet<String>, s: u64| expired(&since, unused, at(s * 1_000), NETWORK_GRACE_MS);
        assert!(expired(&unused, 0).is_empty());
        assert!(expired(&unused, 29).is_empty());
        assert_eq!(expired(&unused, 30), ["front"]);
        assert!(
            expired(&BTreeSet::new(), 31).is_empty(),
            "a task uses the network"
        );
        assert!(expired(&unused, 32).is_empty());
        assert_eq!(expired(&unused, 62), ["front"]);
    }
}
