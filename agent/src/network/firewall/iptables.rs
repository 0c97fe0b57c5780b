//! Computes the `iptables-restore --noflush` input that maintains Shoal's chains in the `filter` and `raw`
//! tables, from the output of `iptables-save`. Does no I/O.
//!
//! ```text
//! raw     PREROUTING    -> SHOAL-PREROUTING   before the Engine's per-container drop rules
//! filter  INPUT         -> SHOAL-INPUT        first
//!         INPUT         -> SHOAL-INGRESS      before the default denial
//!         OUTPUT        -> SHOAL-OUTPUT       first, if its policy is to drop
//!         DOCKER-USER   -> SHOAL-FORWARD      after the operator's rules
//!         FORWARD       -> SHOAL-FORWARD      right after DOCKER-USER, or first without an Engine
//!         FORWARD       -> SHOAL-PUBLISHED    before the default denial, without an Engine
//! ```
//!
//! `SHOAL-FORWARD` needs both jumps. The Engine moves its own rules to the top of `FORWARD` when it creates a
//! network, so only the jump in `DOCKER-USER` always precedes them. An operator's `RETURN` rule skips that
//! jump. With an Engine, that chain also admits the clients of published ports, as the Engine's own rules do.

mod foreign;

use std::collections::{BTreeMap, BTreeSet};

use super::allow_rules::{AcceptRule, AllowRules, FirewallHook, RULE_TAG, are_installed, describe};
use super::default_deny::ForeignChains;
use crate::network::model::addressing::IpFamily;
use crate::network::model::naming::DEVICE_PREFIX;

/// The chain that Docker provides for user rules, which runs before its own.
pub(super) const DOCKER_USER: &str = "DOCKER-USER";

/// The name of an iptables variant for messages, and its IP family.
pub(super) type Variant<'a> = (&'a str, IpFamily);

/// A jump to one of Shoal's chains: its chain, the number of foreign rules before it, and its text.
type Jump<'a> = (&'a str, usize, String);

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
        FirewallHook::Output => "SHOAL-OUTPUT",
        FirewallHook::Forward => "SHOAL-FORWARD",
        FirewallHook::Ingress => "SHOAL-INGRESS",
        FirewallHook::Published => "SHOAL-PUBLISHED",
    }
}

fn builtin_chain(hook: FirewallHook) -> &'static str {
    match hook {
        FirewallHook::Prerouting => "PREROUTING",
        FirewallHook::Input | FirewallHook::Ingress => "INPUT",
        FirewallHook::Output => "OUTPUT",
        FirewallHook::Forward | FirewallHook::Published => "FORWARD",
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

    pub(super) fn has_drop_policy(&self, chain: &str) -> bool {
        self.policies.get(chain).is_some_and(|policy| policy != "ACCEPT")
    }

    /// Returns whether the built-in chain of a hook could drop packets: it has foreign rules, or a policy
    /// other than `ACCEPT`.
    fn restricts(&self, hook: FirewallHook) -> bool {
        let chain = builtin_chain(hook);
        self.has_drop_policy(chain) || (hook != FirewallHook::Output && !self.foreign_rules(chain).is_empty())
    }

    /// Returns the rules of a chain other than the jumps to Shoal's chains.
    pub(super) fn foreign_rules(&self, chain: &str) -> Vec<&String> {
        self.rules(chain)
            .iter()
            .filter(|rule| !is_managed(rule))
            .collect()
    }

    fn foreign_chains(&self) -> ForeignChains<'_> {
        let parse = |chain| {
            let rules = self.foreign_rules(chain).into_iter();
            (
                chain,
                rules
                    .map(|rule| foreign::parse(rule, |target| self.policies.contains_key(target)))
                    .collect(),
            )
        };
        ForeignChains(self.rules.keys().map(String::as_str).map(parse).collect())
    }

    /// Returns the ports that the operator's rules open for some clients only.
    pub(super) fn restricted_ports(&self) -> BTreeSet<u16> {
        self.foreign_chains()
            .restricted_ports(builtin_chain(FirewallHook::Input))
    }

    /// Returns the index of the jump to `DOCKER-USER` among the foreign rules of `FORWARD`.
    fn docker_user_jump(&self) -> Option<usize> {
        let jump = format!("-j {DOCKER_USER}");
        let rules = self.foreign_rules(builtin_chain(FirewallHook::Forward));
        rules.iter().position(|rule| rule.ends_with(&jump))
    }

    /// Returns whether the Engine keeps its rules in this `filter` table.
    pub(super) fn has_engine(&self) -> bool {
        self.docker_user_jump().is_some()
    }

    /// Returns the chains that must jump to Shoal's chain for `hook`, each with the number of foreign rules before the jump.
    fn jumps(&self, hook: FirewallHook) -> Vec<(&str, usize)> {
        // The position before the first foreign rule that satisfies `is_next`, or else the end of the chain.
        let position_before = |chain: &'static str, is_next: &dyn Fn(&str) -> bool| {
            let rules = self.foreign_rules(chain);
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
            (FirewallHook::Input | FirewallHook::Output | FirewallHook::Forward, _) => {
                vec![(builtin_chain(hook), 0)]
            }
            (FirewallHook::Published, Some(_)) => Vec::new(),
            (FirewallHook::Ingress | FirewallHook::Published, _) => self.openings(hook),
        }
    }

    /// Returns the places before the default denial. ufw reloads in several steps, during which its chains are empty and its
    /// policy accepts. A jump in the built-in chain therefore stays for as long as its place is right.
    fn openings(&self, hook: FirewallHook) -> Vec<(&str, usize)> {
        let (base, foreign) = (builtin_chain(hook), self.foreign_chains());
        let mut places = BTreeMap::from_iter(foreign.openings(base, self.has_drop_policy(base)));
        let existing = self.existing_jumps().into_iter();
        let mut in_base = existing.filter(|(chain, _, rule)| *chain == base && *rule == jump(hook));
        if let Some((_, index, _)) = in_base.find(|(_, index, _)| foreign.is_opening(base, *index)) {
            places.insert(base, index);
        }
        Vec::from_iter(places)
    }

    fn existing_jumps(&self) -> Vec<Jump<'_>> {
        let mut jumps = Vec::new();
        for (chain, rules) in &self.rules {
            let managed = rules
                .iter()
                .enumerate()
                .filter(|(_, rule)| is_managed(rule))
                .enumerate();
            jumps.extend(
                managed.map(|(earlier, (index, rule))| (chain.as_str(), index - earlier, rule.clone())),
            );
        }
        jumps
    }

    /// Plans the changes to the `filter` table that install `allow_rules`, or that remove all of Shoal's
    /// rules for `None`.
    pub(super) fn plan_filter(&self, allow_rules: Option<&AllowRules>, variant: Variant) -> IptablesPlan {
        let hooks = [
            FirewallHook::Input,
            FirewallHook::Forward,
            FirewallHook::Ingress,
            FirewallHook::Published,
            FirewallHook::Output,
        ]
        .map(|hook| {
            // A firewall that is enabled later, such as ufw, must find the tunnels' rules in place.
            let is_needed = self.restricts(hook) || (hook == FirewallHook::Input && self.has_engine());
            (hook, allow_rules.filter(|_| is_needed))
        });
        let mut plan = self.plan("filter", &hooks, variant);
        let denying = allow_rules.filter(|_| !self.jumps(FirewallHook::Ingress).is_empty());
        plan.installed.extend(
            denying
                .iter()
                .flat_map(|rules| rules.describe_restricted(variant.0)),
        );
        plan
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
        let (mut lines, mut removals, mut jumps) = (Vec::new(), Vec::new(), Vec::new());
        for &(hook, allow_rules) in hooks {
            let allow_rules = allow_rules.filter(|allow_rules| allow_rules.uses_family(family));
            let rules = allow_rules.map_or_else(Vec::new, |allow_rules| {
                self.accept_rules(allow_rules, hook, family)
            });
            let (chain, places) = (managed_chain(hook), self.jumps(hook));
            if let Some((from, _)) = places.first().filter(|_| !rules.is_empty()) {
                result
                    .installed
                    .push(format!("{variant} {from} → {chain}: {}", describe(&rules)));
                lines.extend(self.fill_chain(chain, &rules));
                jumps.extend(places.into_iter().map(|(from, index)| (from, index, jump(hook))));
            } else if self.policies.contains_key(chain) {
                removals.extend([format!("-F {chain}"), format!("-X {chain}")]);
            }
        }
        lines.extend(self.place_jumps(jumps));
        lines.extend(removals);
        if !lines.is_empty() {
            result.script = Some(format!("*{table}\n{}\nCOMMIT\n", lines.join("\n")));
        }
        result
    }

    fn accept_rules(
        &self,
        allow_rules: &AllowRules,
        hook: FirewallHook,
        family: IpFamily,
    ) -> Vec<AcceptRule> {
        let mut rules = allow_rules.for_iptables(hook, family);
        if hook == FirewallHook::Forward && self.has_engine() {
            rules.extend(allow_rules.for_iptables(FirewallHook::Published, family));
        }
        rules
    }

    /// Returns the commands that bring one of Shoal's chains up to date.
    fn fill_chain(&self, chain: &str, rules: &[AcceptRule]) -> Vec<String> {
        let comments: Vec<_> = self
            .rules(chain)
            .iter()
            .filter_map(|rule| comment(rule))
            .collect();
        if self.policies.contains_key(chain) && are_installed(rules, &comments) {
            return Vec::new();
        }
        let appends = rules.iter().map(|rule| {
            let (matches, comment) = (&rule.matches, rule.comment());
            format!("-A {chain} {matches} -m comment --comment \"{comment}\" -j ACCEPT")
        });
        // Declaring a chain creates it, or flushes it if it exists.
        [format!(":{chain} - [0:0]")].into_iter().chain(appends).collect()
    }

    /// Returns the commands that leave exactly these jumps. If any is missing, misplaced or surplus, all are deleted and
    /// inserted again.
    fn place_jumps(&self, mut desired: Vec<Jump<'_>>) -> Vec<String> {
        let mut existing = self.existing_jumps();
        existing.sort();
        desired.sort();
        if existing == desired {
            return Vec::new();
        }
        let deletions = existing
            .iter()
            .map(|(chain, _, rule)| format!("-D {chain} {rule}"));
        // From the end, so that no insertion shifts a later one.
        let insertions = desired
            .iter()
            .rev()
            .map(|(chain, index, rule)| format!("-I {chain} {} {rule}", index + 1));
        deletions.chain(insertions).collect()
    }
}

/// Returns whether a rule jumps to one of Shoal's chains.
fn is_managed(rule: &str) -> bool {
    rule.rsplit_once("-j ")
        .is_some_and(|(_, target)| target.starts_with("SHOAL-"))
}

/// Returns a rule's comment if it is quoted. `iptables-save` does not quote a single word.
fn comment(rule: &str) -> Option<&str> {
    let (_, rest) = rule.split_once("--comment \"")?;
    Some(rest.split_once('"')?.0)
}

#[cfg(test)]
mod tests;
