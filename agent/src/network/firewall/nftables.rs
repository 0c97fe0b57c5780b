//! Support for native nftables firewalls. Finds the foreign base chains that could drop cluster traffic in
//! the output of `nft -j list`, and computes the `nft -f` commands that put Shoal's rules first in them. Does
//! no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::allow_rules::{AllowRules, FirewallHook, RULE_TAG, are_installed, describe};
use crate::network::model::addressing::IpFamily;
use crate::network::model::naming::TABLE;

/// Tables that get no rules: `kube-proxy` drops only traffic for its own services, and firewalld's drop table
/// exists only during a reload or in panic mode.
const IGNORED_TABLES: [&str; 2] = ["kube-proxy", "firewalld_policy_drop"];
/// The table of an Engine that uses the nftables backend. It drops tunnel traffic of internal networks.
const ENGINE_TABLE: &str = "docker-bridges";

/// The family and name of a table.
pub(super) type NftTableName = (String, String);

/// A foreign base chain of type `filter`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ForeignBaseChain {
    pub(super) table: NftTableName,
    pub(super) chain: String,
    /// The hook's name in `nft` syntax, such as `input`.
    pub(super) hook: String,
    /// Whether the chain's policy is `drop`.
    pub(super) drops: bool,
}

/// Extracts the foreign base chains from the output of `nft -j list chains`.
pub(super) fn base_chains(listing: &Value) -> Vec<ForeignBaseChain> {
    let chains = objects(listing, "chain");
    let base_chains = chains.filter_map(|chain| {
        let text = |name: &str| chain[name].as_str().map(str::to_owned);
        let (family, table) = (text("family")?, text("table")?);
        let is_foreign = table != TABLE && !IGNORED_TABLES.contains(&table.as_str());
        let is_ip_filter = ["ip", "ip6", "inet"].contains(&family.as_str()) && chain["type"] == "filter";
        if !is_foreign || !is_ip_filter {
            return None;
        }
        Some(ForeignBaseChain {
            table: (family, table),
            chain: text("name")?,
            hook: text("hook")?,
            drops: chain["policy"] == "drop",
        })
    });
    base_chains.collect()
}

impl ForeignBaseChain {
    /// Returns the chain's hook if Shoal inserts rules there.
    pub(super) fn managed_hook(&self) -> Option<FirewallHook> {
        match self.hook.as_str() {
            "prerouting" if self.table.1 == ENGINE_TABLE => Some(FirewallHook::Prerouting),
            "input" => Some(FirewallHook::Input),
            "forward" => Some(FirewallHook::Forward),
            _ => None,
        }
    }

    /// Returns the chain's IP family, or `None` for an `inet` table, which sees both.
    pub(super) fn family(&self) -> Option<IpFamily> {
        IpFamily::ALL
            .into_iter()
            .find(|family| family.nft_keyword() == self.table.0)
    }

    /// Returns whether this is a built-in `filter` chain of `iptables-nft` for `family`.
    pub(super) fn belongs_to_iptables(&self, family: IpFamily) -> bool {
        let filter = self.family() == Some(family) && self.table.1 == "filter";
        filter && ["INPUT", "FORWARD", "OUTPUT"].contains(&self.chain.as_str())
    }

    /// Returns `allow_rules` if the cluster has traffic in this chain's IP family.
    pub(super) fn applicable_rules<'o>(&self, allow_rules: Option<&'o AllowRules>) -> Option<&'o AllowRules> {
        allow_rules.filter(|allow_rules| self.family().is_none_or(|family| allow_rules.uses_family(family)))
    }

    /// Returns `FAMILY TABLE CHAIN`, as used in `nft` commands and in messages.
    pub(super) fn qualified_name(&self) -> String {
        let ((family, table), chain) = (&self.table, &self.chain);
        format!("{family} {table} {chain}")
    }

    /// Returns a warning if the chain has a drop policy at prerouting, output or postrouting. Shoal inserts
    /// no rules there, because incoming cluster traffic cannot be identified that early and the other two
    /// hooks filter the host's own output.
    pub(super) fn problem(&self) -> Option<String> {
        let is_unmanaged_hook = ["prerouting", "output", "postrouting"].contains(&self.hook.as_str());
        let name = self.qualified_name();
        (is_unmanaged_hook && self.drops).then(|| {
            format!(
                "chain {name} has a drop policy on the {} hook, which may block tunnel, probe and \
                 container traffic; allow it with `nft insert rule {name} accept` or a narrower rule",
                self.hook
            )
        })
    }
}

/// The rules of one table, by chain, parsed from the output of `nft -j list table`.
#[derive(Debug, Default)]
pub(super) struct TableRules<'a>(BTreeMap<&'a str, Vec<&'a Value>>);

impl<'a> TableRules<'a> {
    pub(super) fn parse(listing: &'a Value) -> Self {
        let mut rules = BTreeMap::<_, Vec<_>>::new();
        for rule in objects(listing, "rule") {
            let chain = rule["chain"].as_str().unwrap_or_default();
            rules.entry(chain).or_default().push(rule);
        }
        Self(rules)
    }

    /// Returns the rules of a chain in order.
    pub(super) fn rules(&self, chain: &str) -> &[&'a Value] {
        self.0.get(chain).map_or(&[], Vec::as_slice)
    }

    /// Returns whether any rule that is reachable from `chain` may drop or reject a packet.
    fn may_drop(&self, chain: &str) -> bool {
        let mut seen = BTreeSet::new();
        let mut pending = vec![chain];
        while let Some(chain) = pending.pop() {
            let mut rules = self.rules(chain).iter().copied();
            if seen.insert(chain) && rules.any(|rule| has_drop(&rule["expr"], &mut pending)) {
                return true;
            }
        }
        false
    }

    /// Returns the `nft -f` commands that install `allow_rules` in a chain, or that remove Shoal's rules for
    /// `None`. The second value describes the installed rules.
    pub(super) fn plan(
        &self,
        base: &ForeignBaseChain,
        allow_rules: Option<&AllowRules>,
    ) -> (Vec<String>, Option<String>) {
        let existing = self.rules(&base.chain);
        let restricts = base.drops || self.may_drop(&base.chain);
        let rules = match (base.applicable_rules(allow_rules), base.managed_hook()) {
            (Some(allow_rules), Some(hook)) if restricts => allow_rules.for_nft(hook, base.family()),
            _ => Vec::new(),
        };
        let name = base.qualified_name();
        let installed = (!rules.is_empty()).then(|| format!("nft {name}: {}", describe(&rules)));
        let is_managed = |rule: &&&Value| comment(rule).split(' ').next() == Some(RULE_TAG);
        let managed = existing.iter().filter(is_managed);
        // The chain is up to date if it starts with the desired rules and has no other rules of Shoal's.
        let leading_comments: Vec<_> = existing.iter().copied().take(rules.len()).map(comment).collect();
        if managed.clone().count() == rules.len() && are_installed(&rules, &leading_comments) {
            return (Vec::new(), installed);
        }
        let deletions = managed.map(|rule| format!("delete rule {name} handle {}", rule["handle"]));
        // `insert` prepends, so insert the rules in reverse order.
        let insertions = rules.iter().rev().map(|rule| {
            let (matches, comment) = (&rule.matches, rule.comment());
            format!("insert rule {name} {matches} accept comment \"{comment}\"")
        });
        (deletions.chain(insertions).collect(), installed)
    }
}

fn comment(rule: &Value) -> &str {
    rule["comment"].as_str().unwrap_or_default()
}

/// Returns whether an expression may drop or reject a packet, also within a verdict map. If not, all chains
/// that it may jump to are added to `targets`.
fn has_drop<'a>(expression: &'a Value, targets: &mut Vec<&'a str>) -> bool {
    match expression {
        Value::Array(parts) => parts.iter().any(|part| has_drop(part, targets)),
        Value::Object(parts) => parts.iter().any(|(key, part)| match key.as_str() {
            "drop" | "reject" => true,
            // The elements of a named map are not examined, so assume that it can drop.
            "vmap" if part["data"].is_string() => true,
            "jump" | "goto" => {
                targets.extend(part["target"].as_str());
                false
            }
            _ => has_drop(part, targets),
        }),
        _ => false,
    }
}

/// Returns the objects of one kind, such as `chain` or `rule`, from the output of `nft -j list`.
pub(super) fn objects<'a>(listing: &'a Value, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    let entries = listing["nftables"].as_array().into_iter().flatten();
    entries.filter_map(move |object| object.get(kind))
}

#[cfg(test)]
mod tests;
