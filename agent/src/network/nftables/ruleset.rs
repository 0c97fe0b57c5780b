//! Builds the desired nftables table from a view (the networks, services, tasks and peers that the manager
//! sends to this node), without running `nft`.
//!
//! The static chains in `chains` match packets against sets and maps, which hold the cluster state. This
//! module fills those, and `balance` adds the chains that send connections to tasks. Each constant below is
//! the type of a set. The set has the constant's name in lowercase, unless the comment gives an `@name`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::balance::{self, bound_to, key, published_ports, virtual_ips};
use super::chains;
use crate::network::model::ConntrackTimeout;
use crate::network::model::addressing::FamilyAddressing;
use crate::network::model::naming;
use crate::network::model::nft::{Ruleset, SetType};
use crate::network::model::view::{self, ExternalAccess, Isolation, TrafficEncryption, View};

/// `@subnets`: the subnets of the networks and of the overlay. `@sealed`: those of the encrypted networks.
const SUBNETS: SetType = SetType::ranges("address");
/// For each bridge, the subnet that its tasks may reach directly.
const OWN: SetType = SetType::ranges("ifname . address");
/// Bridges of internal networks, from which tasks cannot reach other destinations.
const CLOSED: SetType = SetType::set("ifname");
/// This node's gateway address on each bridge.
const GATEWAYS: SetType = SetType::set("ifname . address");
/// `@answering`: task addresses that may reply but not open connections.
const REPLY_ONLY: SetType = SetType::set("address");
/// Addresses of lost tasks.
const LOST: SetType = SetType::set("address");
/// Addresses of ready tasks that share a slot.
const OVERLAPPING: SetType = SetType::set("address");
/// Host addresses of the other nodes.
const PEERS: SetType = SetType::set("address");
/// All addresses of the other nodes. Each node reports its own, so no rule may accept a packet by this set.
const PEER_SOURCES: SetType = SetType::set("address");
/// `@entries`: maps a peer's MAC address to its connection mark.
const PEER_MARKS: SetType = SetType::map("ether_addr", "mark");
/// Protocols that virtual IPs balance.
const TRANSPORTS: SetType = SetType::set("inet_proto");
/// All virtual IPs.
const VIRTUAL: SetType = SetType::set("address");
/// Maps each virtual IP with ready tasks to its DNAT chain.
const BALANCED: SetType = SetType::map("address", "verdict");
/// `@selves`: each balanced local address paired with itself. Matches hairpin connections, where a task calls its
/// own service and is picked.
const HAIRPIN: SetType = SetType::set("address . address");
/// Ports published on all addresses: the set of all of them, then the map of those with ready tasks.
const CLAIMED: SetType = SetType::set("inet_proto . inet_service");
const OPEN: SetType = SetType::map("inet_proto . inet_service", "verdict");
/// The same set and map for ports published on one address.
const CLAIMED_AT: SetType = SetType::set("address . inet_proto . inet_service");
const OPEN_AT: SetType = SetType::map("address . inet_proto . inet_service", "verdict");

/// `@by_hand`: for each bridge, the address block of standalone containers.
const STANDALONE: SetType = SetType::ranges("ifname . address");
/// The default resolver of standalone containers.
const RESOLVERS: SetType = SetType::set("address");

/// The sets and maps that are filled element by element.
const INITIALLY_EMPTY: [(&str, SetType); 5] = [
    ("entries", PEER_MARKS),
    ("resolvers", RESOLVERS),
    ("balanced", BALANCED),
    ("open", OPEN),
    ("open_at", OPEN_AT),
];

/// Builds the desired table for one IP family.
pub fn build(view: &View, addressing: FamilyAddressing) -> Ruleset {
    let family = addressing.family();
    let mut ruleset = Ruleset {
        family,
        chains: chains::static_chains(view, addressing),
        sets: BTreeMap::new(),
        pools: BTreeMap::new(),
        ct_timeouts: BTreeSet::new(),
    };
    add_sets(&mut ruleset, view, addressing);
    add_bridge_sets(&mut ruleset, view, addressing);

    balance::add_chains(&mut ruleset, view, addressing);
    ruleset
}

impl Ruleset {
    /// Redirects the DNS queries that standalone containers send to this resolver, so that they can resolve
    /// cluster names.
    #[must_use]
    pub fn with_resolver(mut self, resolver: Option<Ipv4Addr>) -> Self {
        if let Some(address) = resolver {
            self.add_element("resolvers", address.to_string(), None);
        }
        self
    }

    /// Expires the conntrack entries of closed connections to tasks quickly, if the kernel supports that.
    ///
    /// When a container stops, the Engine lists its conntrack entries and deletes them some time later. A
    /// client that has reused the port of such an entry in between would lose its new connection.
    #[must_use]
    pub fn with_conntrack_timeout(mut self, support: ConntrackTimeout) -> Self {
        if support == ConntrackTimeout::Settable {
            self.ct_timeouts.insert(naming::CT_TIMEOUT_NAME.to_owned());
            if let Some(leave) = self.chains.get_mut("leave") {
                leave.rules.insert(0, chains::short_timeout_rule(self.family));
            }
        }
        self
    }
}

/// Adds the sets that follow directly from the view. `balance` adds the elements for services with ready tasks.
fn add_sets(table: &mut Ruleset, view: &View, addressing: FamilyAddressing) {
    let address = |ip| addressing.address(ip);
    let block = |subnet| addressing.block(subnet);
    let subnets = view.networks.values().map(|network| network.subnet);
    table.add_set(
        "subnets",
        SUBNETS,
        subnets.chain([view.overlay.subnet]).map(block),
    );
    let networks = view.networks.values();
    let encrypted = networks.filter(|network| network.encryption == TrafficEncryption::Encrypted);
    table.add_set("sealed", SUBNETS, encrypted.map(|network| block(network.subnet)));
    table.add_set("answering", REPLY_ONLY, reply_only_addresses(view).map(address));
    let lost = view.endpoints.values().filter(|endpoint| endpoint.is_lost);
    let lost = lost.flat_map(|endpoint| endpoint.addresses.values().copied());
    table.add_set("lost", LOST, lost.map(address));
    table.add_set(
        "overlapping",
        OVERLAPPING,
        overlapping_addresses(view).map(address),
    );
    table.add_set("transports", TRANSPORTS, ["tcp", "udp", "sctp"]);
    let virtual_ips = virtual_ips(view).map(|(_, _, ip)| address(ip));
    table.add_set("virtual", VIRTUAL, virtual_ips);
    let local =
        view::local_endpoints(view).flat_map(|(_, endpoint)| view::balanced_addresses(view, endpoint));
    table.add_set(
        "selves",
        HAIRPIN,
        local.map(|ip| format!("{0} . {0}", address(ip))),
    );
    let ports = published_ports(view, addressing.family()).map(|(_, port)| port);
    let (bound, unbound): (Vec<_>, Vec<_>) = ports.partition(|port| bound_to(port).is_some());
    table.add_set("claimed", CLAIMED, unbound.into_iter().map(key));
    table.add_set("claimed_at", CLAIMED_AT, bound.into_iter().map(key));
    let peers = view.remote_peers();
    match addressing {
        FamilyAddressing::V4 => {
            table.add_set("peers", PEERS, peers.map(|peer| peer.host));
            table.add_set("peer_sources", PEER_SOURCES, peer_ipv4_sources(view));
        }
        FamilyAddressing::V6(_) => {
            let addresses = Vec::from_iter(peers.flat_map(|peer| peer.ipv6.iter().flatten()));
            table.add_set("peers", PEERS, &addresses);
            table.add_set("peer_sources", PEER_SOURCES, addresses);
        }
    }
    for (name, kind) in INITIALLY_EMPTY {
        table.add_set(name, kind, std::iter::empty::<String>());
    }
    for peer in view.remote_peers() {
        let mark = naming::mark(peer.number).to_string();
        table.add_element("entries", naming::mac_text(peer.number.mac()), Some(mark));
    }
}

/// Returns the IPv4 addresses of the other nodes, except those in the cluster's subnets, whose tasks must keep their
/// source address. One that this host has too, such as a floating address, stays: the peer would drop it as its own.
fn peer_ipv4_sources(view: &View) -> impl Iterator<Item = Ipv4Addr> {
    let reported = view.remote_peers().flat_map(|peer| peer.ipv4.iter().copied());
    let outside = reported.filter(move |address| {
        let subnets = view.networks.values().map(|network| network.subnet);
        !subnets
            .chain([view.overlay.subnet])
            .any(|subnet| subnet.contains(*address))
    });
    view.remote_peers().map(|peer| peer.host).chain(outside)
}

/// Adds the sets that are keyed by bridge. A *block* is the part of a subnet that belongs to one node. Its
/// first address is the gateway, and the rest is for standalone containers.
fn add_bridge_sets(table: &mut Ruleset, view: &View, addressing: FamilyAddressing) {
    let (mut reachable_subnets, mut internal_bridges, mut gateways, mut standalone) =
        (vec![], vec![], vec![], vec![]);
    for (id, network) in &view.networks {
        let bridge = naming::bridge(*id);
        if network.isolation == Isolation::Connected {
            reachable_subnets.push(format!("{bridge} . {}", addressing.block(network.subnet)));
        }
        if let Some(block) = network.blocks.get(&view.node) {
            gateways.push(format!("{bridge} . {}", addressing.address(block.first())));
            if network.attachable {
                standalone.push(format!("{bridge} . {}", addressing.block(*block)));
            }
        }
        if network.external_access == ExternalAccess::Blocked {
            internal_bridges.push(bridge);
        }
    }
    table.add_set("own", OWN, reachable_subnets);
    table.add_set("closed", CLOSED, internal_bridges);
    table.add_set("gateways", GATEWAYS, gateways);
    table.add_set("by_hand", STANDALONE, standalone);
}

/// Returns the addresses of the ready tasks that share their slot with another. A global service's slot is the node.
fn overlapping_addresses(view: &View) -> impl Iterator<Item = Ipv4Addr> {
    let mut slots = BTreeMap::<_, Vec<_>>::new();
    for task in view.endpoints.values().filter(|task| view::is_ready(task)) {
        let slot = (task.service, view::role(task), task.slot.ok_or(task.node));
        slots.entry(slot).or_default().push(task);
    }
    let tasks = slots.into_values().filter(|tasks| tasks.len() > 1).flatten();
    tasks.flat_map(|task| task.addresses.values().copied())
}

/// Returns the addresses of local tasks on an isolated network, for tasks that also have another network.
/// Such an address serves only published ports.
fn reply_only_addresses(view: &View) -> impl Iterator<Item = Ipv4Addr> {
    let multi_homed = view::local_endpoints(view).filter(|(_, endpoint)| endpoint.addresses.len() > 1);
    let addresses = multi_homed.flat_map(|(_, endpoint)| &endpoint.addresses);
    let isolated = addresses.filter(|(id, _)| {
        let network = view.networks.get(*id);
        network.is_some_and(|network| network.isolation == Isolation::Isolated)
    });
    isolated.map(|(_, address)| *address)
}

#[cfg(test)]
mod tests;
