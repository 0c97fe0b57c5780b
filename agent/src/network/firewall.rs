//! Host firewall integration.
//!
//! In netfilter a drop in any table is final, so an accept rule in Shoal's own table cannot override the
//! host's firewall. The agent therefore inserts tagged accept rules for cluster traffic into the foreign
//! chains that could drop it. It checks them after each change of the firewall and every five seconds, and
//! removes them when the node leaves.
//!
//! | host firewall | integration |
//! | --- | --- |
//! | iptables, either backend | `SHOAL-*` chains, with jumps from the built-in chains and `DOCKER-USER` |
//! | native nftables | accept rules in each base chain that can drop packets |
//! | firewalld that owns its table | a permanent zone and its policies |
//!
//! The rules for the cluster's own traffic come first, so no ban separates nodes or tasks. Those for public clients, at the
//! proxy's ports and at published ports, follow the operator's explicit rules: see `default_deny`. The host's
//! input rules then decide who reaches a published port: see `gate`.
//!
//! Each rule's comment holds the tag `shoal` and a hash of its matches, so the agent recognises its rules
//! without stored state. The operator's rules in `DOCKER-USER` run before Shoal's. A foreign rule that blocks
//! cluster traffic is reported in the node's status and never deleted.

mod allow_rules;
mod blocking_rules;
mod cache;
mod default_deny;
mod docker_user;
mod exec;
mod firewalld;
mod gate;
mod iptables;
mod isolation;
mod nftables;
mod repair;
mod rules;

use std::sync::Arc;

use crate::network::probe::BlockedConnections;
pub use allow_rules::AllowRules;
pub(crate) use cache::{PassCache, PassInputs};
pub use firewalld::Firewalld;
pub use gate::{Gate, InputPolicies};
pub use repair::{find_blocking_rules, repair};

/// The status of the host firewall integration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FirewallStatus {
    /// One description for each chain or zone that holds Shoal's rules, with the traffic that they allow.
    pub installed: Vec<String>,
    /// Blocking rules and errors that the agent cannot fix.
    pub problems: Vec<String>,
    /// The connections between nodes that the operator's rules drop.
    pub blocked: BlockedConnections,
    /// Firewall settings that break only some traffic, each with its remedy.
    pub warnings: Vec<String>,
    /// The rules that decide who reaches a published port. `None` if they could not be read.
    pub policies: Option<Arc<InputPolicies>>,
    /// Whether the Engine has its rules in iptables.
    pub has_engine_rules: bool,
    /// Whether iptables drops forwarded packets by default.
    pub denies_forwarding: bool,
    /// Whether a port that is published now might be open past the host's firewall.
    pub may_leak: bool,
    /// Whether ports may be published: a check for a view has ended without `may_leak`.
    pub is_checked: bool,
    /// Whether a requested cleanup has removed all of Shoal's rules.
    pub cleared: bool,
}
