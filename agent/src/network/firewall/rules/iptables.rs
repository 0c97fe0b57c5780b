//! Reads the rules that `iptables-save` prints.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use super::{Chains, Match, Rule, Verdict, parse_addresses};
use crate::network::firewall::iptables::IptablesTable;

/// The modules that match by their options alone.
const MODULES: [&str; 13] = [
    "addrtype",
    "comment",
    "conntrack",
    "hashlimit",
    "iprange",
    "limit",
    "multiport",
    "pkttype",
    "sctp",
    "set",
    "state",
    "tcp",
    "udp",
];

/// The addresses of each ipset that holds nothing else.
pub(in crate::network::firewall) type IpSets = BTreeMap<String, Vec<RangeInclusive<IpAddr>>>;

impl IptablesTable {
    /// Returns the model of `base` and of the chains below it.
    pub(in crate::network::firewall) fn chains(&self, base: &str, sets: &IpSets) -> Chains {
        let (mut chains, mut pending) = (Chains::default(), vec![base.to_owned()]);
        while let Some(chain) = pending.pop() {
            if chains.0.contains_key(&chain) {
                continue;
            }
            let texts = self.foreign_rules(&chain).into_iter();
            let rules = Vec::from_iter(texts.filter_map(|text| self.parse_rule(&chain, text, sets)));
            pending.extend(rules.iter().filter_map(Rule::target).map(str::to_owned));
            chains.0.insert(chain, rules);
        }
        chains
    }

    /// Returns `None` for a rule without a verdict.
    fn parse_rule(&self, chain: &str, text: &str, sets: &IpSets) -> Option<Rule> {
        let words = shell_words::split(text).ok()?;
        let (mut words, mut conditions) = (words.iter().map(String::as_str).peekable(), Vec::new());
        loop {
            let is_negated = words.next_if_eq(&"!").is_some();
            let option = words.next()?;
            let mut values = Vec::from_iter(words.next_if(|_| option == "--comment"));
            values.extend(std::iter::from_fn(|| {
                words.next_if(|word| !word.starts_with('-') && *word != "!")
            }));
            if let ("-j" | "-g", [target, ..]) = (option, &values[..]) {
                return Some(Rule {
                    conditions,
                    verdict: self.verdict(option, target)?,
                    origin: format!("-A {chain} {text}"),
                });
            }
            conditions.push(
                parse_match(option, &values, sets)
                    .unwrap_or(Match::Unknown)
                    .negated_if(is_negated),
            );
        }
    }

    fn verdict(&self, option: &str, target: &str) -> Option<Verdict> {
        Some(match target {
            // A program, such as an intrusion detector, passes the packets that it does not object to.
            "ACCEPT" | "NFQUEUE" | "QUEUE" => Verdict::Accept,
            "DROP" | "REJECT" | "TARPIT" => Verdict::Drop,
            "RETURN" => Verdict::Return,
            _ if option == "-g" => Verdict::Goto(target.to_owned()),
            _ if self.rules(target).is_empty() => return None,
            _ => Verdict::Jump(target.to_owned()),
        })
    }
}

fn parse_match(option: &str, values: &[&str], sets: &IpSets) -> Option<Match> {
    let list = || values.iter().flat_map(|value| value.split(','));
    let device = |name: &str| {
        name.strip_suffix('+')
            .map_or_else(|| name.to_owned(), |prefix| format!("{prefix}*"))
    };
    let ports = |text: &str| {
        let (first, last) = text.split_once(':').unwrap_or((text, text));
        Some(first.parse().ok()?..=last.parse().ok()?)
    };
    let has_syn = |flags: &str| flags.split(',').any(|flag| flag == "SYN");
    Some(match (option, values) {
        ("-m", [module]) if MODULES.contains(module) => Match::Always(true),
        ("-i", [name]) => Match::Input(device(name)),
        ("-o", [name]) => Match::Output(device(name)),
        ("-s" | "--src-range", [text]) => Match::Source(vec![parse_addresses(text)?]),
        ("-d" | "--dst-range", [text]) => Match::Destination(vec![parse_addresses(text)?]),
        ("--match-set", [name, "src"]) => Match::Source(sets.get(*name)?.clone()),
        ("-p", _) => Match::protocols(list()),
        ("--dport" | "--dports", _) => Match::Port(list().map(ports).collect::<Option<_>>()?),
        ("--ctstate" | "--state", _) => Match::State(list().map(str::to_lowercase).collect()),
        ("--tcp-flags", [mask, set]) => Match::Usually(*set == if has_syn(mask) { "SYN" } else { "NONE" }),
        ("--dst-type", _) => Match::Usually(list().any(|kind| kind == "LOCAL")),
        ("--src-type" | "--pkt-type", _) => {
            Match::Usually(list().any(|kind| kind.eq_ignore_ascii_case("unicast")))
        }
        ("--limit" | "--hashlimit-upto", _) => Match::Usually(true),
        ("--hashlimit-above", _) => Match::Usually(false),
        ("--comment" | "--limit-burst", _) => Match::Always(true),
        _ if option.starts_with("--hashlimit-") => Match::Always(true),
        _ => return None,
    })
}

/// Parses the output of `ipset save`. Omits a set with ports, exceptions or other sets in it.
pub(in crate::network::firewall) fn parse_ipsets(text: &str) -> IpSets {
    let mut sets = IpSets::new();
    for line in text.lines() {
        match Vec::from_iter(line.split(' '))[..] {
            ["create", name, "hash:ip" | "hash:net" | "bitmap:ip", ..] => {
                sets.insert(name.to_owned(), Vec::new());
            }
            ["add", name, _, ref options @ ..] if options.contains(&"nomatch") => {
                sets.remove(name);
            }
            ["add", name, member, ..] if let Some(set) = sets.get_mut(name) => {
                set.extend(parse_addresses(member))
            }
            _ => {}
        }
    }
    sets
}
