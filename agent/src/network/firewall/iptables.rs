//! Computes the `iptables-restore --noflush` input that maintains Shoal's chains in the `filter` and `raw`
//! tables, from the output of `iptables-save`. Does no I/O.
//!
//! ```text
//! raw     PREROUTING    -> SHOAL-PREROUTING   before the Engine's per-container drop rules
//! filter  INPUT         -> SHOAL-INPUT        first
//!         DOCKER-USER   -> SHOAL-FORWARD      after the operator's rules
//!         FORWARD       -> SHOAL-FORWARD      right after DOCKER-USER, or first without an Engine
//! ```
//!
//! `SHOAL-FORWARD` needs both jumps. The Engine moves its own rules to the top of `FORWARD` when it creates a
//! network, so only the jump in `DOCKER-USER` always precedes them. An operator's `RETURN` rule skips that
//! jump.

use std::collections::BTreeMap;

use super::allow_rules::{AcceptRule, AllowRules, FirewallHook, RULE_TAG, are_installed, describe};
use crate::network::model::addressing::IpFamily;
use crate::network::model::naming::DEVICE_PREFIX;

/// The chain that Docker provides for user rules, which runs before its own.
pub(super) const DOCKER_USER: &str = "DOCKER-USER";

/// The name of an iptables variant for messages, and its IP family.
pub(super) type Variant<'a> = (&'a str, IpFamily);

/// A table parsed from the output of `iptables-save`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct IptablesTable {
    /// The policy of each chain, or `-` for a user-defined chain.
    policies: BTreeMap<String, String>,
    /// The rules of each chain, without the `-A CHAIN ` prefix.
    rules: BTreeMap<String, Vec<String>>,
}

/// The changes for one table, and a summary of the result.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct IptablesPlan {
    /// Input for `iptables-restore --noflush`. `None` if the table is up to date.
    pub(super) script: Option<String>,
    /// Descriptions of Shoal's rules in the table, for the status output.
    pub(super) installed: Vec<String>,
}

/// Returns the name of Shoal's chain for a hook.
fn managed_chain(hook: FirewallHook) -> &'static str {
    match hook {
        FirewallHook::Prerouting => "SHOAL-PREROUTING",
        FirewallHook::Input => "SHOAL-INPUT",
        FirewallHook::Forward => "SHOAL-FORWARD",
    }
}

fn builtin_chain(hook: FirewallHook) -> &'static str {
    match hook {
        FirewallHook::Prerouting => "PREROUTING",
        FirewallHook::Input => "INPUT",
        FirewallHook::Forward => "FORWARD",
    }
}

/// Returns the rule that jumps to Shoal's chain for a hook, as `iptables-save` prints it.
fn jump(hook: FirewallHook) -> String {
    format!("-m comment --comment {RULE_TAG} -j {}", managed_chain(hook))
}

impl IptablesTable {
    /// Parses the output of `iptables-save -t TABLE`.
    pub(super) fn parse(text: &str) -> Self {
        let mut table = Self::default();
        for line in text.lines() {
            if let Some(chain) = line.strip_prefix(':') {
                let mut fields = chain.split_whitespace().map(str::to_owned);
                if let (Some(name), Some(policy)) = (fields.next(), fields.next()) {
                    table.policies.insert(name, policy);
                }
            } else if let Some(rule) = line.strip_prefix("-A ") {
                let (chain, rule) = rule.split_once(' ').unwrap_or((rule, ""));
                let rules = table.rules.entry(chain.to_owned()).or_default();
                rules.push(rule.to_owned());
            }
        }
        table
    }

    /// Returns the rules of a chain in order.
    pub(super) fn rules(&self, chain: &str) -> &[String] {
        self.rules.get(chain).map_or(&[], Vec::as_slice)
    }

    /// Returns whether the built-in chain of a hook could drop packets: it has foreign rules, or a policy
    /// other than `ACCEPT`.
    fn restricts(&self, hook: FirewallHook) -> bool {
        let chain = builtin_chain(hook);
        self.policies.get(chain).is_some_and(|policy| policy != "ACCEPT")
            || !self.foreign_rules(chain, hook).is_empty()
    }

    /// Returns the rules of a chain other than the jump to Shoal's chain for `hook`.
    fn foreign_rules(&self, chain: &str, hook: FirewallHook) -> Vec<&String> {
        let jump = format!("-j {}", managed_chain(hook));
        let rules = self.rules(chain).iter();
        rules.filter(|rule| !rule.ends_with(&jump)).collect()
    }

    /// Returns the index of the jump to `DOCKER-USER` among the foreign rules of `FORWARD`.
    fn docker_user_jump(&self) -> Option<usize> {
        let jump = format!("-j {DOCKER_USER}");
        let rules = self.foreign_rules(builtin_chain(FirewallHook::Forward), FirewallHook::Forward);
        rules.iter().position(|rule| rule.ends_with(&jump))
    }

    /// Returns whether the Engine keeps its rules in this `filter` table.
    pub(super) fn has_engine(&self) -> bool {
        self.docker_user_jump().is_some()
    }

    /// Returns the chains that must jump to Shoal's chain for `hook`, each with the index of the jump.
    fn jumps(&self, hook: FirewallHook) -> Vec<(&'static str, usize)> {
        // The position before the first foreign rule that satisfies `is_next`, or else the end of the chain.
        let position_before = |chain: &'static str, is_next: &dyn Fn(&str) -> bool| {
            let rules = self.foreign_rules(chain, hook);
            (chain, rules.iter().take_while(|rule| !is_next(rule)).count())
        };
        match (hook, self.docker_user_jump()) {
            (FirewallHook::Prerouting, _) => {
                // The Engine's drop rules for containers have the match `! -i BRIDGE`.
                let other_interface = format!("! -i {DEVICE_PREFIX}");
                vec![position_before(builtin_chain(hook), &|rule| {
                    rule.contains(&other_interface)
                })]
            }
            (FirewallHook::Forward, Some(index)) => vec![
                position_before(DOCKER_USER, &|rule| rule == "-j RETURN"),
                (builtin_chain(hook), index + 1),
            ],
            _ => vec![(builtin_chain(hook), 0)],
        }
    }

    /// Plans the changes to the `filter` table that install `allow_rules`, or that remove all of Shoal's
    /// rules for `None`.
    pub(super) fn plan_filter(&self, allow_rules: Option<&AllowRules>, variant: Variant) -> IptablesPlan {
        let hooks = [FirewallHook::Input, FirewallHook::Forward]
            .map(|hook| (hook, allow_rules.filter(|_| self.restricts(hook))));
        self.plan("filter", &hooks, variant)
    }

    /// Like [`Self::plan_filter`], for the `raw` table. The chain is installed before any drop rule exists,
    /// so that an Engine upgrade does not interrupt traffic.
    pub(super) fn plan_raw(&self, allow_rules: Option<&AllowRules>, variant: Variant) -> IptablesPlan {
        // `iptables-save` lists no chains for a table that holds rules written with `nft`.
        let is_readable = self
            .policies
            .contains_key(builtin_chain(FirewallHook::Prerouting));
        let (_, family) = variant;
        let allow_rules = allow_rules.filter(|rules| is_readable && rules.subnets(family).next().is_some());
        self.plan("raw", &[(FirewallHook::Prerouting, allow_rules)], variant)
    }

    /// Plans the changes to one table. Installs Shoal's chain for each hook that has allow rules, and removes
    /// it for the others.
    fn plan(
        &self,
        table: &str,
        hooks: &[(FirewallHook, Option<&AllowRules>)],
        (variant, family): Variant,
    ) -> IptablesPlan {
        let mut result = IptablesPlan::default();
        let mut lines = Vec::new();
        for &(hook, allow_rules) in hooks {
            let Some(allow_rules) = allow_rules.filter(|allow_rules| allow_rules.uses_family(family)) else {
                lines.extend(self.remove_chain(hook));
                continue;
            };
            let rules = allow_rules.for_iptables(hook, family);
            lines.extend(self.install_chain(hook, &rules));
            let (from, _) = self.jumps(hook)[0];
            let to = managed_chain(hook);
            let allowed = describe(&rules);
            result
                .installed
                .push(format!("{variant} {from} → {to}: {allowed}"));
        }
        if !lines.is_empty() {
            result.script = Some(format!("*{table}\n{}\nCOMMIT\n", lines.join("\n")));
        }
        result
    }

    /// Returns the commands that bring Shoal's chain for `hook`, and the jumps to it, up to date.
    fn install_chain(&self, hook: FirewallHook, rules: &[AcceptRule]) -> Vec<String> {
        let mut lines = Vec::new();
        let managed_chain = managed_chain(hook);
        let comments = self.rules(managed_chain).iter().filter_map(|rule| comment(rule));
        if !self.policies.contains_key(managed_chain) || !are_installed(rules, &comments.collect::<Vec<_>>())
        {
            // Declaring a chain creates it, or flushes it if it exists.
            lines.push(format!(":{managed_chain} - [0:0]"));
            lines.extend(rules.iter().map(|rule| {
                let (matches, comment) = (&rule.matches, rule.comment());
                format!("-A {managed_chain} {matches} -m comment --comment \"{comment}\" -j ACCEPT")
            }));
        }
        // If any jump is missing, misplaced or surplus, delete all of them and insert them again.
        let jumps = self.jumps(hook);
        let jump = jump(hook);
        let deletions = self.delete_jumps(hook);
        let is_in_place = |(chain, index): &(&str, usize)| self.rules(chain).get(*index) == Some(&jump);
        if deletions.len() != jumps.len() || !jumps.iter().all(is_in_place) {
            lines.extend(deletions);
            for (chain, index) in jumps {
                lines.push(format!("-I {chain} {} {jump}", index + 1));
            }
        }
        lines
    }

    /// Returns the commands that delete every jump to Shoal's chain for `hook`.
    fn delete_jumps(&self, hook: FirewallHook) -> Vec<String> {
        let jump_suffix = format!("-j {}", managed_chain(hook));
        let chains = self.rules.iter();
        let rules = chains.flat_map(|(chain, rules)| rules.iter().map(move |rule| (chain, rule)));
        let managed_jumps = rules.filter(|(_, rule)| rule.ends_with(&jump_suffix));
        managed_jumps
            .map(|(chain, rule)| format!("-D {chain} {rule}"))
            .collect()
    }

    fn remove_chain(&self, hook: FirewallHook) -> Vec<String> {
        let managed_chain = managed_chain(hook);
        let mut lines = self.delete_jumps(hook);
        if self.policies.contains_key(managed_chain) {
            lines.extend([format!("-F {managed_chain}"), format!("-X {managed_chain}")]);
        }
        lines
    }
}

/// Returns a rule's comment if it is quoted. `iptables-save` does not quote a single word.
fn comment(rule: &str) -> Option<&str> {
    let (_, rest) = rule.split_once("--comment \"")?;
    Some(rest.split_once('"')?.0)
}

#[cfg(test)]
mod tests;
