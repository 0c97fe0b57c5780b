//! Support for native nftables firewalls. Finds the foreign base chains that could drop cluster traffic in
//! the output of `nft -j list`, and computes the `nft -f` commands that put Shoal's rules first in them. Does
//! no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::openings::{Hook, MARK, Openings, Rule, told};
use crate::network::ours::TABLE;
use crate::network::side::Family;

/// Tables that get no rules: `kube-proxy` drops only traffic for its own services, and firewalld's drop table exists
/// only during a reload or in panic mode.
const LEFT_ALONE: [&str; 2] = ["kube-proxy", "firewalld_policy_drop"];
/// The table of an Engine that uses the nftables backend. It drops tunnel traffic of internal networks.
const ENGINE_TABLE: &str = "docker-bridges";

/// The family and name of a table.
pub(super) type Name = (String, String);

/// A foreign base chain of type `filter`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Base {
    pub(super) table: Name,
    pub(super) chain: String,
    /// The hook's name in `nft` syntax, such as `input`.
    pub(super) hook: String,
    /// Whether the chain's policy is `drop`.
    pub(super) drops: bool,
}

/// Extracts the foreign base chains from the output of `nft -j list chains`.
pub(super) fn bases(listed: &Value) -> Vec<Base> {
    let chains = objects(listed, "chain");
    let bases = chains.filter_map(|chain| {
        let text = |name: &str| chain[name].as_str().map(str::to_owned);
        let (family, table) = (text("family")?, text("table")?);
        let theirs = table != TABLE && !LEFT_ALONE.contains(&table.as_str());
        let counts = ["ip", "ip6", "inet"].contains(&family.as_str()) && chain["type"] == "filter";
        (theirs && counts).then_some(())?;
        Some(Base {
            table: (family, table),
            chain: text("name")?,
            hook: text("hook")?,
            drops: chain["policy"] == "drop",
        })
    });
    bases.collect()
}

impl Base {
    /// Returns the chain's hook if Shoal inserts rules there.
    pub(super) fn our_hook(&self) -> Option<Hook> {
        match self.hook.as_str() {
            "prerouting" if self.table.1 == ENGINE_TABLE => Some(Hook::Prerouting),
            "input" => Some(Hook::Input),
            "forward" => Some(Hook::Forward),
            _ => None,
        }
    }

    /// Returns the chain's IP family, or `None` for an `inet` table, which sees both.
    pub(super) fn family(&self) -> Option<Family> {
        Family::ALL
            .into_iter()
            .find(|family| family.word() == self.table.0)
    }

    /// Returns whether this is a built-in `filter` chain of `iptables-nft` for `family`.
    pub(super) fn is_of_iptables(&self, family: Family) -> bool {
        let filter = self.family() == Some(family) && self.table.1 == "filter";
        filter && ["INPUT", "FORWARD", "OUTPUT"].contains(&self.chain.as_str())
    }

    /// Returns `openings` if the cluster has traffic in this chain's IP family.
    pub(super) fn concerned<'o>(&self, openings: Option<&'o Openings>) -> Option<&'o Openings> {
        openings.filter(|openings| self.family().is_none_or(|family| openings.concern(family)))
    }

    /// Returns `FAMILY TABLE CHAIN`, as used in `nft` commands and in messages.
    pub(super) fn told(&self) -> String {
        let ((family, table), chain) = (&self.table, &self.chain);
        format!("{family} {table} {chain}")
    }

    /// Returns a warning if the chain has a drop policy at prerouting, output or postrouting. Shoal inserts
    /// no rules there, because incoming cluster traffic cannot be identified that early and the other two
    /// hooks filter the host's own output.
    pub(super) fn problem(&self) -> Option<String> {
        let early = ["prerouting", "output", "postrouting"].contains(&self.hook.as_str());
        let name = self.told();
        (early && self.drops).then(|| {
            format!(
                "chain {name} drops what it does not know at {}: tunnel, probes and containers may be cut off; let \
                 them through with `nft insert rule {name} accept` or a narrower rule",
                self.hook
            )
        })
    }
}

/// The rules of one table, by chain, parsed from the output of `nft -j list table`.
#[derive(Debug, Default)]
pub(super) struct Chains {
    rules: BTreeMap<String, Vec<Found>>,
}

/// A summary of an existing rule, foreign or managed.
#[derive(Debug)]
struct Found {
    handle: u64,
    comment: String,
    /// Whether the rule may drop or reject a packet.
    drops: bool,
    /// The chains that the rule may jump to.
    leads_to: BTreeSet<String>,
}

impl Found {
    fn is_ours(&self) -> bool {
        self.comment.split(' ').next() == Some(MARK)
    }
}

impl Chains {
    pub(super) fn read(listed: &Value) -> Self {
        let mut chains = Self::default();
        for rule in objects(listed, "rule") {
            let mut found = Found {
                handle: rule["handle"].as_u64().unwrap_or_default(),
                comment: rule["comment"].as_str().unwrap_or_default().to_owned(),
                drops: false,
                leads_to: BTreeSet::new(),
            };
            verdicts(&rule["expr"], &mut found);
            let chain = rule["chain"].as_str().unwrap_or_default();
            chains.rules.entry(chain.to_owned()).or_default().push(found);
        }
        chains
    }

    /// Returns whether any rule that is reachable from `chain` may drop or reject a packet.
    fn restrict(&self, chain: &str) -> bool {
        let mut seen = BTreeSet::new();
        let mut open = vec![chain.to_owned()];
        while let Some(chain) = open.pop() {
            let rules = self.rules.get(&chain).map_or(&[][..], Vec::as_slice);
            if rules.iter().any(|rule| rule.drops) {
                return true;
            }
            let more = rules.iter().flat_map(|rule| &rule.leads_to).cloned();
            let more: Vec<_> = more.filter(|chain| !seen.contains(chain)).collect();
            seen.extend(more.iter().cloned());
            open.extend(more);
        }
        false
    }

    /// Returns the `nft -f` commands that install `openings` in a chain, or that remove Shoal's rules for
    /// `None`. The second value describes the installed rules.
    pub(super) fn steps(&self, base: &Base, openings: Option<&Openings>) -> (Vec<String>, Option<String>) {
        let found = self.rules.get(&base.chain).map_or(&[][..], Vec::as_slice);
        let restricts = base.drops || self.restrict(&base.chain);
        let wanted = base.concerned(openings).zip(base.our_hook());
        let wanted = wanted.filter(|_| restricts);
        let rules = wanted.map_or_else(Vec::new, |(openings, hook)| openings.for_nft(hook, base.family()));
        let name = base.told();
        let kept = (!rules.is_empty()).then(|| format!("nft {name}: {}", told(&rules)));
        let is = found.iter().filter(|rule| rule.is_ours()).count();
        let first = found.iter().take(rules.len()).map(|rule| &rule.comment);
        let wanted: Vec<_> = rules.iter().map(Rule::comment).collect();
        if is == rules.len() && first.eq(&wanted) {
            return (Vec::new(), kept);
        }
        let ours = found.iter().filter(|rule| rule.is_ours());
        let gone = ours.map(|rule| format!("delete rule {name} handle {}", rule.handle));
        // `insert` prepends, so insert the rules in reverse order.
        let put = rules.iter().zip(&wanted).rev();
        let put = put.map(|(rule, comment)| {
            format!("insert rule {name} {} accept comment \"{comment}\"", rule.matches)
        });
        (gone.chain(put).collect(), kept)
    }
}

/// Records all verdicts in a rule's expression, including those nested in verdict maps.
fn verdicts(expression: &Value, found: &mut Found) {
    match expression {
        Value::Array(parts) => parts.iter().for_each(|part| verdicts(part, found)),
        Value::Object(parts) => {
            for (key, part) in parts {
                match key.as_str() {
                    "drop" | "reject" => found.drops = true,
                    // The elements of a named map are not examined, so assume that it can drop.
                    "vmap" if part["data"].is_string() => found.drops = true,
                    "jump" | "goto" => found.leads_to.extend(part["target"].as_str().map(str::to_owned)),
                    _ => {}
                }
                verdicts(part, found);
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
#[path = "native_test.rs"]
mod tests;
