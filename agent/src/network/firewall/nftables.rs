//! Support for native nftables firewalls. Finds the foreign base chains that could drop cluster traffic in
//! the output of `nft -j list`, and computes the `nft -f` commands that put Shoal's rules into them. Does
//! no I/O.

mod foreign;

use std::collections::BTreeMap;

use serde_json::Value;

use super::allow_rules::{AcceptRule, AllowRules, FirewallHook, RULE_TAG, are_installed, describe};
use super::default_deny::ForeignChains;
use crate::network::model::addressing::IpFamily;
use crate::network::model::naming::{GATE_TABLE, TABLE};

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
        let is_foreign = table != TABLE && table != GATE_TABLE && !IGNORED_TABLES.contains(&table.as_str());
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

    /// Returns the rules that the packets of this base chain need, each with its chain and the number of foreign rules before it.
    fn placed_rules<'c>(
        &'c self,
        foreign: &ForeignChains<'c>,
        allow_rules: Option<&AllowRules>,
    ) -> Vec<(&'c str, usize, AcceptRule)> {
        let restricts = self.drops || foreign.may_drop(&self.chain);
        let (Some(allow_rules), Some(hook), true) =
            (self.applicable_rules(allow_rules), self.managed_hook(), restricts)
        else {
            return Vec::new();
        };
        let (first, openings) = (
            (self.chain.as_str(), 0),
            foreign.openings(&self.chain, self.drops),
        );
        let mut places = vec![(hook, first)];
        match hook {
            FirewallHook::Input => {
                places.extend(openings.into_iter().map(|place| (FirewallHook::Ingress, place)))
            }
            // The Engine's table has no rules of the operator.
            FirewallHook::Forward if self.table.1 == ENGINE_TABLE => {
                places.push((FirewallHook::Published, first))
            }
            FirewallHook::Forward => {
                places.extend(openings.into_iter().map(|place| (FirewallHook::Published, place)))
            }
            _ => {}
        }
        let at_place = |(hook, (chain, index))| {
            let rules = allow_rules.for_nft(hook, self.family()).into_iter();
            rules.map(move |rule| (chain, index, rule))
        };
        places.into_iter().flat_map(at_place).collect()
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
    fn rules(&self, chain: &str) -> &[&'a Value] {
        self.0.get(chain).map_or(&[], Vec::as_slice)
    }

    fn foreign_rules(&self, chain: &str) -> impl Iterator<Item = &'a Value> {
        self.rules(chain).iter().copied().filter(|rule| !is_managed(rule))
    }

    /// Returns the `nft -f` commands that install `allow_rules` below the base chains of this table, or that remove Shoal's
    /// rules for `None`. The second value describes the installed rules.
    pub(super) fn plan(
        &self,
        bases: &[&ForeignBaseChain],
        allow_rules: Option<&AllowRules>,
    ) -> (Vec<String>, Vec<String>) {
        let parse = |chain| (chain, self.foreign_rules(chain).map(foreign::parse).collect());
        let foreign = ForeignChains(self.0.keys().copied().map(parse).collect());
        let (mut desired, mut installed) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
        for base in bases {
            let allow_rules =
                allow_rules.map(|rules| rules.leaving_ports(&foreign.restricted_ports(&base.chain)));
            let placed = base.placed_rules(&foreign, allow_rules.as_ref());
            if !placed.is_empty() {
                let rules: Vec<_> = placed.iter().map(|(_, _, rule)| rule.clone()).collect();
                let name = format!("nft {}", base.qualified_name());
                installed.push(format!("{name}: {}", describe(&rules)));
                let for_input = allow_rules.filter(|_| base.managed_hook() == Some(FirewallHook::Input));
                installed.extend(
                    for_input
                        .iter()
                        .flat_map(|rules| rules.describe_restricted(&name)),
                );
            }
            for (chain, index, rule) in placed {
                desired.entry(chain).or_default().push((index, rule));
            }
        }
        let Some((family, table)) = bases.first().map(|base| &base.table) else {
            return Default::default();
        };
        let chains = foreign
            .reachable(bases.iter().map(|base| base.chain.as_str()))
            .into_iter();
        let commands = chains.flat_map(|chain| {
            self.place(
                chain,
                &format!("{family} {table} {chain}"),
                desired.remove(chain).unwrap_or_default(),
            )
        });
        (commands.collect(), installed)
    }

    /// Returns the commands that leave exactly these rules of Shoal's in a chain, each after its number of foreign rules.
    fn place(&self, chain: &str, name: &str, mut desired: Vec<(usize, AcceptRule)>) -> Vec<String> {
        desired.sort_by_key(|(index, _)| *index);
        let (indexes, rules): (Vec<_>, Vec<_>) = desired.into_iter().unzip();
        let managed: Vec<_> = self
            .rules(chain)
            .iter()
            .enumerate()
            .filter(|(_, rule)| is_managed(rule))
            .collect();
        let existing_indexes = managed
            .iter()
            .enumerate()
            .map(|(earlier, (index, _))| index - earlier);
        let comments: Vec<_> = managed.iter().map(|(_, rule)| comment(rule)).collect();
        if existing_indexes.eq(indexes.iter().copied()) && are_installed(&rules, &comments) {
            return Vec::new();
        }
        let deletions = managed
            .iter()
            .map(|(_, rule)| format!("delete rule {name} handle {}", rule["handle"]));
        let insertions = indexes.into_iter().zip(rules).map(|(index, rule)| {
            let text = format!("{} accept comment \"{}\"", rule.matches, rule.comment());
            match self.foreign_rules(chain).nth(index) {
                Some(next) => format!("insert rule {name} position {} {text}", next["handle"]),
                None => format!("add rule {name} {text}"),
            }
        });
        deletions.chain(insertions).collect()
    }
}

fn comment(rule: &Value) -> &str {
    rule["comment"].as_str().unwrap_or_default()
}

pub(super) fn is_managed(rule: &Value) -> bool {
    comment(rule).split(' ').next() == Some(RULE_TAG)
}

/// Returns the objects of one kind, such as `chain` or `rule`, from the output of `nft -j list`.
pub(super) fn objects<'a>(listing: &'a Value, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    let entries = listing["nftables"].as_array().into_iter().flatten();
    entries.filter_map(move |object| object.get(kind))
}

#[cfg(test)]
mod tests;
