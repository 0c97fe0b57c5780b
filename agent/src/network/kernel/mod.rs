//! Interface to the kernel's networking state.
//!
//! The `Kernel` trait reads the state into the types of `model`, applies operations, and reports changes as
//! events. It does not decide the desired state. `Linux` is the real implementation, and `FakeKernel` is an
//! in-memory one for tests.
//!
//! | State | Mechanism on Linux |
//! | --- | --- |
//! | Devices, addresses, neighbours, routes, routing rules | rtnetlink |
//! | nftables tables | The `nft` program; nfnetlink for change events |
//! | Tracked connections | ctnetlink |
//! | Sysctls | `/proc/sys` |
//! | WireGuard | Generic netlink, or the control socket of the userspace process |

mod conntrack;
pub mod fake;
mod generic;
mod lacking;
mod links;
pub mod linux;
mod looking;
mod messages;
pub mod nft;
pub mod program;
mod raw;
mod sealed;
mod sysctl;
mod tables;
mod watch;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use async_trait::async_trait;
use futures::future::join_all;

use tokio::sync::mpsc;

use super::features::Feature;
use super::model::{Found, Interface, Lane, Mac, Op, Route, Rule};
use super::side::Block;
use super::{beside, wireguard};

/// Maximum number of operations in flight at once.
const AT_ONCE: usize = 64;

/// Failure to read or change kernel state.
#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    /// A netlink socket cannot be opened.
    #[error("the kernel's netlink socket cannot be opened: the agent needs root and a Linux kernel")]
    Open(#[source] std::io::Error),
    /// A netlink request failed.
    #[error("the kernel refused: {what}")]
    Refused {
        /// Description of the request.
        what: String,
        /// The netlink error.
        #[source]
        source: rtnetlink::Error,
    },
    /// The kernel was built without this feature, or its module is missing.
    #[error("{0}")]
    Lacks(Feature),
    /// A sysctl cannot be read or written.
    #[error("the setting {path} of the kernel")]
    Setting {
        /// Path below `/proc/sys`.
        path: String,
        /// The I/O error.
        #[source]
        source: std::io::Error,
    },
    /// A conntrack request failed.
    #[error("connections that the kernel tracks cannot be looked at")]
    Connections(#[source] std::io::Error),
    /// `nft` cannot be run.
    #[error("nft does not run: nftables 1.0.6 or newer must be installed")]
    NftMissing(#[source] std::io::Error),
    /// `nft` exited with an error.
    #[error("nft refused: {words}")]
    Nft {
        /// Standard error output of `nft`.
        words: String,
    },
    /// `nft` timed out.
    #[error("nft did not answer within {limit_ms} ms")]
    NftSlow {
        /// The timeout that expired.
        limit_ms: u64,
    },
    /// The output of `nft` cannot be parsed.
    #[error("nft listed what is no ruleset: {what}")]
    NftListing {
        /// Description of the parse error.
        what: String,
    },
    /// An object that an operation depends on does not exist.
    #[error("{what} is not there")]
    Missing {
        /// Description of the object.
        what: String,
    },
}

/// Notification that managed kernel state has changed or may have changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Sight {
    /// A device changed. A partial read with `glance` is enough.
    Links,
    /// An object was added.
    Came(Thing),
    /// An object was removed.
    Went(Thing),
    /// Another program changed a managed nftables table.
    Ruleset,
    /// Events were lost.
    Missed,
}

/// A managed object for which the kernel reports additions and removals.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Thing {
    /// A route through a tunnel.
    Route(Route),
    /// A policy routing rule.
    Rule(Rule),
    /// A permanent neighbour on a tunnel. Removal events carry no MAC address.
    Neighbour(Lane, IpAddr, Option<Mac>),
    /// A forwarding database entry of a tunnel.
    Forwarding(Lane, Mac, Ipv4Addr),
    /// An address of a tunnel.
    Address(Lane, Interface),
}

/// Task addresses with conntrack entries that must be deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ended {
    /// Tasks that accept no new connections. Only their UDP entries are deleted, so that those flows move to
    /// other tasks.
    pub aside: BTreeSet<IpAddr>,
    /// Tasks that no longer exist. Entries of all protocols are deleted.
    pub gone: BTreeSet<IpAddr>,
}

/// Filter for the connections that reach tasks through published ports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Led {
    /// The tasks' addresses.
    pub to: BTreeSet<IpAddr>,
    /// The cluster's subnets. A connection with both its source and original destination in them is internal
    /// and does not match.
    pub within: BTreeSet<Block>,
}

/// Reads, changes and watches the networking state of a kernel.
#[async_trait]
pub trait Kernel: Send + Sync {
    /// Reads all managed state and the relevant host state. `host` is the address at which other nodes reach
    /// this one.
    ///
    /// # Errors
    /// Fails if any part cannot be read.
    async fn look(&self, host: Option<Ipv4Addr>) -> Result<Found, KernelError>;

    /// Updates only the devices and sysctls in `found`, which is much cheaper than a full read.
    ///
    /// # Errors
    /// Fails if any part cannot be read.
    async fn glance(&self, host: Option<Ipv4Addr>, found: &mut Found) -> Result<(), KernelError>;

    /// Returns the features that the kernel lacks. The check has no side effects.
    async fn lacking(&self) -> BTreeSet<Feature>;

    /// Makes the host's firewalls accept this traffic. `None` removes all of Shoal's rules from them.
    async fn beside(&self, openings: Option<&beside::Openings>) -> beside::State;

    /// Describes foreign firewall rules that drop traffic between this host and `hosts`, and that Shoal's
    /// rules cannot precede.
    async fn in_the_way(&self, openings: &beside::Openings, hosts: &BTreeSet<Ipv4Addr>) -> Vec<String>;

    /// Configures the WireGuard device, or removes it if the configuration is `None`. `before` is the last
    /// configuration that was applied.
    async fn seal(
        &self,
        wish: Option<&wireguard::Wish>,
        before: Option<&wireguard::Wish>,
    ) -> wireguard::State;

    /// Applies one operation.
    ///
    /// # Errors
    /// Fails if the kernel rejects the operation, in which case the state is unchanged.
    async fn apply(&self, op: &Op) -> Result<(), KernelError>;

    /// Applies several `Op::Ruleset` operations in one transaction, which saves an `nft` process for each.
    ///
    /// # Errors
    /// Fails if the kernel rejects any of them.
    async fn apply_rulesets(&self, ops: &[Op]) -> Result<(), KernelError>;

    /// Deletes the matching conntrack entries and returns their number.
    ///
    /// # Errors
    /// Fails if the connections cannot be listed.
    async fn end_connections(&self, ended: &Ended) -> Result<usize, KernelError>;

    /// Converts the marks that release 0.1.0 left on connections to these subnets. Returns how many there were.
    ///
    /// # Errors
    /// When the connections cannot be listed.
    async fn upgrade_marks(&self, subnets: &BTreeSet<Block>) -> Result<usize, KernelError>;

    /// Counts the TCP connections that reach tasks through published ports.
    ///
    /// # Errors
    /// Fails if the connections cannot be listed.
    async fn count_connections(&self, led: &Led) -> Result<usize, KernelError>;

    /// Subscribes to kernel events until the receiver is dropped.
    ///
    /// # Errors
    /// Fails if the subscription cannot be opened.
    fn watch(&self) -> Result<mpsc::UnboundedReceiver<Sight>, KernelError>;
}

/// Applies all operations, continuing after failures, and returns those that failed.
pub async fn apply_all<'a>(kernel: &dyn Kernel, ops: &'a [Op]) -> Vec<(&'a Op, KernelError)> {
    let mut failed = Vec::new();
    for steps in ops.chunk_by(are_apart).flat_map(|alike| alike.chunks(AT_ONCE)) {
        // After a failure each table is tried alone, so that a broken IP family cannot block the other.
        if matches!(steps, [Op::Ruleset(..), _, ..]) && kernel.apply_rulesets(steps).await.is_ok() {
            continue;
        }
        let asked: Vec<_> = steps.iter().map(|op| kernel.apply(op)).collect();
        let answers = join_all(asked).await;
        let refused = steps
            .iter()
            .zip(answers)
            .filter_map(|(op, answer)| Some((op, answer.err()?)));
        failed.extend(refused);
    }
    failed
}

/// Returns whether two consecutive operations may run concurrently. There can be thousands of routes and
/// proxy entries.
fn are_apart(one: &Op, next: &Op) -> bool {
    if let (Op::Ruleset(family, _), Op::Ruleset(other, _)) = (one, next) {
        return family != other;
    }
    matches!(
        (one, next),
        (Op::AddRoute(_), Op::AddRoute(_))
            | (Op::RemoveRoute(_), Op::RemoveRoute(_))
            | (Op::AddProxy(_), Op::AddProxy(_))
            | (Op::RemoveProxy(_), Op::RemoveProxy(_))
    )
}

#[cfg(test)]
mod tests {
    use super::fake::FakeKernel;
    use super::{Op, apply_all};
    use crate::network::side::Family;
    use crate::network::table::Change;

    #[tokio::test]
    async fn a_rejected_table_does_not_block_the_other_family() {
        let kernel = FakeKernel::default();
        kernel.refuse(&["Ruleset(V6"]);
        let ops = [Family::V4, Family::V6].map(|family| Op::Ruleset(family, vec![Change::AddTable]));
        let failed = apply_all(&kernel, &ops).await;
        assert!(failed.iter().map(|(op, _)| *op).eq([&ops[1]]));
        assert!(kernel.found().rulesets.keys().eq([&Family::V4]));
    }
}
