//! Finds the places in a foreign firewall that follow its explicit rules and precede its default denial. Does no I/O.
//!
//! Shoal admits public clients only there, so a ban or a rule for one of the ports still applies to them.
//!
//! ```text
//! -s 192.0.2.9 -j DROP             explicit
//! -p tcp --dport 443 -j fail2ban   explicit, because that chain can drop
//!                                  <- Shoal's rule
//! -j LOG
//! -i eth0 -j REJECT                the default denial, like a drop policy
//! ```

use std::collections::{BTreeMap, BTreeSet};

/// Maximum depth of jumps that are followed.
const JUMP_DEPTH_MAX: usize = 16;

/// The packets to which a rule applies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RuleScope {
    #[default]
    All,
    /// It matches only a protocol, an interface or a connection's state.
    General,
    /// It also matches a destination port.
    Port,
    /// It matches anything else, such as an address, a set or a rate.
    Clients,
}

/// The properties of a foreign rule that both iptables and nftables have.
#[derive(Debug, Default)]
pub(super) struct ForeignRule<'a> {
    pub(super) scope: RuleScope,
    /// The destination ports that it lists singly.
    pub(super) ports: Vec<u16>,
    pub(super) drops: bool,
    pub(super) accepts: bool,
    /// Whether it is a `return` or a `goto`.
    pub(super) leaves_chain: bool,
    /// The chains to which it may jump.
    pub(super) targets: Vec<&'a str>,
}

impl ForeignRule<'_> {
    fn is_general(&self) -> bool {
        self.scope <= RuleScope::General
    }

    /// Returns whether no packet reaches the next rule.
    fn is_final(&self) -> bool {
        self.scope == RuleScope::All && (self.drops || self.accepts || self.leaves_chain)
    }
}

/// The chains of one table, without Shoal's rules.
pub(super) struct ForeignChains<'a>(pub(super) BTreeMap<&'a str, Vec<ForeignRule<'a>>>);

impl<'a> ForeignChains<'a> {
    /// Returns each chain that needs an accept rule for the packets that enter at `base`, with the index of the rule that
    /// must follow it. The result is empty if nothing is denied by default.
    pub(super) fn openings(&self, base: &'a str, has_drop_policy: bool) -> BTreeSet<(&'a str, usize)> {
        self.openings_below(base, has_drop_policy, 0)
    }

    fn openings_below(
        &self,
        chain: &'a str,
        is_denied_after: bool,
        depth: usize,
    ) -> BTreeSet<(&'a str, usize)> {
        let (rules, mut openings) = (self.rules(chain), BTreeSet::new());
        let last_explicit = self.last_explicit(chain, depth);
        let index = last_explicit.map_or(0, |last| last + 1);
        let last = last_explicit.map(|last| &rules[last]);
        let is_unreachable = last.is_some_and(ForeignRule::is_final);
        if !is_unreachable
            && (is_denied_after
                || rules[index..]
                    .iter()
                    .any(|rule| self.may(rule, |rule| rule.drops)))
        {
            openings.insert((chain, index));
        }
        // A chain with explicit rules may end in a denial of its own.
        for target in last
            .filter(|rule| rule.is_general())
            .iter()
            .flat_map(|rule| &rule.targets)
        {
            openings.extend(self.openings_below(target, is_unreachable && is_denied_after, depth + 1));
        }
        openings
    }

    /// Returns whether an accept rule at this index would follow all explicit rules of its chain, and precede any denial.
    pub(super) fn is_opening(&self, chain: &str, index: usize) -> bool {
        let first = self.last_explicit(chain, 0).map_or(0, |last| last + 1);
        let between = self.rules(chain).get(first..index);
        between.is_some_and(|rules| !rules.iter().any(|rule| self.may(rule, |rule| rule.drops)))
    }

    /// Returns the index of the last rule that can drop some clients or ports and not others.
    fn last_explicit(&self, chain: &str, depth: usize) -> Option<usize> {
        let rules = self.rules(chain);
        // A denial that some clients skip by returning is a list of the allowed ones.
        let is_return =
            |rule: &ForeignRule<'_>| !rule.is_general() && rule.leaves_chain && rule.targets.is_empty();
        let first_return = rules.iter().position(is_return).unwrap_or(usize::MAX);
        let is_explicit =
            |(index, rule): (usize, &ForeignRule<'a>)| match rule.is_general() && index < first_return {
                true => rule
                    .targets
                    .iter()
                    .any(|target| self.last_explicit(target, depth + 1).is_some()),
                false => self.may(rule, |rule| rule.drops),
            };
        (depth < JUMP_DEPTH_MAX).then(|| rules.iter().enumerate().rposition(is_explicit))?
    }

    /// Returns the ports that the operator opens for some clients only, such as those of a CDN. Shoal leaves them alone.
    pub(super) fn restricted_ports(&self, base: &'a str) -> BTreeSet<u16> {
        let rules = self
            .reachable([base])
            .into_iter()
            .flat_map(|chain| self.rules(chain));
        let is_plain = |rule: &ForeignRule<'_>| rule.scope <= RuleScope::Port && rule.targets.is_empty();
        let restricting = rules
            .filter(|rule| !rule.ports.is_empty() && !is_plain(rule) && self.may(rule, |rule| rule.accepts));
        restricting.flat_map(|rule| rule.ports.iter().copied()).collect()
    }

    /// Returns whether any rule that is reachable from `chain` may drop or reject a packet.
    pub(super) fn may_drop(&self, chain: &'a str) -> bool {
        self.rules(chain)
            .iter()
            .any(|rule| self.may(rule, |rule| rule.drops))
    }

    /// Returns whether `rule`, or a rule of a chain below it, has an effect.
    fn may(&self, rule: &ForeignRule<'a>, has_effect: fn(&ForeignRule<'a>) -> bool) -> bool {
        let below = self.reachable(rule.targets.iter().copied());
        has_effect(rule)
            || below
                .into_iter()
                .flat_map(|chain| self.rules(chain))
                .any(has_effect)
    }

    /// Returns `chains` and all chains below them.
    pub(super) fn reachable(&self, chains: impl IntoIterator<Item = &'a str>) -> BTreeSet<&'a str> {
        let (mut pending, mut seen) = (Vec::from_iter(chains), BTreeSet::new());
        while let Some(chain) = pending.pop() {
            if seen.insert(chain) {
                pending.extend(
                    self.0
                        .get(chain)
                        .into_iter()
                        .flatten()
                        .flat_map(|rule| &rule.targets),
                );
            }
        }
        seen
    }

    /// Returns the rules of a chain that a packet can reach.
    fn rules(&self, chain: &str) -> &[ForeignRule<'a>] {
        let rules = self.0.get(chain).map_or(&[][..], Vec::as_slice);
        rules
            .split_inclusive(ForeignRule::is_final)
            .next()
            .unwrap_or_default()
    }
}
