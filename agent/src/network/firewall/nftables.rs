//! Support for native nftables firewalls. Finds the foreign base chains that could drop cluster traffic in
//! the output of `nft -j list`, and computes the `nft -f` commands that put Shoal's rules first in them. Does
//! no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::allow_rules::{AcceptRule, AllowRules, FirewallHook, RULE_TAG, describe};
use crate::network::model::addressing::IpFamily;
use crate::network::model::naming::TABLE;

/// Tables that get no rules: `kube-proxy` drops only traffic for its own services, and firewalld's drop table exists
/// only during a reload or in panic mode.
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
pub(super) fn base_chains(listed: &Value) -> Vec<ForeignBaseChain> {
    let chains = objects(listed, "chain");
    let base_chains = chains.filter_map(|chain| {
        let text = |name: &str| chain[name].as_str().map(str::to_owned);
        let (family, table) = (text("family")?, text("table")?);
        let is_foreign = table != TABLE && !IGNORED_TABLES.contains(&table.as_str());
        let is_ip_filter = ["ip", "ip6", "inet"].contains(&family.as_str()) && chain["type"] == "filter";
        (is_foreign && is_ip_filter).then_some(())?;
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
    pub(super) fn is_of_iptables(&self, family: IpFamily) -> bool {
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
pub(super) struct ForeignChains {
    rules: BTreeMap<String, Vec<ListedRule>>,
}

/// A summary of an existing rule, foreign or managed.
#[derive(Debug)]
struct ListedRule {
    handle: u64,
    comment: String,
    /// Whether the rule may drop or reject a packet.
    drops: bool,
    /// The chains that the rule may jump to.
    jump_targets: BTreeSet<String>,
}

impl ListedRule {
    fn is_managed(&self) -> bool {
        self.comment.split(' ').next() == Some(RULE_TAG)
    }
}

impl ForeignChains {
    pub(super) fn parse(listed: &Value) -> Self {
        let mut chains = Self::default();
        for rule in objects(listed, "rule") {
            let mut listed_rule = ListedRule {
                handle: rule["handle"].as_u64().unwrap_or_default(),
                comment: rule["comment"].as_str().unwrap_or_default().to_owned(),
                drops: false,
                jump_targets: BTreeSet::new(),
            };
            collect_verdicts(&rule["expr"], &mut listed_rule);
            let chain = rule["chain"].as_str().unwrap_or_default();
            chains
                .rules
                .entry(chain.to_owned())
                .or_default()
                .push(listed_rule);
        }
        chains
    }

    /// Returns whether any rule that is reachable from `chain` may drop or reject a packet.
    fn may_drop(&self, chain: &str) -> bool {
        let mut seen = BTreeSet::new();
        let mut pending = vec![chain.to_owned()];
        while let Some(chain) = pending.pop() {
            let rules = self.rules.get(&chain).map_or(&[][..], Vec::as_slice);
            if rules.iter().any(|rule| rule.drops) {
                return true;
            }
            let more = rules.iter().flat_map(|rule| &rule.jump_targets).cloned();
            let more: Vec<_> = more.filter(|chain| !seen.contains(chain)).collect();
            seen.extend(more.iter().cloned());
            pending.extend(more);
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
        let existing = self.rules.get(&base.chain).map_or(&[][..], Vec::as_slice);
        let restricts = base.drops || self.may_drop(&base.chain);
        let desired = base.applicable_rules(allow_rules).zip(base.managed_hook());
        let desired = desired.filter(|_| restricts);
        let rules = desired.map_or_else(Vec::new, |(allow_rules, hook)| {
            allow_rules.for_nft(hook, base.family())
        });
        let name = base.qualified_name();
        let installed = (!rules.is_empty()).then(|| format!("nft {name}: {}", describe(&rules)));
        let managed_count = existing.iter().filter(|rule| rule.is_managed()).count();
        let first = existing.iter().take(rules.len()).map(|rule| &rule.comment);
        let desired: Vec<_> = rules.iter().map(AcceptRule::comment).collect();
        if managed_count == rules.len() && first.eq(&desired) {
            return (Vec::new(), installed);
        }
        let managed = existing.iter().filter(|rule| rule.is_managed());
        let deletions = managed.map(|rule| format!("delete rule {name} handle {}", rule.handle));
        // `insert` prepends, so insert the rules in reverse order.
        let insertions = rules.iter().zip(&desired).rev();
        let insertions = insertions.map(|(rule, comment)| {
            format!("insert rule {name} {} accept comment \"{comment}\"", rule.matches)
        });
        (deletions.chain(insertions).collect(), installed)
    }
}

/// Records all verdicts in a rule's expression, including those nested in verdict maps.
fn collect_verdicts(expression: &Value, listed_rule: &mut ListedRule) {
    match expression {
        Value::Array(parts) => parts.iter().for_each(|part| collect_verdicts(part, listed_rule)),
        Value::Object(parts) => {
            for (key, part) in parts {
                match key.as_str() {
                    "drop" | "reject" => listed_rule.drops = true,
                    // The elements of a named map are not examined, so assume that it can drop.
                    "vmap" if part["data"].is_string() => listed_rule.drops = true,
                    "jump" | "goto" => listed_rule
                        .jump_targets
                        .extend(part["target"].as_str().map(str::to_owned)),
                    _ => {}
                }
                collect_verdicts(part, listed_rule);
            }
        }
        _ => {}
    }
}

pub(super) fn objects<'a>(listed: &'a Value, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    let all = listed["nftables"].as_array().into_iter().flatten();
    all.filter_map(move |object| object.get(kind))
}

#[cfg(test)]
mod tests;
