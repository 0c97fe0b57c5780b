//! A model of another program's firewall rules, which both iptables and nftables are read into, and an interpreter that
//! runs a sample packet through them. Does no I/O.
//!
//! Matching is three-valued, because the model lacks some matches and a sample may lack some facts.

pub(super) mod iptables;
pub(super) mod nftables;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use shoal_proto::object::service::Protocol;

/// Maximum depth of jumps that are followed.
const JUMP_DEPTH_MAX: usize = 16;

/// A test of one property of a packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Match {
    /// The name of the incoming interface, or a prefix followed by `*`.
    Input(String),
    Output(String),
    Source(Vec<RangeInclusive<IpAddr>>),
    Destination(Vec<RangeInclusive<IpAddr>>),
    /// Only the protocols that can be published are listed.
    Protocol(Vec<Protocol>),
    /// The destination port.
    Port(Vec<RangeInclusive<u16>>),
    /// Conntrack states, in lower case.
    State(Vec<String>),
    /// A test with the same result for every packet, such as one of the IP family.
    Always(bool),
    /// A test of flags, of the address type or of a rate, with its result for an ordinary packet that opens a connection.
    Usually(bool),
    Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Condition {
    pub(super) test: Match,
    pub(super) is_negated: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

/// A rule with a verdict. One that lists alternatives, such as a verdict map, becomes several.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Rule {
    pub(super) conditions: Vec<Condition>,
    pub(super) verdict: Verdict,
    /// Identifies the rule within its table, in the tool's own syntax.
    pub(super) origin: String,
}

/// The chains of one table, for one IP family and without Shoal's rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Chains(pub(super) BTreeMap<String, Vec<Rule>>);

/// A sample packet. `None` stands for a fact that cannot be predicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Packet<'a> {
    pub(super) input: Option<&'a str>,
    pub(super) output: Option<&'a str>,
    pub(super) from: IpAddr,
    pub(super) to: IpAddr,
    pub(super) protocol: Protocol,
    pub(super) port: u16,
    pub(super) state: Option<&'a str>,
}

/// The result of running a packet through a chain.
#[derive(Debug)]
pub(super) enum Outcome<'a> {
    /// This rule drops the packet.
    Dropped(&'a Rule),
    /// The packet continues in the calling chain.
    Returned,
    /// The packet is accepted, or possibly accepted.
    Passed,
}

impl Match {
    pub(super) const fn holds(self) -> Condition {
        self.negated_if(false)
    }

    pub(super) const fn negated_if(self, is_negated: bool) -> Condition {
        Condition {
            test: self,
            is_negated,
        }
    }

    fn protocols<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let names = Vec::from_iter(names);
        let is_named = |protocol: &Protocol| names.contains(&protocol.to_string().as_str());
        Self::Protocol(Protocol::ALL.into_iter().filter(is_named).collect())
    }
}

impl Condition {
    /// Returns whether the packet meets the condition, or `None` if that is unknown.
    pub(super) fn is_met(&self, packet: &Packet<'_>) -> Option<bool> {
        let matches = match &self.test {
            Match::Input(pattern) => is_device(pattern, packet.input?),
            Match::Output(pattern) => is_device(pattern, packet.output?),
            Match::Source(ranges) => ranges.iter().any(|range| range.contains(&packet.from)),
            Match::Destination(ranges) => ranges.iter().any(|range| range.contains(&packet.to)),
            Match::Protocol(protocols) => protocols.contains(&packet.protocol),
            Match::Port(ranges) => ranges.iter().any(|range| range.contains(&packet.port)),
            Match::State(states) => states.contains(&packet.state?.to_owned()),
            Match::Always(result) => *result,
            Match::Usually(_) | Match::Unknown => return None,
        };
        Some(matches != self.is_negated)
    }
}

fn is_device(pattern: &str, device: &str) -> bool {
    pattern
        .strip_suffix('*')
        .map_or(device == pattern, |prefix| device.starts_with(prefix))
}

impl Rule {
    fn applies_to(&self, packet: &Packet<'_>) -> Option<bool> {
        self.applies_if(&|condition| condition.is_met(packet))
    }

    fn applies_if(&self, is_met: &dyn Fn(&Condition) -> Option<bool>) -> Option<bool> {
        let results = || self.conditions.iter().map(is_met);
        match results().any(|result| result == Some(false)) {
            true => Some(false),
            false => results().all(|result| result.is_some()).then_some(true),
        }
    }

    /// Returns the chain to which the rule leads.
    pub(super) fn target(&self) -> Option<&str> {
        match &self.verdict {
            Verdict::Jump(chain) | Verdict::Goto(chain) => Some(chain),
            Verdict::Accept | Verdict::Drop | Verdict::Return => None,
        }
    }
}

impl Chains {
    pub(super) fn rules(&self, chain: &str) -> &[Rule] {
        self.0.get(chain).map_or(&[], Vec::as_slice)
    }

    /// Returns `chain` and all chains below it.
    pub(super) fn reachable<'a>(&'a self, chain: &'a str) -> BTreeSet<&'a str> {
        let (mut pending, mut seen) = (vec![chain], BTreeSet::new());
        while let Some(chain) = pending.pop() {
            if seen.insert(chain) {
                pending.extend(self.rules(chain).iter().filter_map(Rule::target));
            }
        }
        seen
    }

    /// Returns the rules of `chain` and of all chains below it.
    pub(super) fn rules_below<'a>(&'a self, chain: &'a str) -> impl Iterator<Item = &'a Rule> {
        self.reachable(chain)
            .into_iter()
            .flat_map(|chain| self.rules(chain))
    }

    /// Returns the worst outcome of any path through a chain: a drop, else a return. A rule with a condition for which
    /// `is_met` returns `None` is both taken and skipped.
    pub(super) fn worst_case(&self, chain: &str, is_met: &dyn Fn(&Condition) -> Option<bool>) -> Outcome<'_> {
        self.worst_case_at(chain, is_met, 0)
    }

    fn worst_case_at(
        &self,
        chain: &str,
        is_met: &dyn Fn(&Condition) -> Option<bool>,
        depth: usize,
    ) -> Outcome<'_> {
        let mut worst = Outcome::Passed;
        for rule in self.rules(chain) {
            let applies = rule.applies_if(is_met);
            let outcome = match &rule.verdict {
                _ if applies == Some(false) => continue,
                Verdict::Accept => Outcome::Passed,
                Verdict::Return => Outcome::Returned,
                Verdict::Jump(next) | Verdict::Goto(next) if depth < JUMP_DEPTH_MAX => {
                    self.worst_case_at(next, is_met, depth + 1)
                }
                Verdict::Drop | Verdict::Jump(_) | Verdict::Goto(_) => Outcome::Dropped(rule),
            };
            match outcome {
                Outcome::Dropped(_) => return outcome,
                Outcome::Returned if matches!(rule.verdict, Verdict::Jump(_)) => continue,
                Outcome::Returned => worst = Outcome::Returned,
                Outcome::Passed => {}
            }
            if applies == Some(true) {
                return worst;
            }
        }
        Outcome::Returned
    }

    /// Runs a packet through a chain, following jumps and gotos. A drop is certain.
    pub(super) fn run(&self, chain: &str, packet: &Packet<'_>) -> Outcome<'_> {
        self.run_at(chain, packet, 0)
    }

    fn run_at(&self, chain: &str, packet: &Packet<'_>, depth: usize) -> Outcome<'_> {
        if depth == JUMP_DEPTH_MAX {
            return Outcome::Passed;
        }
        for rule in self.rules(chain) {
            match (rule.applies_to(packet), &rule.verdict) {
                (Some(false), _) | (None, Verdict::Drop) => {}
                // The rule may let the packet through, so a later drop is uncertain.
                (None, _) | (_, Verdict::Accept) => return Outcome::Passed,
                (_, Verdict::Drop) => return Outcome::Dropped(rule),
                (_, Verdict::Return) => return Outcome::Returned,
                (_, Verdict::Goto(next)) => return self.run_at(next, packet, depth + 1),
                (_, Verdict::Jump(next)) => match self.run_at(next, packet, depth + 1) {
                    Outcome::Returned => {}
                    outcome => return outcome,
                },
            }
        }
        Outcome::Returned
    }
}

/// Parses `ADDRESS`, `ADDRESS/LENGTH` or `FIRST-LAST`.
pub(super) fn parse_addresses(text: &str) -> Option<RangeInclusive<IpAddr>> {
    if let Ok(block) = text.parse::<IpNet>() {
        return Some(addresses_of(block));
    }
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

pub(super) fn addresses_of(block: IpNet) -> RangeInclusive<IpAddr> {
    block.network()..=block.broadcast()
}
