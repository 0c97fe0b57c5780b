//! The DNS server. For each new network view it rebuilds the name tables and keeps one listener open on each
//! gateway address. Listeners that fail to open are retried.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval};

use super::PORT;
use super::desk::{Desk, Known, OwnResolvers};
use super::door::{Door, connections};
use super::forward::Forwarder;
use super::kept;
use super::limits::Places;
use super::names::Names;
use super::resolvers::RESOLV_CONF;
use crate::network::view::{View, carried};

/// Interval between attempts to open a listener.
const RETRY_S: u64 = 2;

/// The DNS server's listen port and upstream settings.
#[derive(Debug, Clone)]
pub struct Config {
    /// The port to listen on at each gateway address.
    pub port: u16,
    /// The file that lists the host's resolvers.
    pub resolv_conf: PathBuf,
    /// The port of the upstream resolvers. It is 53 except in tests.
    pub resolver_port: u16,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            port: PORT,
            resolv_conf: RESOLV_CONF.into(),
            resolver_port: 53,
        }
    }
}

/// The error message for each gateway that has no working listener.
pub type Problems = BTreeMap<Ipv4Addr, String>;

/// The node's DNS server, which runs until it is dropped.
#[derive(Debug)]
pub struct Dns {
    desk: Arc<Desk>,
    views: watch::Sender<Option<Arc<View>>>,
    problems: watch::Receiver<Problems>,
    job: JoinHandle<()>,
}

impl Dns {
    /// Spawns the server on the current tokio runtime. It has no listeners until the first view arrives.
    #[must_use]
    pub fn start(config: Config) -> Self {
        let (views, shown) = watch::channel(None);
        let (said, problems) = watch::channel(Problems::new());
        let forwarder = Forwarder::new(config.resolv_conf, config.resolver_port);
        let desk = Arc::new(Desk::new(forwarder));
        let doors = Doors {
            port: config.port,
            desk: Arc::clone(&desk),
            connections: connections(),
            wanted: BTreeSet::new(),
            open: BTreeMap::new(),
            problems: said,
        };
        Self {
            desk,
            views,
            problems,
            job: tokio::spawn(doors.run(shown)),
        }
    }

    /// Sets the view to serve. Local tasks that accept no connections must already be marked as not ready in
    /// it. If several views arrive during a rebuild of the tables, only the last is used.
    pub fn show(&self, view: Arc<View>) {
        self.views.send_replace(Some(view));
    }

    /// Sets the containers' custom upstream resolvers.
    pub fn ask_for(&self, own: OwnResolvers) {
        self.desk.ask_for(own);
    }

    /// Closes all listeners. Called when the node leaves its cluster.
    pub fn clear(&self) {
        self.views.send_replace(None);
    }

    /// Subscribes to the listener errors.
    #[must_use]
    pub fn problems(&self) -> watch::Receiver<Problems> {
        self.problems.clone()
    }
}

impl Drop for Dns {
    fn drop(&mut self) {
        self.job.abort();
    }
}

struct Doors {
    port: u16,
    desk: Arc<Desk>,
    connections: Arc<Places>,
    wanted: BTreeSet<Ipv4Addr>,
    open: BTreeMap<Ipv4Addr, Door>,
    problems: watch::Sender<Problems>,
}

impl Doors {
    async fn run(mut self, mut shown: watch::Receiver<Option<Arc<View>>>) {
        let mut again = interval(Duration::from_secs(RETRY_S));
        again.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                changed = shown.changed() => {
                    let Ok(()) = changed else { return };
                    let view = shown.borrow_and_update().clone();
                    match view {
                        Some(view) => self.take(view).await,
                        None => self.wanted.clear(),
                    }
                    self.open_doors();
                    kept::forget_untaken();
                }
                _ = again.tick() => self.open_doors(),
            }
        }
    }

    async fn take(&mut self, view: Arc<View>) {
        self.wanted = gateways(&view);
        let gateways = Arc::new(self.wanted.clone());
        // Building the tables takes milliseconds with thousands of tasks, so run it on a blocking thread.
        let names = tokio::task::spawn_blocking(move || Names::of(&view)).await;
        match names {
            Ok(names) => self.desk.know(Known {
                names: Arc::new(names),
                gateways,
            }),
            Err(error) => tracing::error!(%error, "names stay as they were"),
        }
    }

    fn open_doors(&mut self) {
        self.open.retain(|gateway, _| {
            let stays = self.wanted.contains(gateway);
            if !stays {
                kept::forget(*gateway);
            }
            stays
        });
        let mut problems = Problems::new();
        for gateway in &self.wanted {
            if self.open.contains_key(gateway) {
                continue;
            }
            match Door::open(*gateway, self.port, &self.desk, &self.connections) {
                Ok(door) => {
                    self.open.insert(*gateway, door);
                }
                Err(error) => {
                    problems.insert(*gateway, error.to_string());
                }
            }
        }
        self.say(problems);
    }

    /// Publishes the listener errors, and logs those that are new.
    fn say(&self, problems: Problems) {
        self.problems.send_if_modified(|said| {
            for (gateway, problem) in &problems {
                if said.get(gateway) != Some(problem) {
                    tracing::warn!("{problem}");
                }
            }
            let differs = *said != problems;
            *said = problems;
            differs
        });
    }
}

/// Returns this node's gateway on each of its networks: the first address of its block.
fn gateways(view: &View) -> BTreeSet<Ipv4Addr> {
    let blocks = carried(view).filter_map(|(_, network)| network.blocks.get(&view.node));
    blocks.map(|block| block.first()).collect()
}

#[cfg(test)]
#[path = "doors_test.rs"]
mod tests;
