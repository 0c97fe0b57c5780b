//! Computes the nftables `bridge` table that stops Shoal's bridges from forwarding directly between their
//! ports. Does no I/O.
//!
//! The agent isolates each bridge port, but a port that is added while the agent is down stays open until the
//! agent returns. This table covers that gap.
//!
//! The table is only correct while `bridge-nf-call-iptables` is off. With it on, the node itself sends
//! packets from port to port.

use std::collections::BTreeSet;

use ipnet::IpNet;
use serde_json::Value;

use super::allow_rules::RULE_TAG;
use super::nftables::objects;
use crate::network::model::addressing::IpFamily;
use crate::network::model::naming::{TABLE, fnv};

const FAMILY: &str = "bridge";

/// Returns the `nft -f` commands that install the isolation rules for `blocks`, the subnets of the node's
/// networks, or that remove the rules for `None`. `listing` is the output of `nft -j list chains`. The result
/// is empty if the table is up to date.
pub(super) fn commands(listing: &Value, blocks: Option<&BTreeSet<IpNet>>) -> Vec<String> {
    let mut existing =
        objects(listing, "chain").filter(|chain| chain["family"] == FAMILY && chain["table"] == TABLE);
    let current_name = existing
        .next()
        .map(|chain| chain["name"].as_str().unwrap_or_default());
    let desired = blocks.filter(|blocks| !blocks.is_empty()).map(isolation_chain);
    let name = desired.as_ref().map(|(name, _)| name.as_str());
    if current_name == name && existing.next().is_none() {
        return Vec::new();
    }
    let table = format!("table {FAMILY} {TABLE}");
    // Deleting a missing table fails, so add it first.
    let mut lines = vec![format!("add {table}"), format!("delete {table}")];
    if let Some((name, rules)) = &desired {
        lines.push(format!("add {table}"));
        let hook = "{ type filter hook forward priority -5; policy accept; }";
        lines.push(format!("add chain {FAMILY} {TABLE} {name} {hook}"));
        let rules = rules.iter();
        lines.extend(rules.map(|rule| format!("add rule {FAMILY} {TABLE} {name} {rule}")));
    }
    lines
}

/// Returns the chain's name and rules. The name contains a hash of the rules, so the chain listing shows
/// whether they are current.
fn isolation_chain(blocks: &BTreeSet<IpNet>) -> (String, Vec<String>) {
    let mut rules = Vec::new();
    for family in IpFamily::ALL {
        let blocks = blocks
            .iter()
            .filter(|block| IpFamily::from_address(block.addr()) == family);
        let blocks: Vec<String> = blocks.map(ToString::to_string).collect();
        if blocks.is_empty() {
            continue;
        }
        let (ip, blocks) = (family.nft_keyword(), blocks.join(", "));
        // Also drop address resolution between ports: ARP in IPv4, neighbour solicitations in IPv6.
        let resolution = match family {
            IpFamily::V4 => format!("ether type arp arp saddr ip {{ {blocks} }}"),
            IpFamily::V6 => {
                format!("ether type ip6 ip6 saddr {{ {blocks} }} icmpv6 type nd-neighbor-solicit")
            }
        };
        let traffic = format!("ether type {ip} {ip} saddr {{ {blocks} }} {ip} daddr {{ {blocks} }}");
        rules.extend([traffic, resolution].map(|rule| format!("{rule} drop comment \"{RULE_TAG}\"")));
    }
    (format!("apart-{:016x}", fnv(&rules.concat())), rules)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::{Value, json};

    use super::commands;
    use crate::network::model::addressing::FamilyAddressing;

    /// Returns a listing with these chains in the isolation table, and one chain of another table.
    fn listing(names: &[&str]) -> Value {
        let chain = |name: &&str| json!({ "chain": { "family": "bridge", "table": "shoal", "name": name } });
        let other = json!({ "chain": { "family": "ip", "table": "shoal", "name": "guard" } });
        let chains: Vec<Value> = names.iter().map(chain).chain([other]).collect();
        json!({ "nftables": chains })
    }

    #[test]
    fn creates_replaces_and_removes_the_isolation_table() {
        let ipv4_block = |text: &str| FamilyAddressing::V4.block(text.parse().unwrap());
        let blocks = BTreeSet::from([ipv4_block("10.1.0.0/20")]);
        // The table is created once, and a listing with its chain needs no commands.
        let created = commands(&listing(&[]), Some(&blocks));
        let chain = created
            .iter()
            .find(|line| line.starts_with("add chain"))
            .expect("a chain");
        let name = chain.split(' ').nth(4).expect("the chain name");
        assert!(
            created
                .iter()
                .any(|line| line.contains("ip daddr { 10.1.0.0/20 } drop")),
            "{created:?}"
        );
        assert_eq!(commands(&listing(&[name]), Some(&blocks)), Vec::<String>::new());

        // An IPv6 subnet gets rules of its own.
        let ipv6_block =
            FamilyAddressing::V6("fd12::/96".parse().unwrap()).block("10.1.0.0/20".parse().unwrap());
        let dual = commands(
            &listing(&[]),
            Some(&BTreeSet::from([ipv4_block("10.1.0.0/20"), ipv6_block])),
        );
        let has = |text: &str| dual.iter().any(|line| line.contains(text));
        assert!(has("ip6 daddr { fd12::a01:0/116 } drop"), "{dual:?}");
        assert!(has("nd-neighbor-solicit drop"), "{dual:?}");

        // Another subnet changes the rules, so the table is replaced.
        let more = BTreeSet::from([ipv4_block("10.1.0.0/20"), ipv4_block("10.2.0.0/20")]);
        assert!(commands(&listing(&[name]), Some(&more)).contains(&"delete table bridge shoal".to_owned()));
        // Removal takes two commands: `add table` and `delete table`.
        assert_eq!(commands(&listing(&[name]), None).len(), 2);
        assert_eq!(commands(&listing(&[]), None), Vec::<String>::new());
        assert_eq!(
            commands(&listing(&[]), Some(&BTreeSet::new())),
            Vec::<String>::new()
        );
    }
}
