//! Shoal's nftables tables. `ruleset` builds the desired table from a view, `diff` compares it with the
//! observed one, and `script` renders the changes for `nft`. Does no I/O.
//!
//! - **Text in, JSON out.** The agent writes `nft` scripts, because with nft 1.0.6 only that syntax can declare a map keyed
//!   by `numgen`. With such a map, adding or removing a task changes one or two elements and one rule.
//! - **Fingerprints.** `nft` lists rules in a different form than it was given, so the agent compares them by a hash in
//!   their comment.
//! - **One `nft` process per transaction.** Starting it is cheap enough that a long-lived process is not needed.
//! - **Few sets.** The kernel finds a set by linear search, so published ports share their virtual IP's pool if possible.
//! - **Short base chains.** Every packet of the host traverses them, so they test cheap, rarely true conditions first and
//!   dispatch on the input interface.
//! - **A built-in conntrack client.** The agent needs little of the netlink protocol. The `conntrack` tool would be another
//!   package to install, and only recent versions of `netlink-packet-netfilter` support these messages.

mod balance;
mod chains;
pub(super) mod diff;
mod encrypted_peers;
mod proxy;
pub mod ruleset;
mod zones;

use crate::network::model::addressing::IpFamily;
use crate::network::model::naming::TABLE;
use crate::network::model::nft::NftChange;

/// Conntrack timeout policy: one second for connections that were closed or reset.
const CT_TIMEOUT_POLICY: &str = "policy = { time_wait : 1, close : 1 };";

/// Renders the changes as an `nft -f` script, which runs as one transaction.
pub fn script(family: IpFamily, changes: &[NftChange]) -> String {
    let table = format!("{} {TABLE}", family.nft_keyword());
    let mut text = String::new();
    // The verb and set of the element list that still needs its closing brace.
    let mut open_list: Option<(&str, &str)> = None;
    for change in changes {
        let element = element(change);
        // Consecutive elements of a set share one line, so that `nft` reads thousands of them as one command.
        let continues_list =
            open_list.is_some() && open_list == element.as_ref().map(|(verb, set, _)| (*verb, *set));
        if open_list.is_some() && !continues_list {
            text.push_str(" }\n");
        }
        match &element {
            Some((_, _, element)) if continues_list => text.extend([", ", element]),
            Some((verb, set, element)) => {
                text.extend([verb, " element ", &table, " ", set, " { ", element]);
            }
            None => text.extend([command(family, &table, change).as_str(), "\n"]),
        }
        open_list = element.map(|(verb, set, _)| (verb, set));
    }
    if open_list.is_some() {
        text.push_str(" }\n");
    }
    text
}

/// Returns the verb, set name and element text if the change affects an element.
fn element(change: &NftChange) -> Option<(&'static str, &str, String)> {
    match change {
        NftChange::AddElement(set, key, None) => Some(("add", set, key.clone())),
        NftChange::AddElement(set, key, Some(value)) => Some(("add", set, format!("{key} : {value}"))),
        NftChange::RemoveElement(set, key) => Some(("delete", set, key.clone())),
        _ => None,
    }
}

/// Renders a change to a table, set or chain as `nft` commands.
fn command(family: IpFamily, table: &str, change: &NftChange) -> String {
    match change {
        NftChange::AddTable => format!("add table {table}"),
        NftChange::RemoveTable => format!("delete table {table}"),
        NftChange::AddCtTimeout(name) => {
            let ip = family.nft_keyword();
            format!("add ct timeout {table} {name} {{ protocol tcp; l3proto {ip}; {CT_TIMEOUT_POLICY} }}")
        }
        NftChange::AddSet(name, kind) => {
            let keyword = kind.value.map_or("set", |_| "map");
            format!("add {keyword} {table} {name} {}", kind.declaration(family))
        }
        NftChange::RemoveSet(name) => format!("delete set {table} {name}"),
        NftChange::AddChain(name, None) => format!("add chain {table} {name}"),
        NftChange::AddChain(name, Some(base)) => format!(
            "add chain {table} {name} {{ type {} hook {} priority {}; policy accept; }}",
            base.kind, base.hook, base.priority
        ),
        NftChange::ReplaceRules(name, rules) => {
            let flush = format!("flush chain {table} {name}");
            let rules = rules.iter().map(|rule| {
                format!(
                    "\nadd rule {table} {name} {} comment \"{}\"",
                    rule.0,
                    rule.fingerprint()
                )
            });
            std::iter::once(flush).chain(rules).collect()
        }
        NftChange::RemoveChain(name) => format!("delete chain {table} {name}"),
        NftChange::AddElement(..) | NftChange::RemoveElement(..) => {
            unreachable!("`script` handles set elements")
        }
    }
}
