//! Builds the desired nftables table from a view, without running `nft`.
//!
//! The static chains match packets against sets and maps, which hold the cluster state. Each virtual IP and
//! published port with ready tasks also gets a chain with one DNAT rule, which picks a random address from a
//! pool.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use shoal_proto::id::{NetworkId, ServiceId};
use shoal_proto::object::service::{IngressPort, RoutingPreference};

use super::chains;
use crate::network::model::ConntrackTimeout;
use crate::network::model::addressing::{FamilyAddressing, IpFamily};
use crate::network::model::naming;
use crate::network::model::nft::{NftChain, Ruleset, SetType};
use crate::network::model::view::{self, EndpointState, ExternalAccess, Isolation, TrafficEncryption, View};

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
/// Host addresses of the other nodes.
const PEERS: SetType = SetType::set("address");
/// `@entries`: maps a peer's MAC address to its connection mark.
const PEER_MARKS: SetType = SetType::map("ether_addr", "mark");
/// Protocols that virtual IPs balance.
const TRANSPORTS: SetType = SetType::set("inet_proto");
/// All virtual IPs.
const VIRTUAL: SetType = SetType::set("address");
/// Maps each virtual IP with ready tasks to its DNAT chain.
const BALANCED: SetType = SetType::map("address", "verdict");
/// `@selves`: each local task address paired with itself. Matches hairpin connections, where a task calls its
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
#[must_use]
pub fn build(view: &View, addressing: FamilyAddressing) -> Ruleset {
    let pools = pools(view, addressing);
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

    // Add a pool and a DNAT chain for each virtual IP with ready tasks.
    for (service, network, address) in virtual_ips(view) {
        let Some(members) = pools.get(&(service, network)) else {
            continue;
        };
        let name = pool_name(service, network);
        // The chain for `pool-SERVICE-NETWORK` is `vip-SERVICE-NETWORK`.
        let chain = name.replacen("pool", "vip", 1);
        let address = addressing.address(address).to_string();
        ruleset.add_element("balanced", address, Some(goto(&chain)));
        let dnat = dnat_chain(family, &name, members.len(), "@transports", None);
        ruleset.chains.insert(chain, dnat);
        ruleset.pools.insert(name, members.clone());
    }

    // Do the same for each published port.
    let backends = port_backends(view, addressing);
    for (service, port) in published_ports(view, family) {
        let Some(ready) = backends.get(&service) else {
            continue;
        };
        // `nft` rejects names that start with a digit.
        let (name, members) = match port.prefer {
            Some(RoutingPreference::Local) if !ready.local.is_empty() => {
                (format!("near-{service}"), &ready.local)
            }
            _ => (mesh_pool_name(service, ready, &pools), &ready.all),
        };
        let set = bound_to(port).map_or("open", |_| "open_at");
        let chain = format!("port-{}", key(port).replace(" . ", "-").replace(':', "_"));
        ruleset.add_element(set, key(port), Some(goto(&chain)));
        let protocol = port.protocol.to_string();
        let dnat = dnat_chain(family, &name, members.len(), &protocol, Some(port.container_port));
        ruleset.chains.insert(chain, dnat);
        ruleset.pools.insert(name, members.clone());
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
pub(super) fn published_ports(
    view: &View,
    family: IpFamily,
) -> impl Iterator<Item = (ServiceId, &IngressPort)> {
    let ports = view
        .services
        .iter()
        .flat_map(|(id, service)| service.ports.iter().map(move |port| (*id, port)));
    let in_family = move |host_ip: IpAddr| IpFamily::from_address(host_ip) == family;
    ports.filter(move |(_, port)| port.published_port != 0 && port.host_ip.is_none_or(in_family))
}

/// Returns the address that a port is bound to, or `None` if it uses all addresses.
fn bound_to(port: &IngressPort) -> Option<IpAddr> {
    port.host_ip.filter(|host_ip| !host_ip.is_unspecified())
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

type PoolMembers = BTreeMap<(ServiceId, NetworkId), BTreeSet<IpAddr>>;

/// Returns the addresses of the ready tasks, by service and network. Services without ready tasks are
/// omitted.
fn pools(view: &View, addressing: FamilyAddressing) -> PoolMembers {
    let mut pools = PoolMembers::new();
    let ready = view.endpoints.values();
    for endpoint in ready.filter(|endpoint| endpoint.state == EndpointState::Ready) {
        for (network, address) in &endpoint.addresses {
            let members = pools.entry((endpoint.service, *network)).or_default();
            members.insert(addressing.address(*address));
        }
    }
    pools
}

/// The ready tasks behind a service's published ports.
#[derive(Default)]
struct PortBackends {
    all: BTreeSet<IpAddr>,
    /// The tasks on this node.
    local: BTreeSet<IpAddr>,
    /// The network of one of the tasks. All tasks share it, except during an update that changes it.
    network: Option<NetworkId>,
}

/// Collects each ready task's address on the network that has its default route. That network can differ
/// between tasks during an update.
fn port_backends(view: &View, addressing: FamilyAddressing) -> BTreeMap<ServiceId, PortBackends> {
    let mut backends = BTreeMap::<ServiceId, PortBackends>::new();
    let ready = view.endpoints.values();
    for endpoint in ready.filter(|endpoint| endpoint.state == EndpointState::Ready) {
        if let Some(address) = endpoint.mesh.and_then(|mesh| endpoint.addresses.get(&mesh)) {
            let ready = backends.entry(endpoint.service).or_default();
            ready.network = endpoint.mesh;
            ready.all.insert(addressing.address(*address));
            if endpoint.node == view.node {
                ready.local.insert(addressing.address(*address));
            }
        }
    }
    backends
}

fn pool_name(service: ServiceId, network: NetworkId) -> String {
    // `nft` rejects names that start with a digit.
    format!("pool-{service}-{network}")
}

/// Returns the pool name for a service's published ports. It reuses the virtual IP's pool if the members are
/// equal, because the kernel looks up sets with a linear search.
fn mesh_pool_name(service: ServiceId, ready: &PortBackends, pools: &PoolMembers) -> String {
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
fn dnat_chain(family: IpFamily, pool: &str, members: usize, protocols: &str, port: Option<u16>) -> NftChain {
    let port = port.map(|port| format!(" : {port}")).unwrap_or_default();
    let to = format!("numgen random mod {members} map @{pool}{port}");
    let ip = family.nft_keyword();
    NftChain::new(None, vec![format!("meta l4proto {protocols} dnat {ip} to {to}")])
}

/// Returns a port's set key, such as `tcp . 80`, or `10.0.0.1 . tcp . 80` if it is bound to one address.
fn key(port: &IngressPort) -> String {
    let key = format!("{} . {}", port.protocol, port.published_port);
    bound_to(port).map_or(key.clone(), |address| format!("{address} . {key}"))
}

/// Adds the sets that follow directly from the view. `build` adds the elements for services with ready tasks.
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
    table.add_set("transports", TRANSPORTS, ["tcp", "udp", "sctp"]);
    let virtual_ips = virtual_ips(view).map(|(_, _, ip)| address(ip));
    table.add_set("virtual", VIRTUAL, virtual_ips);
    let local = view::local_endpoints(view).flat_map(|(_, endpoint)| endpoint.addresses.values());
    table.add_set(
        "selves",
        HAIRPIN,
        local.map(|ip| format!("{0} . {0}", address(*ip))),
    );
    let ports = published_ports(view, addressing.family()).map(|(_, port)| port);
    let (bound, unbound): (Vec<_>, Vec<_>) = ports.partition(|port| bound_to(port).is_some());
    table.add_set("claimed", CLAIMED, unbound.into_iter().map(key));
    table.add_set("claimed_at", CLAIMED_AT, bound.into_iter().map(key));
    let peers = view.remote_peers();
    match addressing {
        FamilyAddressing::V4 => table.add_set("peers", PEERS, peers.map(|peer| peer.host)),
        FamilyAddressing::V6(_) => {
            table.add_set("peers", PEERS, peers.flat_map(|peer| peer.ipv6.iter().flatten()))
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

/// Adds the sets that are keyed by bridge.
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
