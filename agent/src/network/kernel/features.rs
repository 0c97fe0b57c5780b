//! Detects missing kernel features that cluster networking needs. The check runs at startup and repeats while
//! any feature is missing. Each is reported with its remedy and its impact.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::Kernel;
use crate::channel::send_if_changed;

/// Interval between checks while a feature is missing. A kernel module can be loaded at any time.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Impact of any missing nftables feature. The table is applied atomically, so all of its rules are lost.
const WITHOUT_RULES: &str = "DNS, virtual IPs, published ports, outbound traffic and network isolation do not work; tasks still \
     run, and tasks on the same node can reach each other by address";

/// An optional kernel feature that cluster networking uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KernelFeature {
    /// VXLAN, for the tunnel between nodes.
    Vxlan,
    /// Basic nftables support.
    Nftables,
    /// NAT chains in nftables.
    Nat,
    /// Conntrack marks in nftables.
    ConntrackMarks,
    /// `fib` address lookups in nftables.
    FibLookups,
    /// `numgen` maps in nftables, used to pick a task at random.
    Numgen,
    /// Policy routing by packet mark.
    PolicyRouting,
    /// The nftables `bridge` family, used to isolate bridge ports.
    BridgeFiltering,
    /// Kernel WireGuard, or a TUN device for userspace WireGuard.
    Wireguard,
}

impl KernelFeature {
    /// Returns whether every node needs this feature. The others are reported in more detail where they are
    /// used.
    pub const fn is_required(self) -> bool {
        !matches!(self, Self::BridgeFiltering | Self::Wireguard)
    }

    /// Returns the feature's name and how to enable it.
    const fn name(self) -> &'static str {
        match self {
            Self::Vxlan => "vxlan (modprobe vxlan)",
            Self::Nftables => "nftables (modprobe nf_tables), or nft 1.0.2 or newer is not installed",
            Self::Nat => "NAT in nftables (modprobe nft_chain_nat)",
            Self::ConntrackMarks => "conntrack marks in nftables (modprobe nft_ct)",
            Self::FibLookups => "address lookups in nftables (modprobe nft_fib_ipv4)",
            Self::Numgen => "numgen maps in nftables (modprobe nft_numgen)",
            Self::PolicyRouting => "policy routing (CONFIG_IP_MULTIPLE_TABLES)",
            Self::BridgeFiltering => "nftables for bridges (CONFIG_NF_TABLES_BRIDGE)",
            Self::Wireguard => "wireguard (modprobe wireguard), and no tun for userspace WireGuard",
        }
    }

    /// Describes the impact of running without this feature.
    const fn impact(self) -> &'static str {
        match self {
            Self::Vxlan => {
                "tasks on other nodes are unreachable; tasks on this node can still reach each other and \
                 external hosts"
            }
            Self::Nftables | Self::Nat | Self::ConntrackMarks | Self::FibLookups | Self::Numgen => {
                WITHOUT_RULES
            }
            Self::PolicyRouting => {
                "external clients that connect through another node get no response from tasks on this \
                 node; everything else works"
            }
            Self::BridgeFiltering => {
                "while the agent is not running, new tasks can bypass the rules to reach other tasks on \
                 this node; everything else works"
            }
            Self::Wireguard => {
                "this node cannot exchange encrypted traffic with other nodes; unencrypted traffic works"
            }
        }
    }
}

impl fmt::Display for KernelFeature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "this kernel has no {}: {}", self.name(), self.impact())
    }
}

/// Monitors the kernel for missing features until it is dropped.
#[derive(Debug)]
pub struct FeatureMonitor {
    /// The features that are currently missing.
    pub missing: watch::Receiver<BTreeSet<KernelFeature>>,
    _task: AbortOnDropHandle<()>,
}

impl FeatureMonitor {
    /// Starts the checks in the background. Requires a tokio runtime.
    pub fn start(kernel: Arc<dyn Kernel>) -> Self {
        Self::start_with_interval(kernel, RECHECK_INTERVAL)
    }

    fn start_with_interval(kernel: Arc<dyn Kernel>, interval: Duration) -> Self {
        let (sender, missing) = watch::channel(BTreeSet::new());
        Self {
            missing,
            _task: AbortOnDropHandle::new(tokio::spawn(monitor(kernel, sender, interval))),
        }
    }

    /// Returns a message for each missing required feature.
    pub fn problems(&self) -> Vec<String> {
        self.messages(KernelFeature::is_required)
    }

    /// Returns a message for each missing optional feature.
    pub fn limitations(&self) -> Vec<String> {
        self.messages(|feature| !feature.is_required())
    }

    fn messages(&self, include: impl Fn(KernelFeature) -> bool) -> Vec<String> {
        let missing = self.missing.borrow();
        let selected = missing.iter().filter(|feature| include(**feature));
        selected.map(ToString::to_string).collect()
    }
}

async fn monitor(
    kernel: Arc<dyn Kernel>,
    sender: watch::Sender<BTreeSet<KernelFeature>>,
    interval: Duration,
) {
    loop {
        let missing = kernel.missing_features().await;
        let none_missing = missing.is_empty();
        for feature in missing.difference(&sender.borrow()) {
            tracing::warn!("{feature}");
        }
        send_if_changed(&sender, missing);
        if none_missing {
            // Keep the sender alive, so that receivers do not mistake a closed channel for a change.
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(interval).await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::{FeatureMonitor, KernelFeature};
    use crate::network::kernel::fake::FakeKernel;

    #[tokio::test]
    async fn reports_missing_features_until_they_appear() {
        let kernel = Arc::new(FakeKernel::default());
        kernel.set_missing_features(&[
            KernelFeature::Vxlan,
            KernelFeature::ConntrackMarks,
            KernelFeature::Wireguard,
        ]);
        let mut monitor = FeatureMonitor::start_with_interval(kernel.clone(), Duration::from_millis(5));
        monitor
            .missing
            .changed()
            .await
            .expect("the monitor probes the kernel");
        let problems = monitor.problems();
        assert_eq!(problems.len(), 2, "{problems:?}");
        assert_eq!(
            problems[0],
            "this kernel has no vxlan (modprobe vxlan): tasks on other nodes are unreachable; tasks on \
             this node can still reach each other and external hosts"
        );
        assert!(problems[1].contains("nft_ct"), "{problems:?}");
        let limitations = monitor.limitations();
        assert!(
            limitations.len() == 1 && limitations[0].ends_with("unencrypted traffic works"),
            "{limitations:?}"
        );
        kernel.set_missing_features(&[]);
        monitor
            .missing
            .changed()
            .await
            .expect("the monitor probes the kernel again");
        assert!(monitor.problems().is_empty() && monitor.limitations().is_empty());
    }
}
