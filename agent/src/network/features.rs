//! Detects missing kernel features that cluster networking needs. The check runs at startup and repeats while
//! any feature is missing. Each is reported with its remedy and its impact.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::kernel::Kernel;

/// Interval between checks while a feature is missing. A kernel module can be loaded at any time.
const AGAIN: Duration = Duration::from_secs(60);

/// Impact of any missing nftables feature. The table is applied atomically, so all of its rules are lost.
const WITHOUT_RULES: &str = "names, virtual IPs, published ports and the way out do not work, and networks are not \
     kept apart; tasks run, and those of one node reach each other by address";

/// An optional kernel feature that cluster networking uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// VXLAN, for the tunnel between nodes.
    Vxlan,
    /// Basic nftables support.
    Nftables,
    /// NAT chains in nftables.
    Translation,
    /// Conntrack marks in nftables.
    Marks,
    /// `fib` address lookups in nftables.
    Lookups,
    /// `numgen` maps in nftables, used to pick a task at random.
    Chance,
    /// Policy routing by packet mark.
    PolicyRouting,
    /// The nftables `bridge` family, used to isolate bridge ports.
    Fence,
    /// Kernel WireGuard, or a TUN device for userspace WireGuard.
    Sealing,
}

impl Feature {
    /// Returns whether every node needs this feature. The others are reported in more detail where they are
    /// used.
    #[must_use]
    pub const fn is_needed(self) -> bool {
        !matches!(self, Self::Fence | Self::Sealing)
    }

    /// Returns the feature's name and how to enable it.
    const fn name(self) -> &'static str {
        match self {
            Self::Vxlan => "vxlan (modprobe vxlan)",
            Self::Nftables => "nftables (modprobe nf_tables), or this host no program nft of 1.0.6 or newer",
            Self::Translation => "address translation in nftables (modprobe nft_chain_nat)",
            Self::Marks => "marks of connections in nftables (modprobe nft_ct)",
            Self::Lookups => "address lookups in nftables (modprobe nft_fib_ipv4)",
            Self::Chance => "maps keyed by chance in nftables (modprobe nft_numgen)",
            Self::PolicyRouting => "policy routing (CONFIG_IP_MULTIPLE_TABLES)",
            Self::Fence => "nftables for bridges (CONFIG_NF_TABLES_BRIDGE)",
            Self::Sealing => {
                "wireguard (modprobe wireguard), and no tun for the program that would take its place"
            }
        }
    }

    /// Describes the impact of running without this feature.
    const fn without(self) -> &'static str {
        match self {
            Self::Vxlan => {
                "tasks of other nodes are out of reach; those of this node reach each other and the outside"
            }
            Self::Nftables | Self::Translation | Self::Marks | Self::Lookups | Self::Chance => WITHOUT_RULES,
            Self::PolicyRouting => {
                "clients from outside that call another node get no answer from tasks of this one; all else works"
            }
            Self::Fence => {
                "while no agent runs, new tasks reach others of their node past the rules; all else works"
            }
            Self::Sealing => "encrypted networks carry nothing from node to node here; all others work",
        }
    }
}

impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "this kernel has no {}: {}", self.name(), self.without())
    }
}

/// Monitors the kernel for missing features until it is dropped.
#[derive(Debug)]
pub struct Lacking {
    /// The features that are currently missing.
    pub found: watch::Receiver<BTreeSet<Feature>>,
    _looking: AbortOnDropHandle<()>,
}

impl Lacking {
    /// Starts the checks in the background. Requires a tokio runtime.
    #[must_use]
    pub fn start(kernel: Arc<dyn Kernel>) -> Self {
        Self::start_at_pace(kernel, AGAIN)
    }

    fn start_at_pace(kernel: Arc<dyn Kernel>, again: Duration) -> Self {
        let (told, found) = watch::channel(BTreeSet::new());
        Self {
            found,
            _looking: AbortOnDropHandle::new(tokio::spawn(look(kernel, told, again))),
        }
    }

    /// Returns a message for each missing required feature.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        self.told(Feature::is_needed)
    }

    /// Returns a message for each missing optional feature.
    #[must_use]
    pub fn rest(&self) -> Vec<String> {
        self.told(|feature| !feature.is_needed())
    }

    fn told(&self, is_meant: impl Fn(Feature) -> bool) -> Vec<String> {
        let found = self.found.borrow();
        let meant = found.iter().filter(|feature| is_meant(**feature));
        meant.map(ToString::to_string).collect()
    }
}

async fn look(kernel: Arc<dyn Kernel>, told: watch::Sender<BTreeSet<Feature>>, again: Duration) {
    loop {
        let lacking = kernel.lacking().await;
        let is_whole = lacking.is_empty();
        for feature in lacking.difference(&told.borrow()) {
            tracing::warn!("{feature}");
        }
        told.send_if_modified(|known| {
            let differs = *known != lacking;
            *known = lacking;
            differs
        });
        if is_whole {
            // Keep the sender alive, so that receivers do not mistake a closed channel for a change.
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(again).await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::{Feature, Lacking};
    use crate::network::kernel::fake::FakeKernel;

    #[tokio::test]
    async fn each_thing_that_is_missing_is_named_with_what_works_without_until_it_is_there() {
        let kernel = Arc::new(FakeKernel::default());
        kernel.lack(&[Feature::Vxlan, Feature::Marks, Feature::Sealing]);
        let mut lacking = Lacking::start_at_pace(kernel.clone(), Duration::from_millis(5));
        lacking.found.changed().await.expect("it looks");
        let problems = lacking.problems();
        assert_eq!(problems.len(), 2, "{problems:?}");
        assert_eq!(
            problems[0],
            "this kernel has no vxlan (modprobe vxlan): tasks of other nodes are out of reach; those of this node \
             reach each other and the outside"
        );
        assert!(problems[1].contains("nft_ct"), "{problems:?}");
        let rest = lacking.rest();
        assert!(
            rest.len() == 1 && rest[0].ends_with("all others work"),
            "{rest:?}"
        );
        kernel.lack(&[]);
        lacking.found.changed().await.expect("it looks again");
        assert!(lacking.problems().is_empty() && lacking.rest().is_empty());
    }
}
