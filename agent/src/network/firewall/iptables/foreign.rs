//! Reads the scope and the verdict of a rule as `iptables-save` prints it.

use super::comment;
use crate::network::firewall::default_deny::{ForeignRule, RuleScope};

/// The options that select neither clients nor ports.
const GENERAL_OPTIONS: [&str; 9] = [
    "-p",
    "-i",
    "-o",
    "--state",
    "--ctstate",
    "--tcp-flags",
    "--pkt-type",
    "--limit",
    "--limit-burst",
];

pub(super) fn parse<'a>(text: &'a str, is_chain: impl Fn(&str) -> bool) -> ForeignRule<'a> {
    let (before, after) = comment(text)
        .and_then(|comment| text.split_once(comment))
        .unwrap_or((text, ""));
    let mut words = before.split(' ').chain(after.split(' '));
    let (mut rule, mut is_udp) = (ForeignRule::default(), false);
    while let Some(word) = words.next() {
        let scope = match word {
            "-j" | "-g" => {
                rule.leaves_chain = word == "-g";
                set_verdict(&mut rule, words.next().unwrap_or_default(), is_chain);
                break;
            }
            "--dport" | "--dports" => {
                let ports = words.next().unwrap_or_default().split(',').filter(|_| !is_udp);
                rule.ports
                    .extend(ports.filter_map(|port| port.parse::<u16>().ok()));
                RuleScope::Port
            }
            "udp" => {
                is_udp = true;
                continue;
            }
            "-m" | "--comment" => continue,
            _ if GENERAL_OPTIONS.contains(&word) => RuleScope::General,
            _ if word.starts_with('-') => RuleScope::Clients,
            _ => continue,
        };
        rule.scope = rule.scope.max(scope);
    }
    rule
}

fn set_verdict<'a>(rule: &mut ForeignRule<'a>, target: &'a str, is_chain: impl Fn(&str) -> bool) {
    match target {
        "ACCEPT" => rule.accepts = true,
        "DROP" | "REJECT" => rule.drops = true,
        "RETURN" => rule.leaves_chain = true,
        // A program, such as an intrusion detector, decides.
        "NFQUEUE" | "QUEUE" | "TARPIT" => (rule.drops, rule.scope) = (true, RuleScope::Clients),
        _ if is_chain(target) => rule.targets.push(target),
        _ => {}
    }
}
