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

use super::openings::{Hook, MARK, Openings, Rule, told};
use crate::network::ours::DEVICE_PREFIX;
use crate::network::side::Family;

/// The chain that Docker provides for user rules, which runs before its own.
pub(super) const DOCKER_USER: &str = "DOCKER-USER";

/// A table parsed from the output of `iptables-save`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Table {
    /// The policy of each chain, or `-` for a user-defined chain.
    policies: BTreeMap<String, String>,
    /// The rules of each chain, without the `-A CHAIN ` prefix.
    rules: BTreeMap<String, Vec<String>>,
}

/// The changes for one table, and a summary of the result.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Steps {
    /// Input for `iptables-restore --noflush`. `None` if the table is up to date.
    pub(super) script: Option<String>,
    /// Descriptions of Shoal's rules in the table, for the status output.
    pub(super) kept: Vec<String>,
}

/// Returns the name of Shoal's chain for a hook.
fn own(hook: Hook) -> &'static str {
    match hook {
        Hook::Prerouting => "SHOAL-PREROUTING",
        Hook::Input => "SHOAL-INPUT",
        Hook::Forward => "SHOAL-FORWARD",
    }
}

fn base(hook: Hook) -> &'static str {
    match hook {
        Hook::Prerouting => "PREROUTING",
        Hook::Input => "INPUT",
        Hook::Forward => "FORWARD",
    }
}

fn jump(hook: Hook) -> String {
    format!("-m comment --comment {MARK} -j {}", own(hook))
}

impl Table {
    /// Parses the output of `iptables-save -t TABLE`.
    pub(super) fn read(text: &str) -> Self {
        let mut table = Self::default();
        for line in text.lines() {
            if let Some(chain) = line.strip_prefix(':') {
                let mut words = chain.split_whitespace().map(str::to_owned);
                let (name, policy) = (words.next(), words.next());
                table.policies.extend(name.zip(policy));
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
    fn restricts(&self, hook: Hook) -> bool {
        let ours = format!("-j {}", own(hook));
        let policy = self.policies.get(base(hook));
        let theirs = self.rules(base(hook)).iter();
        policy.is_some_and(|policy| policy != "ACCEPT")
            || theirs.into_iter().any(|rule| !rule.ends_with(&ours))
    }

    /// Returns the rules of a chain other than the jump to Shoal's chain for `hook`.
    fn foreign(&self, chain: &str, hook: Hook) -> Vec<&String> {
        let jump = format!("-j {}", own(hook));
        self.rules(chain)
            .iter()
            .filter(|rule| !rule.ends_with(&jump))
            .collect()
    }

    /// Returns the index of the jump to `DOCKER-USER` among the foreign rules of `FORWARD`.
    fn docker_user_jump(&self) -> Option<usize> {
        let jump = format!("-j {DOCKER_USER}");
        let rules = self.foreign(base(Hook::Forward), Hook::Forward);
        rules.iter().position(|rule| rule.ends_with(&jump))
    }

    /// Returns whether the Engine keeps its rules in this `filter` table.
    pub(super) fn has_engine(&self) -> bool {
        self.docker_user_jump().is_some()
    }

    /// Returns the chains that must jump to Shoal's chain for `hook`, each with the index of the jump.
    fn jumps(&self, hook: Hook) -> Vec<(&'static str, usize)> {
        let before = |chain: &'static str, is_next: &dyn Fn(&str) -> bool| {
            let rules = self.foreign(chain, hook);
            (chain, rules.iter().take_while(|rule| !is_next(rule)).count())
        };
        match (hook, self.docker_user_jump()) {
            (Hook::Prerouting, _) => {
                let other_interface = format!("! -i {DEVICE_PREFIX}");
                vec![before(base(hook), &|rule| rule.contains(&other_interface))]
            }
            (Hook::Forward, Some(index)) => vec![
                before(DOCKER_USER, &|rule| rule == "-j RETURN"),
                (base(hook), index + 1),
            ],
            _ => vec![(base(hook), 0)],
        }
    }

    /// Plans the changes to the `filter` table that install `openings`, or that remove all of Shoal's rules
    /// for `None`. `kind` names the iptables variant in messages.
    pub(super) fn steps(&self, openings: Option<&Openings>, (kind, family): (&str, Family)) -> Steps {
        let hooks =
            [Hook::Input, Hook::Forward].map(|hook| (hook, openings.filter(|_| self.restricts(hook))));
        self.plan("filter", &hooks, (kind, family))
    }

    /// Like [`Self::steps`], for the `raw` table. The chain is installed before any drop rule exists, so that an Engine
    /// upgrade does not interrupt traffic.
    pub(super) fn raw_steps(&self, openings: Option<&Openings>, (kind, family): (&str, Family)) -> Steps {
        // `iptables-save` lists no chains for a table that holds rules written with `nft`.
        let is_readable = self.policies.contains_key(base(Hook::Prerouting));
        let openings = openings.filter(|openings| is_readable && openings.subnets(family).next().is_some());
        self.plan("raw", &[(Hook::Prerouting, openings)], (kind, family))
    }

    fn plan(
        &self,
        table: &str,
        hooks: &[(Hook, Option<&Openings>)],
        (kind, family): (&str, Family),
    ) -> Steps {
        let mut steps = Steps::default();
        let mut lines = Vec::new();
        for &(hook, openings) in hooks {
            let Some(openings) = openings.filter(|openings| openings.concern(family)) else {
                lines.extend(self.close(hook));
                continue;
            };
            let rules = openings.for_iptables(hook, family);
            lines.extend(self.open(hook, &rules));
            let (from, _) = self.jumps(hook)[0];
            steps
                .kept
                .push(format!("{kind} {from} → {}: {}", own(hook), told(&rules)));
        }
        if !lines.is_empty() {
            steps.script = Some(format!("*{table}\n{}\nCOMMIT\n", lines.join("\n")));
        }
        steps
    }

    fn open(&self, hook: Hook, rules: &[Rule]) -> Vec<String> {
        let mut lines = Vec::new();
        let own = own(hook);
        let wanted = rules.iter().map(Rule::comment);
        let is = self.rules(own).iter().filter_map(|rule| comment(rule));
        if !self.policies.contains_key(own) || !wanted.eq(is) {
            // Declaring a chain creates it, or flushes it if it exists.
            lines.push(format!(":{own} - [0:0]"));
            lines.extend(rules.iter().map(|rule| {
                let (matches, comment) = (&rule.matches, rule.comment());
                format!("-A {own} {matches} -m comment --comment \"{comment}\" -j ACCEPT")
            }));
        }
        let (jumps, jump, existing) = (self.jumps(hook), jump(hook), self.leave(hook));
        let is_in_place = |(chain, index): &(&str, usize)| self.rules(chain).get(*index) == Some(&jump);
        if existing.len() != jumps.len() || !jumps.iter().all(is_in_place) {
            lines.extend(existing);
            lines.extend(
                jumps
                    .iter()
                    .map(|(chain, index)| format!("-I {chain} {} {jump}", index + 1)),
            );
        }
        lines
    }

    /// Returns the commands that delete every jump to Shoal's chain for `hook`.
    fn leave(&self, hook: Hook) -> Vec<String> {
        let ending = format!("-j {}", own(hook));
        let all = self.rules.iter();
        let all = all.flat_map(|(chain, rules)| rules.iter().map(move |rule| (chain, rule)));
        let ours = all.filter(|(_, rule)| rule.ends_with(&ending));
        ours.map(|(chain, rule)| format!("-D {chain} {rule}")).collect()
    }

    fn close(&self, hook: Hook) -> Vec<String> {
        let own = own(hook);
        let mut lines = self.leave(hook);
        if self.policies.contains_key(own) {
            lines.extend([format!("-F {own}"), format!("-X {own}")]);
        }
        lines
    }
}

/// Returns a rule's comment if it is quoted. `iptables-save` does not quote a single word.
fn comment(rule: &str) -> Option<String> {
    let (_, rest) = rule.split_once("--comment \"")?;
    let (comment, _) = rest.split_once('"')?;
    Some(comment.to_owned())
}

#[cfg(test)]
#[path = "iptables_test.rs"]
mod tests;
