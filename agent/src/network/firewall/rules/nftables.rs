//! Reads the rules that `nft -j` lists, which include those of `iptables-nft`.
//!
//! A rule's `expr` is a list of statements. For example, `udp dport 4788 drop` is listed as:
//!
//! ```text
//! [{"match": {"op": "==", "left": {"payload": {"protocol": "udp", "field": "dport"}}, "right": 4788}},
//!  {"drop": null}]
//! ```

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use serde_json::Value;

use super::{Chains, Condition, Match, Rule, Verdict, parse_addresses};
use crate::network::firewall::nftables::{is_managed, objects};
use crate::network::model::addressing::IpFamily;

/// One way for a packet to pass a statement, with the verdict that follows from it.
type Alternative = (Vec<Condition>, Option<Verdict>);

struct Reader<'a> {
    family: IpFamily,
    /// The elements of the table's named sets and maps.
    sets: BTreeMap<&'a str, &'a [Value]>,
}

/// Returns the model of a table for the packets of one family. `listing` is the output of `nft -j list table`.
pub(in crate::network::firewall) fn chains(listing: &Value, family: IpFamily) -> Chains {
    let sets = objects(listing, "set").chain(objects(listing, "map"));
    let sets = sets.filter_map(|set| Some((set["name"].as_str()?, as_list(&set["elem"]))));
    let reader = Reader {
        family,
        sets: sets.collect(),
    };
    let mut chains = Chains::default();
    for listed in objects(listing, "rule").filter(|listed| !is_managed(listed)) {
        let chain = listed["chain"].as_str().unwrap_or_default();
        let rules = reader
            .rule(listed)
            .into_iter()
            .filter_map(|(conditions, verdict)| {
                let origin = format!("{chain} handle {}", listed["handle"]);
                Some(Rule {
                    conditions,
                    verdict: verdict?,
                    origin,
                })
            });
        chains.0.entry(chain.to_owned()).or_default().extend(rules);
    }
    chains
}

impl<'a> Reader<'a> {
    fn rule(&self, listed: &'a Value) -> Vec<Alternative> {
        let statements = as_list(&listed["expr"])
            .iter()
            .filter_map(Value::as_object)
            .flatten();
        statements.fold(vec![Alternative::default()], |earlier, (kind, body)| {
            let next = self.statement(kind, body);
            let pairs = earlier
                .iter()
                .flat_map(|before| next.iter().map(move |after| (before, after)));
            let joined = pairs.map(|((first, early), (second, late))| {
                ([&first[..], second].concat(), early.clone().or(late.clone()))
            });
            joined.collect()
        })
    }

    fn statement(&self, kind: &str, body: &'a Value) -> Vec<Alternative> {
        let only = |test: Match| vec![(vec![test.holds()], None)];
        match kind {
            "match" => match self.comparison(body) {
                Some(alternatives) => alternatives
                    .into_iter()
                    .map(|conditions| (conditions, None))
                    .collect(),
                None => only(Match::Unknown),
            },
            // An unknown verdict map may have any result.
            "vmap" => self
                .verdict_map(body)
                .unwrap_or_else(|| vec![(vec![Match::Unknown.holds()], Some(Verdict::Accept))]),
            "limit" => only(Match::Usually(body["inv"] != true)),
            "meter" | "set" if body["stmt"].is_null() => only(Match::Always(true)),
            "meter" | "set" => match as_list(&body["stmt"]).iter().find_map(|part| part.get("limit")) {
                Some(limit) => self.statement("limit", limit),
                None => only(Match::Unknown),
            },
            "counter" | "log" | "mangle" | "notrack" | "ct helper" => only(Match::Always(true)),
            // `xt` statements are iptables extensions.
            "xt" if body["name"] == "REJECT" => vec![(Vec::new(), Some(Verdict::Drop))],
            "xt" if body["type"] == "target" || body["name"] == "comment" => only(Match::Always(true)),
            _ => verdict(kind, body).map_or_else(
                || only(Match::Unknown),
                |verdict| vec![(Vec::new(), Some(verdict))],
            ),
        }
    }

    fn verdict_map(&self, body: &'a Value) -> Option<Vec<Alternative>> {
        let entries = self.elements(&body["data"])?.into_iter().map(|entry| {
            let (kind, target) = entry[1].as_object()?.iter().next()?;
            Some((
                self.tuple(&body["key"], element(&entry[0]))?,
                Some(verdict(kind, target)?),
            ))
        });
        entries.collect()
    }

    /// Returns the alternatives of a `match` statement, or `None` if it is not understood.
    fn comparison(&self, body: &'a Value) -> Option<Vec<Vec<Condition>>> {
        let (left, right, operator) = (&body["left"], &body["right"], body["op"].as_str()?);
        let is_negated = operator == "!=";
        if let Some(result) = match_flags(left, operator, right) {
            return Some(vec![vec![Match::Usually(result).negated_if(is_negated)]]);
        }
        if !["==", "!=", "in"].contains(&operator) {
            let bound = u16::try_from(right.as_u64()?)
                .ok()
                .filter(|_| key(left) == Some("dport"))?;
            let ports = if operator.ends_with('=') == operator.starts_with('<') {
                0..=bound
            } else {
                bound..=u16::MAX
            };
            let test = Match::Port(vec![ports]).negated_if(!operator.ends_with('='));
            return Some(vec![vec![self.header(left).holds(), test]]);
        }
        let values = self.elements(right)?;
        if left["concat"].is_array() {
            return values
                .into_iter()
                .map(|value| self.tuple(left, value).filter(|_| !is_negated))
                .collect();
        }
        let with_header = |tests: Vec<Condition>| [vec![self.header(left).holds()], tests].concat();
        // A test of an interface takes one name.
        if matches!(key(left)?, "iif" | "iifname" | "oif" | "oifname") {
            let tests = values
                .iter()
                .map(|value| Some(self.test(left, &[value])?.negated_if(is_negated)));
            let tests: Vec<_> = tests.collect::<Option<_>>()?;
            return Some(if is_negated {
                vec![tests]
            } else {
                tests.into_iter().map(|test| vec![test]).collect()
            });
        }
        Some(vec![with_header(vec![
            self.test(left, &values)?.negated_if(is_negated),
        ])])
    }

    /// Returns the conditions under which an expression, or a concatenation of them, has one value.
    fn tuple(&self, left: &Value, value: &Value) -> Option<Vec<Condition>> {
        let parts = |whole| as_list(Value::get(whole, "concat").unwrap_or(whole));
        let pairs = parts(left).iter().zip(parts(value));
        let tests =
            pairs.map(|(left, value)| Some([self.header(left).holds(), self.test(left, &[value])?.holds()]));
        Some(tests.collect::<Option<Vec<_>>>()?.concat())
    }

    /// Returns the test that a packet has the header which an expression reads.
    fn header(&self, left: &Value) -> Match {
        match left["payload"]["protocol"].as_str() {
            None | Some("th") => Match::Always(true),
            Some(name @ ("ip" | "ip6")) => Match::Always(name == self.family.nft_keyword()),
            Some("ether") => Match::Unknown,
            Some(name) => Match::protocols([name]),
        }
    }

    /// Returns the test that an expression has one of `values`.
    fn test(&self, left: &Value, values: &[&Value]) -> Option<Match> {
        let names = || values.iter().filter_map(|value| value.as_str());
        let is_ipv4 = self.family == IpFamily::V4;
        Some(match key(left)? {
            "iif" | "iifname" => Match::Input(names().next()?.to_owned()),
            "oif" | "oifname" => Match::Output(names().next()?.to_owned()),
            "saddr" => Match::Source(
                values
                    .iter()
                    .map(|value| addresses(value))
                    .collect::<Option<_>>()?,
            ),
            "daddr" => Match::Destination(
                values
                    .iter()
                    .map(|value| addresses(value))
                    .collect::<Option<_>>()?,
            ),
            "dport" => Match::Port(values.iter().map(|value| ports(value)).collect::<Option<_>>()?),
            "protocol" if left["meta"].is_object() => {
                Match::Always(names().any(|name| name == self.family.nft_keyword()))
            }
            "nfproto" => Match::Always(names().any(|name| name == if is_ipv4 { "ipv4" } else { "ipv6" })),
            "l4proto" | "protocol" | "nexthdr" => Match::protocols(names()),
            "state" => Match::State(names().map(str::to_owned).collect()),
            "pkttype" => Match::Usually(names().any(|name| name == "host" || name == "unicast")),
            "type" if left["fib"]["flags"][0] == "daddr" => {
                Match::Usually(names().any(|name| name == "local"))
            }
            _ => return None,
        })
    }

    /// Returns the elements of a set, of a named set or of a list, or else the value itself.
    fn elements(&self, value: &'a Value) -> Option<Vec<&'a Value>> {
        let listed = match value.as_str().and_then(|text| text.strip_prefix('@')) {
            Some(name) => self.sets.get(name)?,
            None => as_list(value.get("set").unwrap_or(value)),
        };
        Some(listed.iter().map(element).collect())
    }
}

/// Strips the timeout, counter or comment from an element.
fn element(listed: &Value) -> &Value {
    listed.get("elem").map_or(listed, |wrapped| &wrapped["val"])
}

fn as_list(value: &Value) -> &[Value] {
    match value {
        Value::Array(values) => values,
        Value::Null => &[],
        _ => std::slice::from_ref(value),
    }
}

/// Returns the name of the field that an expression reads.
fn key(expression: &Value) -> Option<&str> {
    let keys = [
        ("meta", "key"),
        ("ct", "key"),
        ("payload", "field"),
        ("fib", "result"),
    ];
    keys.into_iter()
        .find_map(|(kind, name)| expression[kind][name].as_str())
}

fn verdict(kind: &str, body: &Value) -> Option<Verdict> {
    let target = || body["target"].as_str().map(str::to_owned);
    Some(match kind {
        "accept" | "queue" => Verdict::Accept,
        "drop" | "reject" => Verdict::Drop,
        "return" => Verdict::Return,
        "jump" => Verdict::Jump(target()?),
        "goto" => Verdict::Goto(target()?),
        _ => return None,
    })
}

/// Returns whether a SYN equals the TCP flags of a comparison, or `None` if it compares something else.
fn match_flags(left: &Value, operator: &str, right: &Value) -> Option<bool> {
    let (flags, mask) = left
        .get("&")
        .map_or((left, None), |operands| (&operands[0], Some(&operands[1])));
    // Releases of nft nest the names of several flags in different ways.
    let has = |flags: &Value, name: &str| flags.to_string().contains(name);
    let has_other = ["fin", "rst", "psh", "ack", "urg", "ecn", "cwr"]
        .iter()
        .any(|name| has(right, name));
    let result = match operator {
        "in" => has(right, "syn"),
        _ => !has_other && has(right, "syn") == mask.is_none_or(|mask| has(mask, "syn")),
    };
    (key(flags)? == "flags").then_some(result)
}

fn addresses(value: &Value) -> Option<RangeInclusive<IpAddr>> {
    let (prefix, range) = (&value["prefix"], &value["range"]);
    parse_addresses(&match value.as_str() {
        Some(text) => text.to_owned(),
        None if range.is_array() => format!("{}-{}", range[0].as_str()?, range[1].as_str()?),
        None => format!("{}/{}", prefix["addr"].as_str()?, prefix["len"]),
    })
}

fn ports(value: &Value) -> Option<RangeInclusive<u16>> {
    let port = |value: &Value| u16::try_from(value.as_u64()?).ok();
    let ends = as_list(value.get("range").unwrap_or(value));
    Some(port(ends.first()?)?..=port(ends.last()?)?)
}
