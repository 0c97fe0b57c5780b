//! The DNS server. For each new network view it rebuilds the name tables and keeps one listener open on each
//! gateway address. Listeners that fail to open are retried.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::task::AbortOnDropHandle;

use super::fd_store;
use super::forward::Forwarder;
use super::handler::{CustomResolvers, DnsHandler, DnsSnapshot};
use super::limits::ClientLimiter;
use super::listener::{DnsListener, connection_limiter};
use super::names::ClusterNames;
use super::resolvers::RESOLV_CONF;
use crate::channel::send_if_changed;
use crate::network::model::naming::DNS_PORT;
use crate::network::model::view::{View, local_networks};

/// Interval between attempts to open a listener.
const RETRY_INTERVAL_S: u64 = 2;

/// The DNS server's listen port and upstream settings.
#[derive(Debug, Clone)]
pub struct DnsServerConfig {
    /// The port to listen on at each gateway address.
    pub port: u16,
    /// The file that lists the host's resolvers.
    pub resolv_conf: PathBuf,
    /// The port of the upstream resolvers. It is 53 except in tests.
    pub resolver_port: u16,
}

impl Default for DnsServerConfig {
    fn default() -> Self {
        Self {
            port: DNS_PORT,
            resolv_conf: RESOLV_CONF.into(),
            resolver_port: 53,
        }
    }
}

/// The error message for each gateway that has no working listener.
pub type ListenerErrors = BTreeMap<Ipv4Addr, String>;

/// The node's DNS server, which runs until it is dropped.
#[derive(Debug)]
pub struct DnsServer {
    handler: Arc<DnsHandler>,
    views: watch::Sender<Option<Arc<View>>>,
    errors: watch::Receiver<ListenerErrors>,
    _task: AbortOnDropHandle<()>,
}

impl DnsServer {
    /// Spawns the server on the current tokio runtime. It has no listeners until the first view arrives.
    pub fn start(config: DnsServerConfig) -> Self {
        let (views, views_rx) = watch::channel(None);
        let (errors_tx, errors) = watch::channel(ListenerErrors::new());
        let forwarder = Forwarder::new(config.resolv_conf, config.resolver_port);
        let handler = Arc::new(DnsHandler::new(forwarder));
        let listeners = ListenerSet {
            port: config.port,
            handler: Arc::clone(&handler),
            connections: connection_limiter(),
            wanted: BTreeSet::new(),
            open: BTreeMap::new(),
            errors: errors_tx,
        };
        Self {
            handler,
            views,
            errors,
            _task: AbortOnDropHandle::new(tokio::spawn(listeners.run(views_rx))),
        }
    }

    /// Sets the view to serve. The caller must have marked the local tasks that accept no connections as not
    /// ready. If several views arrive during a rebuild of the tables, only the last is used.
    pub fn set_view(&self, view: Arc<View>) {
        self.views.send_replace(Some(view));
    }

    /// Sets the containers' custom upstream resolvers.
    pub fn set_custom_resolvers(&self, resolvers: CustomResolvers) {
        self.handler.set_custom_resolvers(resolvers);
    }

    /// Closes all listeners. Called when the node leaves its cluster.
    pub fn clear(&self) {
        self.views.send_replace(None);
    }

    /// Subscribes to the listener errors.
    pub fn problems(&self) -> watch::Receiver<ListenerErrors> {
        self.errors.clone()
    }
}

/// The state of the background task that keeps one listener open on each gateway.
struct ListenerSet {
    port: u16,
    handler: Arc<DnsHandler>,
    connections: Arc<ClientLimiter>,
    /// The gateways in the current view.
    wanted: BTreeSet<Ipv4Addr>,
    open: BTreeMap<Ipv4Addr, DnsListener>,
    errors: watch::Sender<ListenerErrors>,
}

impl ListenerSet {
    async fn run(mut self, mut views_rx: watch::Receiver<Option<Arc<View>>>) {
        let mut retry = interval(Duration::from_secs(RETRY_INTERVAL_S));
        retry.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                changed = views_rx.changed() => {
                    if changed.is_err() {
                        // The `DnsServer` was dropped.
                        return;
                    }
                    let view = views_rx.borrow_and_update().clone();
                    let close_delay = view.as_ref().map_or(Duration::ZERO, |_| fd_store::CLOSE_DELAY);
                    match view {
                        Some(view) => self.apply_view(view).await,
                        None => self.wanted.clear(),
                    }
                    fd_store::store().retain(&self.wanted);
                    self.sync_listeners(close_delay);
                }
                _ = retry.tick() => self.sync_listeners(fd_store::CLOSE_DELAY),
            }
        }
    }

    async fn apply_view(&mut self, view: Arc<View>) {
        self.wanted = gateways(&view);
        let gateways = Arc::new(self.wanted.clone());
        // Building the tables takes milliseconds with thousands of tasks, so run it on a blocking thread.
        let names = tokio::task::spawn_blocking(move || ClusterNames::from_view(&view)).await;
        match names {
            Ok(names) => self.handler.set_snapshot(DnsSnapshot {
                names: Arc::new(names),
                gateways,
            }),
            Err(error) => tracing::error!(%error, "failed to rebuild DNS records; keeping the previous ones"),
        }
    }

    /// Closes the listeners of removed gateways, opens the missing ones, and publishes the errors.
    fn sync_listeners(&mut self, close_delay: Duration) {
        self.open.retain(|gateway, _| self.wanted.contains(gateway));
        fd_store::store().close_removed(close_delay);
        let mut errors = ListenerErrors::new();
        for gateway in &self.wanted {
            if self.open.contains_key(gateway) {
                continue;
            }
            match DnsListener::open(*gateway, self.port, &self.handler, &self.connections) {
                Ok(listener) => _ = self.open.insert(*gateway, listener),
                Err(error) => {
                    let error = error.to_string();
                    if self.errors.borrow().get(gateway) != Some(&error) {
                        tracing::warn!("{error}");
                    }
                    errors.insert(*gateway, error);
                }
            }
        }
        send_if_changed(&self.errors, errors);
    }
}

/// Returns this node's gateway on each of its networks: the first address of the node's address block in that
/// network.
fn gateways(view: &View) -> BTreeSet<Ipv4Addr> {
    let blocks = local_networks(view).filter_map(|(_, network)| network.blocks.get(&view.node));
    blocks.map(|block| block.first()).collect()
}

#[cfg(test)]
mod tests;
