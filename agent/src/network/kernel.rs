//! Interface to the kernel's networking state.
//!
//! The `Kernel` trait reads the state into the types of `model`, applies operations, and reports changes as
//! events. It does not decide the desired state. `LinuxKernel` is the real implementation, and `FakeKernel`
//! is an in-memory one for tests.
//!
//! | State | Mechanism on Linux |
//! | --- | --- |
//! | Devices, addresses, neighbours, routes, routing rules | rtnetlink |
//! | nftables tables | The `nft` program; nfnetlink for change events |
//! | Tracked connections | ctnetlink |
//! | Sysctls | `/proc/sys` |
//! | WireGuard | Generic netlink, or the control socket of the userspace process |

mod conntrack;
#[cfg(feature = "fake")]
pub mod fake;
mod feature_probe;
pub mod features;
mod inspect;
mod links;
pub mod linux;
mod messages;
mod nfnetlink;
pub mod nft;
mod nft_watch;
mod route_socket;
mod sysctl;
pub mod userspace;
mod watch;
mod wireguard_device;
mod wireguard_netlink;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use async_trait::async_trait;
use futures::future::join_all;
use ipnet::IpNet;

use tokio::sync::mpsc;

use self::features::KernelFeature;
use crate::network::firewall::{AllowRules, FirewallStatus};
use crate::network::host::command::CommandError;
use crate::network::model::{Mac, NetworkOp, ObservedNetworkState, RoutingRule, TunnelKind, TunnelRoute};
use crate::network::probe::Probes;
use crate::network::wireguard::{WireguardConfig, WireguardOutcome};

/// Maximum number of operations in flight at once.
const CONCURRENT_OPS_MAX: usize = 64;

/// Failure to read or change kernel state.
#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    /// A netlink socket cannot be opened.
    #[error("cannot open a netlink socket (the agent requires root and a Linux kernel)")]
    Open(#[source] std::io::Error),
    /// The described netlink request failed.
    #[error("netlink request failed: {0}")]
    Netlink(String, #[source] std::io::Error),
    /// The kernel was built without this feature, or its module is missing.
    #[error("{0}")]
    MissingFeature(KernelFeature),
    /// The sysctl at this path below `/proc/sys` cannot be read or written.
    #[error("cannot access sysctl {0}")]
    Sysctl(String, #[source] std::io::Error),
    #[error("conntrack request failed")]
    Conntrack(#[source] std::io::Error),
    /// `nft` cannot be run.
    #[error("cannot run nft (nftables 1.0.2 or newer is required)")]
    NftMissing(#[source] std::io::Error),
    /// `nft` exited with this error output.
    #[error("nft failed: {0}")]
    Nft(String),
    /// `nft` timed out.
    #[error(transparent)]
    NftTimeout(CommandError),
    /// The output of `nft` cannot be parsed.
    #[error("cannot parse nft output: {0}")]
    NftParse(String),
    /// An object that an operation depends on does not exist.
    #[error("{0} not found")]
    Missing(String),
}

/// Notification that managed kernel state has changed or may have changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KernelEvent {
    /// A device or one of its addresses changed. A partial read with `inspect_links` is enough.
    Links,
    /// A container's veth device changed. Like `Links`, but the read is not urgent.
    ContainerLink,
    Added(KernelObject),
    Removed(KernelObject),
    /// Another program changed a managed nftables table.
    Ruleset,
    /// Forwarding was turned off, or the reverse path filter made strict, on the host or on a device.
    Sysctl,
    /// Events were lost.
    Overrun,
}

/// A managed object for which the kernel reports additions and removals.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KernelObject {
    /// A route through a tunnel.
    Route(TunnelRoute),
    Rule(RoutingRule),
    /// A permanent neighbour on a tunnel. Removal events carry no MAC address.
    Neighbour(TunnelKind, IpAddr, Option<Mac>),
    /// A forwarding database entry of a tunnel.
    Forwarding(TunnelKind, Mac, Ipv4Addr),
    Address(TunnelKind, IpNet),
}

impl KernelEvent {
    /// Returns whether the event agrees with `state`, as the notifications of the agent's own changes do.
    pub fn is_consistent_with(&self, state: &ObservedNetworkState) -> bool {
        match self {
            Self::Added(object) => object.exists_in(state),
            Self::Removed(object) => !object.exists_in(state),
            Self::Links | Self::ContainerLink | Self::Ruleset | Self::Sysctl | Self::Overrun => false,
        }
    }
}

impl KernelObject {
    fn exists_in(&self, state: &ObservedNetworkState) -> bool {
        match self {
            Self::Route(route) => state.routes.contains(route),
            Self::Rule(rule) => state.rules.contains(rule),
            Self::Neighbour(kind, address, mac) => {
                let known = state.tunnel(*kind).neighbours.get(address);
                known.is_some_and(|known| mac.is_none_or(|mac| mac == *known))
            }
            Self::Forwarding(kind, mac, host) => state.tunnel(*kind).forwarding.get(mac) == Some(host),
            Self::Address(kind, address) => state.tunnel(*kind).addresses.contains(address),
        }
    }
}

/// Selects the conntrack entries that must be deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StaleFlows {
    /// Tasks that accept no new connections. Only their UDP entries are deleted, so that those flows move to
    /// other tasks.
    pub draining: BTreeSet<IpAddr>,
    /// Tasks that are lost or no longer exist. Entries of all protocols are deleted.
    pub removed: BTreeSet<IpAddr>,
    /// Published UDP ports that have begun to serve. An entry from before has no DNAT, and a steady sender would keep it
    /// alive for ever.
    pub opened_udp_ports: BTreeSet<u16>,
}

/// Filter for the connections that reach tasks through published ports or routes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DnatFlows {
    /// The tasks' addresses.
    pub tasks: BTreeSet<IpAddr>,
    /// The cluster's subnets. A connection with both its source and original destination in them is internal
    /// and does not match.
    pub subnets: BTreeSet<IpNet>,
    /// If set, only the connections of ingress proxies match.
    pub proxies: Option<ProxyFlows>,
}

/// The connections of ingress proxies, which go from a node's own address straight to a routed port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxyFlows {
    pub sources: Vec<IpNet>,
    pub ports: BTreeSet<u16>,
}

/// Reads, changes and watches the networking state of a kernel.
#[async_trait]
pub trait Kernel: Send + Sync {
    /// Reads all managed state and the relevant host state. `host` is the address at which other nodes reach
    /// this one.
    ///
    /// Fails if any part cannot be read.
    async fn inspect(&self, host: Option<Ipv4Addr>) -> Result<ObservedNetworkState, KernelError>;

    /// Updates only the devices and sysctls in `observed`, which is much cheaper than a full read.
    ///
    /// Fails if any part cannot be read.
    async fn inspect_links(
        &self,
        host: Option<Ipv4Addr>,
        observed: &mut ObservedNetworkState,
    ) -> Result<(), KernelError>;

    /// Returns whether the managed bridge with this name exists.
    fn has_bridge(&self, name: &str) -> bool;

    /// Returns the features that the kernel lacks. The check has no side effects.
    async fn missing_features(&self) -> BTreeSet<KernelFeature>;

    /// Makes the host's firewalls accept this traffic. `None` removes all of Shoal's rules from them.
    async fn sync_firewall(&self, allow_rules: Option<&AllowRules>) -> FirewallStatus;

    /// Waits until the host's firewall has changed, if it has not since the last call. Requires a subscription by `watch`, and
    /// misses changes to legacy iptables.
    async fn firewall_changed(&self);

    /// Describes foreign firewall rules that drop traffic between this host and `hosts`, and that Shoal's
    /// rules cannot precede.
    async fn blocking_rules(&self, allow_rules: &AllowRules, hosts: &BTreeSet<Ipv4Addr>) -> Vec<String>;

    /// Configures the WireGuard device, or removes it if the configuration is `None`. `before` is the last
    /// configuration that was applied.
    async fn sync_wireguard(
        &self,
        config: Option<&WireguardConfig>,
        before: Option<&WireguardConfig>,
    ) -> WireguardOutcome;

    /// Applies one operation.
    ///
    /// Fails if the kernel rejects the operation, in which case the state is unchanged.
    async fn apply(&self, op: &NetworkOp) -> Result<(), KernelError>;

    /// Applies several `NetworkOp::Ruleset` operations in one transaction, which saves an `nft` process for
    /// each.
    ///
    /// Fails if the kernel rejects any of them.
    async fn apply_rulesets(&self, ops: &[NetworkOp]) -> Result<(), KernelError>;

    /// Deletes the matching conntrack entries and returns their number.
    ///
    /// Fails if the connections cannot be listed.
    async fn delete_connections(&self, stale: &StaleFlows) -> Result<usize, KernelError>;

    /// Sends and answers the probes between nodes until the future is dropped.
    async fn run_prober(&self, probes: Probes);

    /// Counts the TCP connections that reach tasks through published ports.
    ///
    /// Fails if the connections cannot be listed.
    async fn count_connections(&self, flows: &DnatFlows) -> Result<usize, KernelError>;

    /// Subscribes to kernel events until the receiver is dropped.
    ///
    /// Fails if the subscription cannot be opened.
    fn watch(&self) -> Result<mpsc::UnboundedReceiver<KernelEvent>, KernelError>;
}

/// Applies all operations, continuing after failures, and returns those that failed.
pub async fn apply_all<'a>(kernel: &dyn Kernel, ops: &'a [NetworkOp]) -> Vec<(&'a NetworkOp, KernelError)> {
    let mut failed = Vec::new();
    for batch in ops
        .chunk_by(are_independent)
        .flat_map(|independent| independent.chunks(CONCURRENT_OPS_MAX))
    {
        // Changes to several tables are applied in one transaction.
        // After a failure each table is tried alone, so that a broken IP family cannot block the other.
        if matches!(batch, [NetworkOp::Ruleset(..), _, ..]) && kernel.apply_rulesets(batch).await.is_ok() {
            continue;
        }
        let pending: Vec<_> = batch.iter().map(|op| kernel.apply(op)).collect();
        let results = batch.iter().zip(join_all(pending).await);
        failed.extend(results.filter_map(|(op, result)| Some((op, result.err()?))));
    }
    failed
}

/// Returns whether two consecutive operations may run concurrently. There can be thousands of routes and
/// proxy entries.
fn are_independent(previous: &NetworkOp, next: &NetworkOp) -> bool {
    if let (NetworkOp::Ruleset(family, _), NetworkOp::Ruleset(other, _)) = (previous, next) {
        return family != other;
    }
    matches!(
        (previous, next),
        (NetworkOp::AddRoute(_), NetworkOp::AddRoute(_))
            | (NetworkOp::RemoveRoute(_), NetworkOp::RemoveRoute(_))
            | (NetworkOp::AddProxy(_), NetworkOp::AddProxy(_))
            | (NetworkOp::RemoveProxy(_), NetworkOp::RemoveProxy(_))
    )
}

#[cfg(test)]
mod tests {
    use super::fake::FakeKernel;
    use super::{NetworkOp, apply_all};
    use crate::network::model::addressing::IpFamily;
    use crate::network::model::nft::NftChange;

    #[tokio::test]
    async fn rejected_ipv6_ruleset_does_not_block_ipv4() {
        let kernel = FakeKernel::default();
        kernel.fail_ops(&["Ruleset(V6"]);
        let ops =
            [IpFamily::V4, IpFamily::V6].map(|family| NetworkOp::Ruleset(family, vec![NftChange::AddTable]));
        let failed = apply_all(&kernel, &ops).await;
        assert!(failed.iter().map(|(op, _)| *op).eq([&ops[1]]));
        assert!(kernel.state().rulesets.keys().eq([&IpFamily::V4]));
    }
}
