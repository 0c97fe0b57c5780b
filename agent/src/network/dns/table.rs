//! DNS lookup tables. They are built once per view, so that the cost of a query does not grow with the number
//! of tasks in the view. The resolution rules are in `names`.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use shoal_proto::id::{NetworkId, NodeId, ServiceId, TaskId};
use shoal_proto::prefix::Prefix;
use shoal_proto::service::EndpointMode;
use shoal_proto::subnet::Subnet;

use crate::network::view::{Endpoint, EndpointState, Inside, View, has_ipv6};

/// All lookup tables for one view.
#[derive(Debug, Default)]
pub(super) struct Table {
    /// One zone per network, in search order: dual-stack networks first, as for default routes, then by name.
    pub(super) zones: Vec<Zone>,
    /// Tasks, indexed by each of their addresses.
    pub(super) askers: HashMap<Ipv4Addr, Arc<Asker>>,
}

/// A container that sends queries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Asker {
    /// The client's networks, as ascending indexes into `Table::zones`.
    pub(super) zones: Vec<usize>,
    /// Lowercase name of the client's service, or `None` for a standalone container.
    pub(super) service: Option<String>,
}

/// The DNS records of one network.
#[derive(Debug)]
pub(super) struct Zone {
    network: NetworkId,
    /// Lowercase network name.
    pub(super) name: String,
    pub(super) subnet: Subnet,
    prefix: Option<Prefix>,
    /// Services by lowercase name or alias.
    pub(super) holders: HashMap<String, Holders>,
    pub(super) services: HashMap<ServiceId, Here>,
    /// PTR records.
    pub(super) pointers: HashMap<Ipv4Addr, String>,
    /// Tasks by lowercase hostname or short container id.
    pub(super) hosts: HashMap<String, Vec<(ServiceId, TaskId)>>,
    /// Whether the network has no route to the outside.
    pub(super) is_internal: bool,
}

/// The services that share one name.
#[derive(Debug, Default)]
pub(super) struct Holders {
    /// The service with this name.
    pub(super) service: Option<ServiceId>,
    /// The services with this alias, sorted and without duplicates.
    pub(super) aliased: Vec<ServiceId>,
}

/// A service's records on one network.
#[derive(Debug)]
pub(super) struct Here {
    /// Lowercase service name.
    pub(super) name: String,
    pub(super) mode: EndpointMode,
    pub(super) virtual_ip: Option<Ipv4Addr>,
    /// The network's IPv6 prefix, or `None` if it is IPv4-only.
    pub(super) prefix: Option<Prefix>,
    /// Tasks sorted by id, so the newest is last.
    pub(super) members: Vec<Member>,
}

/// A task's records on one network.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) task: TaskId,
    pub(super) slot: Option<u64>,
    pub(super) node: NodeId,
    pub(super) address: Ipv4Addr,
    pub(super) state: EndpointState,
    /// Whether the task's host has IPv6.
    pub(super) has_ipv6: bool,
    /// Lowercase aliases.
    aliases: Vec<String>,
}

impl Member {
    /// Returns whether the task accepts new connections.
    pub(super) fn is_ready(&self) -> bool {
        self.state == EndpointState::Ready
    }

    /// Returns whether the task has this alias. `None` stands for the service name, which always matches.
    pub(super) fn answers_to(&self, alias: Option<&str>) -> bool {
        alias.is_none_or(|alias| self.aliases.iter().any(|own| own == alias))
    }
}

impl Table {
    pub(super) fn of(view: &View) -> Self {
        let mut networks: Vec<_> = view.networks.iter().collect();
        networks.sort_by_key(|(id, network)| (network.prefix.is_none(), &network.name, **id));
        let zones = networks.into_iter().map(|(id, network)| Zone {
            network: *id,
            name: network.name.to_lowercase(),
            subnet: network.subnet,
            prefix: network.prefix,
            holders: HashMap::new(),
            services: HashMap::new(),
            pointers: HashMap::new(),
            hosts: HashMap::new(),
            is_internal: network.outside == shoal_proto::view::Outside::Closed,
        });
        let mut table = Self {
            zones: zones.collect(),
            askers: HashMap::new(),
        };
        for zone in &mut table.zones {
            // Tasks on an isolated network cannot reach each other, so it has no records.
            if view.networks[&zone.network].inside == Inside::Together {
                zone.take_services(view);
            }
        }
        table.take_tasks(view);
        table
    }

    fn take_tasks(&mut self, view: &View) {
        let places = self.zones.iter().enumerate();
        let places: HashMap<NetworkId, usize> = places.map(|(place, zone)| (zone.network, place)).collect();
        for (id, end) in &view.endpoints {
            let mut zones = Vec::with_capacity(end.addresses.len());
            for (network, address) in &end.addresses {
                let Some(place) = places.get(network) else {
                    continue;
                };
                zones.push(*place);
                let has_ipv6 = end.node == view.node || has_ipv6(view, end.node);
                self.zones[*place].take_task((*id, has_ipv6), end, *address);
            }
            zones.sort_unstable();
            let service = view.services.get(&end.service);
            let asker = Arc::new(Asker {
                zones,
                service: service.map(|service| service.name.to_lowercase()),
            });
            let addresses = end.addresses.values();
            self.askers
                .extend(addresses.map(|address| (*address, Arc::clone(&asker))));
        }
    }
}

impl Zone {
    /// Returns the IPv4 form of an IPv4 or IPv6 address, or `None` if the address is outside this network.
    pub(super) fn holds(&self, address: IpAddr) -> Option<Ipv4Addr> {
        let beside = match address {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(address) => self.prefix?.beside(address),
        };
        beside.filter(|address| self.subnet.contains(*address))
    }

    fn take_services(&mut self, view: &View) {
        for (id, service) in &view.services {
            let virtual_ip = service.addresses.get(&self.network).copied();
            let aliases = service.aliases.get(&self.network);
            if virtual_ip.is_none() && aliases.is_none() {
                continue;
            }
            let here = Here {
                name: service.name.to_lowercase(),
                mode: service.mode,
                virtual_ip,
                prefix: self.prefix,
                members: Vec::new(),
            };
            if let Some(address) = virtual_ip {
                self.pointers.insert(address, here.name.clone());
            }
            self.holders.entry(here.name.clone()).or_default().service = Some(*id);
            self.services.insert(*id, here);
            for alias in aliases.into_iter().flatten() {
                self.take_alias(*id, &alias.to_lowercase());
            }
        }
    }

    fn take_alias(&mut self, service: ServiceId, alias: &str) {
        if !self.holders.contains_key(alias) {
            self.holders.insert(alias.to_owned(), Holders::default());
        }
        let Some(holders) = self.holders.get_mut(alias) else {
            return;
        };
        if let Err(place) = holders.aliased.binary_search(&service) {
            holders.aliased.insert(place, service);
        }
    }

    fn take_task(&mut self, (id, has_ipv6): (TaskId, bool), end: &Endpoint, address: Ipv4Addr) {
        let aliases = end.aliases.get(&self.network).into_iter().flatten();
        let aliases: Vec<String> = aliases.map(|alias| alias.to_lowercase()).collect();
        let Some(here) = self.services.get_mut(&end.service) else {
            return;
        };
        let place = end.slot.map_or(end.node.to_string(), |slot| slot.to_string());
        self.pointers.insert(address, format!("{}.{place}", here.name));
        here.members.push(Member {
            task: id,
            slot: end.slot,
            node: end.node,
            address,
            state: end.state,
            has_ipv6,
            aliases: aliases.clone(),
        });
        for name in &end.names {
            self.hosts
                .entry(name.to_lowercase())
                .or_default()
                .push((end.service, id));
        }
        for alias in &aliases {
            self.take_alias(end.service, alias);
        }
    }
}
