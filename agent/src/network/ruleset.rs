//! Builds the desired nftables table from a view, without running `nft`.
//!
//! The static chains match packets against sets and maps, which hold the cluster state. Each virtual IP and
//! published port with ready tasks also gets a chain with one DNAT rule, which picks a random address from a
//! pool.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use shoal_proto::id::{NetworkId, ServiceId};
use shoal_proto::service::{IngressPort, Prefer};

use super::chains;
use super::model::Memory;
use super::ours;
use super::side::{Family, Side};
use super::table::{Chain, Kind, Pool, Set};
pub use super::table::{Change, FoundChain, FoundRuleset, Ruleset};
use super::view::{self, EndpointState, Inside, Outside, Secrecy, View};

/// Subnets of the networks and of the overlay.
const SUBNETS: Kind = Kind::ranges("address");
/// For each bridge, the subnet that its tasks may reach directly.
const OWN: Kind = Kind::ranges("ifname . address");
/// Bridges of internal networks, from which tasks cannot reach other destinations.
const CLOSED: Kind = Kind::set("ifname");
/// This node's gateway address on each bridge.
const GATEWAYS: Kind = Kind::set("ifname . address");
/// Task addresses that may reply but not open connections.
const ANSWERING: Kind = Kind::set("address");
/// Host addresses of the other nodes.
const PEERS: Kind = Kind::set("address");
/// Maps a peer's MAC address to its connection mark.
const ENTRIES: Kind = Kind::map("ether_addr", "mark");
/// Protocols that virtual IPs balance.
const TRANSPORTS: Kind = Kind::set("inet_proto");
/// All virtual IPs.
const VIRTUAL: Kind = Kind::set("address");
/// Maps each virtual IP with ready tasks to its DNAT chain.
const BALANCED: Kind = Kind::map("address", "verdict");
/// Each local task address paired with itself. Matches hairpin connections, where a task calls its own
/// service and is picked.
const SELVES: Kind = Kind::set("address . address");
/// Ports published on all addresses: the set of all of them, then the map of those with ready tasks.
const CLAIMED: Kind = Kind::set("inet_proto . inet_service");
const OPEN: Kind = Kind::map("inet_proto . inet_service", "verdict");
/// The same set and map for ports published on one address.
const CLAIMED_AT: Kind = Kind::set("address . inet_proto . inet_service");
const OPEN_AT: Kind = Kind::map("address . inet_proto . inet_service", "verdict");

/// For each bridge, the address block of standalone containers.
const BY_HAND: Kind = Kind::ranges("ifname . address");
/// The default resolver of standalone containers.
const RESOLVERS: Kind = Kind::set("address");

/// Builds the desired table for one IP family.
#[must_use]
pub fn of(view: &View, side: Side) -> Ruleset {
    let pools = pools(view, side);
    let family = side.family();
    let mut ruleset = Ruleset {
        family,
        chains: chains::fixed(view, side),
        sets: sets(view, side),
        pools: BTreeMap::new(),
        memories: BTreeSet::new(),
    };
    for (service, network, address) in virtual_ips(view) {
        let Some(members) = pools.get(&(service, network)) else {
            continue;
        };
        let name = pool_name(service, network);
        let chain = name.replacen("pool", "vip", 1);
        let element = (side.address(address).to_string(), Some(goto(&chain)));
        ruleset.element("balanced", BALANCED, element);
        let rule = spread(family, (&name, members.len()), ("@transports", ""));
        ruleset.chains.insert(chain, rule);
        ruleset.pools.insert(name, Pool(members.clone()));
    }
    let published = published(view, side);
    for (service, port) in mesh(view, family) {
        let Some(ready) = published.get(&service) else {
            continue;
        };
        // `nft` rejects names that start with a digit.
        let (name, members) = match port.prefer {
            Some(Prefer::Local) if !ready.near.is_empty() => (format!("near-{service}"), &ready.near),
            _ => (mesh_pool_name(service, ready, &pools), &ready.all),
        };
        let (set, kind) = bound_to(port).map_or(("open", OPEN), |_| ("open_at", OPEN_AT));
        let chain = format!("port-{}", key(port).replace(" . ", "-").replace(':', "_"));
        ruleset.element(set, kind, (key(port), Some(goto(&chain))));
        let to = format!(" : {}", port.container_port);
        let protocol = port.protocol.to_string();
        let rule = spread(family, (&name, members.len()), (&protocol, &to));
        ruleset.chains.insert(chain, rule);
        ruleset.pools.insert(name, Pool(members.clone()));
    }
    ruleset
}

fn virtual_ips(view: &View) -> impl Iterator<Item = (ServiceId, NetworkId, Ipv4Addr)> {
    view.services.iter().flat_map(|(id, service)| {
        let addresses = service.addresses.iter();
        addresses.map(|(network, address)| (*id, *network, *address))
    })
}

/// Returns the ports that this node publishes in an IP family.
pub(super) fn mesh(view: &View, family: Family) -> impl Iterator<Item = (ServiceId, &IngressPort)> {
    let ports = view
        .services
        .iter()
        .flat_map(|(id, service)| service.ports.iter().map(move |port| (*id, port)));
    let answers = move |at: IpAddr| Family::of(at) == family;
    ports.filter(move |(_, port)| port.published_port != 0 && port.host_ip.is_none_or(answers))
}

/// Returns the address that a port is bound to, or `None` if it uses all addresses.
fn bound_to(port: &IngressPort) -> Option<IpAddr> {
    port.host_ip.filter(|at| !at.is_unspecified())
}

impl Ruleset {
    /// Redirects the DNS queries that standalone containers send to this resolver, so that they can resolve
    /// cluster names.
    #[must_use]
    pub fn with_resolver(mut self, resolver: Option<Ipv4Addr>) -> Self {
        if let Some(address) = resolver {
            self.element("resolvers", RESOLVERS, (address.to_string(), None));
        }
        self
    }
}

impl Ruleset {
    /// Expires the conntrack entries of closed connections to tasks quickly, if the kernel supports that.
    ///
    /// When a container stops, the Engine lists its conntrack entries and deletes them some time later. A
    /// client that has reused the port of such an entry in between would lose its new connection.
    #[must_use]
    pub fn with_memory(mut self, memory: Memory) -> Self {
        if memory == Memory::Settable {
            self.memories.insert(ours::BRIEF.to_owned());
            if let Some(leave) = self.chains.get_mut("leave") {
                leave.rules.insert(0, chains::forget_soon(self.family));
            }
        }
        self
    }
}

type Members = BTreeMap<(ServiceId, NetworkId), BTreeSet<IpAddr>>;

/// Returns the addresses of the ready tasks, by service and network. Services without ready tasks are
/// omitted.
fn pools(view: &View, side: Side) -> Members {
    let mut pools = Members::new();
    let ready = view.endpoints.values();
    for end in ready.filter(|end| end.state == EndpointState::Ready) {
        for (network, address) in &end.addresses {
            let members = pools.entry((end.service, *network)).or_default();
            members.insert(side.address(*address));
        }
    }
    pools
}

/// The ready tasks behind a service's published ports.
#[derive(Default)]
struct Ready {
    all: BTreeSet<IpAddr>,
    /// The tasks on this node.
    near: BTreeSet<IpAddr>,
    /// The network of one of the tasks. All tasks share it, except during an update that changes it.
    network: Option<NetworkId>,
}

/// Collects each ready task's address on the network that has its default route. That network can differ
/// between tasks during an update.
fn published(view: &View, side: Side) -> BTreeMap<ServiceId, Ready> {
    let mut published = BTreeMap::<ServiceId, Ready>::new();
    let ready = view.endpoints.values();
    for end in ready.filter(|end| end.state == EndpointState::Ready) {
        if let Some(address) = end.mesh.and_then(|mesh| end.addresses.get(&mesh)) {
            let ready = published.entry(end.service).or_default();
            ready.network = end.mesh;
            ready.all.insert(side.address(*address));
            if end.node == view.node {
                ready.near.insert(side.address(*address));
            }
        }
    }
    published
}

fn pool_name(service: ServiceId, network: NetworkId) -> String {
    // `nft` rejects names that start with a digit.
    format!("pool-{service}-{network}")
}

/// Returns the pool name for a service's published ports. It reuses the virtual IP's pool if the members are
/// equal, because the kernel looks up sets with a linear search.
fn mesh_pool_name(service: ServiceId, ready: &Ready, pools: &Members) -> String {
    let is_same = |network: &NetworkId| pools.get(&(service, *network)) == Some(&ready.all);
    match ready.network.filter(is_same) {
        Some(network) => pool_name(service, network),
        None => format!("mesh-{service}"),
    }
}

fn goto(chain: &str) -> String {
    format!("goto {chain}")
}

/// Builds a chain with one rule, which DNATs new connections to a random pool member and optionally to
/// another port. Only the member count in the rule ever changes.
///
/// Several protocols must be given as a named set. For each anonymous set, the kernel searches all sets of
/// the table for a free name.
fn spread(family: Family, (pool, members): (&str, usize), (protocols, port): (&str, &str)) -> Chain {
    let to = format!("numgen random mod {members} map @{pool}{port}");
    Chain::plain([format!("meta l4proto {protocols} dnat {} to {to}", family.word())])
}

fn key(port: &IngressPort) -> String {
    let key = format!("{} . {}", port.protocol, port.published_port);
    bound_to(port).map_or(key.clone(), |address| format!("{address} . {key}"))
}

/// Builds the sets that follow directly from the view. `of` adds the elements for services with ready tasks.
fn sets(view: &View, side: Side) -> BTreeMap<String, Set> {
    let text = |address: Ipv4Addr| (side.address(address).to_string(), None);
    let subnets = view.networks.values().map(|network| network.subnet);
    let subnets = subnets.chain([view.overlay.subnet]);
    let sealed = view.networks.values();
    let sealed = sealed.filter(|network| network.secrecy == Secrecy::Encrypted);
    let sealed = sealed.map(|network| (side.block(network.subnet).to_string(), None));
    let entries = view.others().map(|peer| {
        let mark = ours::mark(peer.number).to_string();
        (ours::mac_text(peer.number.mac()), Some(mark))
    });
    let transports = ["tcp", "udp", "sctp"];
    let selves = view::own(view).flat_map(|(_, end)| end.addresses.values());
    let selves = selves.map(|address| {
        let address = side.address(*address);
        (format!("{address} . {address}"), None)
    });
    let hosts: BTreeSet<IpAddr> = match side {
        Side::V4 => view.others().map(|peer| peer.host.into()).collect(),
        Side::V6(_) => {
            let own = view.others().flat_map(|peer| peer.ipv6.iter().flatten());
            own.map(|address| (*address).into()).collect()
        }
    };
    let peers = hosts.iter().map(|host| (host.to_string(), None));
    let claimed = |bound: bool| {
        let ports = mesh(view, side.family()).map(|(_, port)| port);
        let ports = ports.filter(move |port| bound_to(port).is_some() == bound);
        ports.map(|port| (key(port), None))
    };
    let sets = [
        (
            "subnets",
            Set::of(
                SUBNETS,
                subnets.map(|subnet| (side.block(subnet).to_string(), None)),
            ),
        ),
        ("sealed", Set::of(SUBNETS, sealed)),
        ("resolvers", Set::of(RESOLVERS, [])),
        ("answering", Set::of(ANSWERING, answering(view).map(text))),
        ("peers", Set::of(PEERS, peers)),
        ("entries", Set::of(ENTRIES, entries)),
        (
            "transports",
            Set::of(TRANSPORTS, transports.map(|name| (name.to_owned(), None))),
        ),
        (
            "virtual",
            Set::of(VIRTUAL, virtual_ips(view).map(|(_, _, address)| text(address))),
        ),
        ("balanced", Set::of(BALANCED, [])),
        ("selves", Set::of(SELVES, selves)),
        ("claimed", Set::of(CLAIMED, claimed(false))),
        ("claimed_at", Set::of(CLAIMED_AT, claimed(true))),
        ("open", Set::of(OPEN, [])),
        ("open_at", Set::of(OPEN_AT, [])),
    ];
    let sets = sets.into_iter().chain(of_bridges(view, side));
    sets.map(|(name, set)| (name.to_owned(), set)).collect()
}

/// Builds the sets that are keyed by bridge.
fn of_bridges(view: &View, side: Side) -> [(&'static str, Set); 4] {
    let own = view.networks.iter();
    let own = own.filter(|(_, network)| network.inside == Inside::Together);
    let own = own.map(|(id, network)| {
        let block = side.block(network.subnet);
        (format!("{} . {block}", ours::bridge(*id)), None)
    });
    let closed = view.networks.iter();
    let closed = closed.filter(|(_, network)| network.outside == Outside::Closed);
    let gateways = view::carried(view).filter_map(|(id, network)| {
        let gateway = side.address(network.blocks.get(&view.node)?.first());
        Some((format!("{} . {gateway}", ours::bridge(id)), None))
    });
    let joined = view::carried(view).filter(|(_, network)| network.attachable);
    let by_hand = joined.filter_map(|(id, network)| {
        let block = side.block(*network.blocks.get(&view.node)?);
        Some((format!("{} . {block}", ours::bridge(id)), None))
    });
    [
        ("own", Set::of(OWN, own)),
        (
            "closed",
            Set::of(CLOSED, closed.map(|(id, _)| (ours::bridge(*id), None))),
        ),
        ("gateways", Set::of(GATEWAYS, gateways)),
        ("by_hand", Set::of(BY_HAND, by_hand)),
    ]
}

/// Returns the addresses of local tasks on an isolated network, for tasks that also have another network.
/// Such an address serves only published ports.
fn answering(view: &View) -> impl Iterator<Item = Ipv4Addr> {
    let beside = view::own(view).filter(|(_, end)| end.addresses.len() > 1);
    let addresses = beside.flat_map(|(_, end)| &end.addresses);
    let apart = addresses.filter(|(id, _)| {
        let network = view.networks.get(*id);
        network.is_some_and(|network| network.inside == Inside::Apart)
    });
    apart.map(|(_, address)| *address)
}

#[cfg(test)]
#[path = "ruleset_test.rs"]
mod tests;
