//! Load balancing: the chains that send connections to virtual IPs and published ports to ready tasks.
//!
//! Each virtual IP and published port with ready tasks gets a chain, which DNATs a new connection to a random
//! address from a *pool*. During a canary or blue-green release a service has a second pool, for its new tasks,
//! and the chain has up to three rules:
//!
//! ```text
//! ip saddr @previews-STACK              dnat to NEW     new tasks of a blue-green stack reach each other
//! numgen inc mod 100 { 19, 39, … 99 }   dnat to NEW     the canary's weight, here 5%
//!                                       dnat to LIVE
//! ```
//!
//! After a blue-green promotion, a rule for `@standby-STACK` leads the stack's old tasks to a pool of old tasks, if
//! the service has any that are ready.
//!
//! While an update changes a published port's target, the live tasks form one pool for each container port. A number
//! that is not in a pool's map leads on to the next rule, so every task has the same share:
//!
//! ```text
//! dnat to numgen random mod 5 map @TWO-OLD-TASKS : 80
//! dnat to numgen random mod 3 map @THREE-NEW-TASKS : 90
//! ```

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use shoal_proto::id::{NetworkId, ServiceId};
use shoal_proto::object::service::{IngressPort, RoutingPreference};

use crate::network::model::addressing::{FamilyAddressing, IpFamily};
use crate::network::model::nft::{NftChain, Ruleset, SetType};
use crate::network::model::view::{self, Endpoint, ReplicaRole, View};

/// `@previews-STACK` and `@standby-STACK`: the addresses of a blue-green stack's new or old tasks on this node.
const CLIENTS: SetType = SetType::set("address");

/// A named set of task addresses. Names begin with a word, because `nft` rejects those that start with a digit.
struct Pool<'a> {
    name: String,
    members: Cow<'a, BTreeSet<IpAddr>>,
    /// The members' container port for a published port. `None` for a virtual IP, which keeps the dialled port.
    port: Option<u16>,
}

/// The ready tasks of one replica set.
#[derive(Default)]
struct Backends<'v> {
    /// The addresses on each network.
    by_network: BTreeMap<NetworkId, BTreeSet<IpAddr>>,
    /// Each task's address on the network with its default route, which published ports use. That network can
    /// differ between tasks during an update.
    mesh: Vec<(IpAddr, &'v Endpoint)>,
}

/// A service, and which of its tasks are meant.
type ReplicaSet = (ServiceId, ReplicaRole);

/// The destination of one chain.
struct Route<'a> {
    /// The ready live tasks, in one pool for each container port.
    live: Vec<Pool<'a>>,
    /// The ready new tasks of a release, if there are any.
    preview: Option<Pool<'a>>,
    /// The percentage of connections for `preview`.
    weight: u32,
    /// The set of clients that reach only `preview`.
    preview_clients: Option<String>,
    /// The set of standby clients, and the ready standby tasks that they reach.
    standby: Option<(String, Pool<'a>)>,
    /// The protocols to match. Several must be given as a named set: for each anonymous set, the kernel searches
    /// all sets of the table for a free name.
    protocols: String,
}

/// Adds the pools and the DNAT chains of all virtual IPs and published ports.
pub(super) fn add_chains(ruleset: &mut Ruleset, view: &View, addressing: FamilyAddressing) {
    let backends = backends(view, addressing);
    for (service, network, address) in virtual_ips(view) {
        let preview = view.services[&service].preview;
        let pool = |set| backends.get(&set)?.on_network(set, network);
        let stack = preview.and_then(|preview| preview.stack);
        let standby = view.services[&service]
            .stack
            .zip(pool((service, ReplicaRole::Standby)));
        let route = Route {
            live: Vec::from_iter(pool((service, ReplicaRole::Live))),
            preview: pool((service, ReplicaRole::Preview)),
            weight: preview.map_or(0, |preview| preview.weight),
            preview_clients: stack.map(|stack| {
                let is_client = |client: &Endpoint| view::preview_stack(view, client) == Some(stack);
                add_clients(ruleset, view, addressing, format!("previews-{stack}"), is_client)
            }),
            standby: standby.map(|(stack, pool)| {
                let is_client = |client: &Endpoint| view::standby_stack(view, client) == Some(stack);
                let name = format!("standby-{stack}");
                (add_clients(ruleset, view, addressing, name, is_client), pool)
            }),
            protocols: "@transports".to_owned(),
        };
        let element = ("balanced", addressing.address(address).to_string());
        route.add_to(ruleset, format!("vip-{service}-{network}"), element);
    }
    for (service, port) in published_ports(view, addressing.family()) {
        let preview = view.services[&service].preview;
        let pools = |set| {
            backends
                .get(&set)
                .map(|ready| ready.for_port(view, set, port))
                .unwrap_or_default()
        };
        // A preview port sends all connections to the new tasks during a release.
        let leads_to_preview = port.preview && preview.is_some();
        let route = Route {
            live: if leads_to_preview {
                Vec::new()
            } else {
                pools((service, ReplicaRole::Live))
            },
            // The new tasks of a release all have one revision.
            preview: pools((service, ReplicaRole::Preview)).pop(),
            weight: if leads_to_preview {
                100
            } else {
                preview.map_or(0, |preview| preview.weight)
            },
            preview_clients: None,
            standby: None,
            protocols: port.protocol.to_string(),
        };
        let chain = format!("port-{}", key(port).replace(" . ", "-").replace(':', "_"));
        route.add_to(
            ruleset,
            chain,
            (bound_to(port).map_or("open", |_| "open_at"), key(port)),
        );
    }
}

/// Collects the ready tasks. Replica sets without any are omitted.
fn backends(view: &View, addressing: FamilyAddressing) -> BTreeMap<ReplicaSet, Backends<'_>> {
    let mut all = BTreeMap::<ReplicaSet, Backends<'_>>::new();
    let ready = view.endpoints.values();
    for endpoint in ready.filter(|endpoint| view::is_ready(endpoint)) {
        let backends = all.entry((endpoint.service, view::role(endpoint))).or_default();
        for (network, address) in &endpoint.addresses {
            let address = addressing.address(*address);
            backends.by_network.entry(*network).or_default().insert(address);
            if endpoint.mesh == Some(*network) {
                backends.mesh.push((address, endpoint));
            }
        }
    }
    all
}

impl Backends<'_> {
    /// Returns the pool of a virtual IP on `network`, or `None` if no task is ready there.
    fn on_network(&self, set: ReplicaSet, network: NetworkId) -> Option<Pool<'_>> {
        Some(Pool {
            name: format!("pool-{}-{network}", set_name(set)),
            members: Cow::Borrowed(self.by_network.get(&network)?),
            port: None,
        })
    }

    /// Returns the pools of a published port. It reuses a virtual IP's pool if the members are equal, because
    /// the kernel looks up sets with a linear search, so fewer sets are faster.
    fn for_port(&self, view: &View, set: ReplicaSet, port: &IngressPort) -> Vec<Pool<'_>> {
        let service = &view.services[&set.0];
        let serving = self.mesh.iter().filter_map(|(address, endpoint)| {
            Some((
                service.targets(endpoint).port(port)?,
                *address,
                endpoint.node == view.node,
            ))
        });
        let stays_local =
            port.prefer == Some(RoutingPreference::Local) && serving.clone().any(|(.., is_local)| is_local);
        let is_uniform = serving.clone().count() == self.mesh.len();
        let mut by_target = BTreeMap::<u16, BTreeSet<IpAddr>>::new();
        for (target, address, _) in serving.filter(|(.., is_local)| *is_local || !stays_local) {
            by_target.entry(target).or_default().insert(address);
        }
        let (is_uniform, set) = (is_uniform && by_target.len() == 1, set_name(set));
        let pools = by_target.into_iter().map(|(target, members)| {
            let name = match self.by_network.iter().find(|(_, all)| **all == members) {
                _ if !is_uniform => format!("part-{set}-{}-{}-{target}", port.protocol, port.published_port),
                _ if stays_local => format!("near-{set}"),
                Some((network, _)) => format!("pool-{set}-{network}"),
                None => format!("mesh-{set}"),
            };
            Pool {
                name,
                members: Cow::Owned(members),
                port: Some(target),
            }
        });
        pools.collect()
    }
}

fn set_name((service, role): ReplicaSet) -> String {
    match role {
        ReplicaRole::Live => service.to_string(),
        ReplicaRole::Preview => format!("new-{service}"),
        ReplicaRole::Standby => format!("old-{service}"),
    }
}

/// Adds a set with the addresses of the selected tasks on this node, and returns its name.
fn add_clients(
    ruleset: &mut Ruleset,
    view: &View,
    addressing: FamilyAddressing,
    name: String,
    is_client: impl Fn(&Endpoint) -> bool,
) -> String {
    let clients = view::local_endpoints(view).filter(|(_, client)| is_client(client));
    let addresses = clients.flat_map(|(_, client)| client.addresses.values());
    ruleset.add_set(
        &name,
        CLIENTS,
        addresses.map(|address| addressing.address(*address)),
    );
    name
}

impl Route<'_> {
    /// Adds the chain and its pools, and an element `key` in the verdict map `map` that leads to the chain.
    /// Adds no chain that would have no rules. A connection that no rule translates is rejected later.
    fn add_to(self, ruleset: &mut Ruleset, chain: String, (map, key): (&str, String)) {
        let ip = ruleset.family.nft_keyword();
        // Adds a pool to the table, and returns the statement that picks a random member of it. The statement leaves
        // the share of `others` tasks to later rules.
        let mut dnat = |Pool { name, members, port }: &Pool<'_>, others: usize| {
            ruleset.pools.insert(name.clone(), BTreeSet::clone(members));
            let port = port.map(|port| format!(" : {port}")).unwrap_or_default();
            let (protocols, count) = (&self.protocols, members.len() + others);
            format!("meta l4proto {protocols} dnat {ip} to numgen random mod {count} map @{name}{port}")
        };
        let mut rules = Vec::new();
        if let Some((clients, pool)) = &self.standby {
            rules.push(format!("{ip} saddr @{clients} {}", dnat(pool, 0)));
        }
        if let Some(clients) = &self.preview_clients {
            let verdict = self
                .preview
                .as_ref()
                .map_or_else(|| "return".to_owned(), |pool| dnat(pool, 0));
            rules.push(format!("{ip} saddr @{clients} {verdict}"));
        }
        // Split by weight if both pools are usable. A preview with weight 0 is not, even as a fallback.
        match self.preview.as_ref().filter(|_| self.weight > 0) {
            Some(preview) if self.live.is_empty() || self.weight >= 100 => rules.push(dnat(preview, 0)),
            preview => {
                rules.extend(preview.map(|preview| format!("{} {}", share(self.weight), dnat(preview, 0))));
                let mut others: usize = self.live.iter().map(|pool| pool.members.len()).sum();
                for pool in &self.live {
                    others -= pool.members.len();
                    rules.push(dnat(pool, others));
                }
            }
        }
        if !rules.is_empty() {
            ruleset.add_element(map, key, Some(format!("goto {chain}")));
            ruleset.chains.insert(chain, NftChain::new(None, rules));
        }
    }
}

/// Returns a match for `weight` of every 100 connections, evenly spaced. A counter keeps the share exact, which a
/// random choice would not.
fn share(weight: u32) -> String {
    let picks = (1..=weight).map(|nth| ((nth * 100).div_ceil(weight) - 1).to_string());
    format!(
        "numgen inc mod 100 {{ {} }}",
        picks.collect::<Vec<_>>().join(", ")
    )
}

pub(super) fn virtual_ips(view: &View) -> impl Iterator<Item = (ServiceId, NetworkId, Ipv4Addr)> {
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
pub(super) fn bound_to(port: &IngressPort) -> Option<IpAddr> {
    port.host_ip.filter(|host_ip| !host_ip.is_unspecified())
}

/// Returns a port's set key, such as `tcp . 80`, or `10.0.0.1 . tcp . 80` if it is bound to one address.
pub(super) fn key(port: &IngressPort) -> String {
    let key = format!("{} . {}", port.protocol, port.published_port);
    bound_to(port).map_or(key.clone(), |address| format!("{address} . {key}"))
}

#[cfg(test)]
mod tests;
