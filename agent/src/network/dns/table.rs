//! DNS lookup tables. They are built once per view (the networks, services and tasks that the manager sends
//! to this node), so that the cost of a query does not grow with the number of tasks. The resolution rules
//! are in `names`.
//!
//! A *release* is a canary or blue-green update. Its new tasks are the *preview* until they are promoted to
//! replace the *live* ones.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use shoal_proto::id::{NetworkId, NodeId, ServiceId, StackId, TaskId};
use shoal_proto::net::ipv6_prefix::Ipv6Prefix;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::release::CHECK_SLOT;
use shoal_proto::object::service::{EndpointMode, SlotKey};

use crate::network::model::view::{
    Endpoint, Isolation, Preview, ReplicaRole, View, has_ipv6, is_ready, preview_stack, role,
};

/// All lookup tables for one view.
#[derive(Debug, Default)]
pub(super) struct NameTable {
    /// One zone per network, in search order: dual-stack networks first, as for default routes, then by name.
    pub(super) zones: Vec<Zone>,
    /// Tasks, indexed by each of their addresses.
    pub(super) clients: HashMap<Ipv4Addr, Arc<DnsClient>>,
}

/// A container that sends queries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct DnsClient {
    /// The client's networks, as ascending indexes into `NameTable::zones`.
    pub(super) zones: Vec<usize>,
    /// Lowercase name of the client's service, or `None` for a standalone container.
    pub(super) service: Option<String>,
    /// The stack of the client's service, if the view has it.
    pub(super) stack: Option<StackId>,
    /// Whether the client resolves its stack's standby tasks instead of the live ones.
    pub(super) is_standby: bool,
    /// The blue-green stack whose new tasks the client resolves instead of the live ones.
    pub(super) preview_stack: Option<StackId>,
    /// The client's task, if that is not ready. The names of its service then lead to it.
    pub(super) unready_task: Option<TaskId>,
}

/// The DNS records of one network.
#[derive(Debug)]
pub(super) struct Zone {
    network: NetworkId,
    /// Lowercase network name.
    pub(super) name: String,
    pub(super) subnet: Subnet,
    prefix: Option<Ipv6Prefix>,
    /// Services by lowercase name or alias.
    pub(super) owners: HashMap<String, NameOwners>,
    pub(super) services: HashMap<ServiceId, ZoneService>,
    /// PTR records.
    pub(super) pointers: HashMap<Ipv4Addr, String>,
    /// Tasks by lowercase hostname or short container id.
    pub(super) hosts: HashMap<String, Vec<(ServiceId, TaskId)>>,
    /// Whether the network has no route to the outside.
    pub(super) is_internal: bool,
}

/// The services that share one name.
#[derive(Debug, Default)]
pub(super) struct NameOwners {
    /// The service with this name.
    pub(super) service: Option<ServiceId>,
    /// The services with this alias, sorted and without duplicates.
    pub(super) aliased: Vec<ServiceId>,
}

/// A service's records on one network.
#[derive(Debug)]
pub(super) struct ZoneService {
    /// Lowercase service name.
    pub(super) name: String,
    pub(super) stack: Option<StackId>,
    pub(super) mode: EndpointMode,
    pub(super) virtual_ip: Option<Ipv4Addr>,
    /// The network's IPv6 prefix, or `None` if it is IPv4-only.
    pub(super) prefix: Option<Ipv6Prefix>,
    /// The routing of a release that is not promoted yet.
    pub(super) preview: Option<Preview>,
    /// Tasks sorted by id, so the newest is last.
    pub(super) members: Vec<ZoneTask>,
}

/// A task's records on one network.
#[derive(Debug)]
pub(super) struct ZoneTask {
    pub(super) task: TaskId,
    /// The replica number, or `None` in a global service.
    pub(super) slot: Option<u64>,
    pub(super) node: NodeId,
    pub(super) address: Ipv4Addr,
    /// Whether the task accepts new connections from the clients of its replica set.
    pub(super) is_ready: bool,
    pub(super) role: ReplicaRole,
    /// Whether the task's host has IPv6.
    pub(super) has_ipv6: bool,
    /// Lowercase aliases.
    aliases: Vec<String>,
}

impl ZoneTask {
    /// Returns whether the task has this alias. `None` stands for the service name, which always matches.
    pub(super) fn matches_alias(&self, alias: Option<&str>) -> bool {
        alias.is_none_or(|alias| self.aliases.iter().any(|task_alias| task_alias == alias))
    }
}

impl NameTable {
    pub(super) fn from_view(view: &View) -> Self {
        let mut networks: Vec<_> = view.networks.iter().collect();
        networks.sort_by_key(|(id, network)| (network.prefix.is_none(), &network.name, **id));
        let zones = networks.into_iter().map(|(id, network)| Zone {
            network: *id,
            name: network.name.to_lowercase(),
            subnet: network.subnet,
            prefix: network.prefix,
            owners: HashMap::new(),
            services: HashMap::new(),
            pointers: HashMap::new(),
            hosts: HashMap::new(),
            is_internal: network.external_access == shoal_proto::net::view::ExternalAccess::Blocked,
        });
        let mut table = Self {
            zones: zones.collect(),
            clients: HashMap::new(),
        };
        for zone in &mut table.zones {
            // Tasks on an isolated network cannot reach each other, so it has no records.
            if view.networks[&zone.network].isolation == Isolation::Connected {
                zone.add_services(view);
            }
        }
        table.add_tasks(view);
        table
    }

    /// Adds each task to the zones of its networks, and registers its addresses as a client.
    fn add_tasks(&mut self, view: &View) {
        let zone_indexes = self.zones.iter().enumerate();
        let zone_indexes: HashMap<NetworkId, usize> =
            zone_indexes.map(|(index, zone)| (zone.network, index)).collect();
        for (id, endpoint) in &view.endpoints {
            let mut zones = Vec::with_capacity(endpoint.addresses.len());
            for (network, address) in &endpoint.addresses {
                let Some(index) = zone_indexes.get(network) else {
                    continue;
                };
                zones.push(*index);
                self.zones[*index].add_task(view, *id, endpoint, *address);
            }
            zones.sort_unstable();
            let service = view.services.get(&endpoint.service);
            let client = Arc::new(DnsClient {
                zones,
                service: service.map(|service| service.name.to_lowercase()),
                stack: service.and_then(|service| service.stack),
                is_standby: endpoint.standby.is_some(),
                preview_stack: preview_stack(view, endpoint),
                // The check of a release belongs to the service, but is its client.
                unready_task: (!is_ready(endpoint) && endpoint.slot.map(SlotKey::Number) != Some(CHECK_SLOT))
                    .then_some(*id),
            });
            let addresses = endpoint.addresses.values();
            self.clients
                .extend(addresses.map(|address| (*address, Arc::clone(&client))));
        }
    }
}

impl Zone {
    /// Returns the IPv4 form of an IPv4 or IPv6 address, or `None` if the address is outside this network.
    pub(super) fn ipv4_in_subnet(&self, address: IpAddr) -> Option<Ipv4Addr> {
        let ipv4 = match address {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(address) => self.prefix?.embedded_ipv4(address),
        };
        ipv4.filter(|address| self.subnet.contains(*address))
    }

    fn add_services(&mut self, view: &View) {
        for (id, service) in &view.services {
            let virtual_ip = service.addresses.get(&self.network).copied();
            let aliases = service.aliases.get(&self.network);
            if virtual_ip.is_none() && aliases.is_none() {
                continue;
            }
            let zone_service = ZoneService {
                name: service.name.to_lowercase(),
                stack: service.stack,
                mode: service.mode,
                virtual_ip,
                prefix: self.prefix,
                preview: service.preview,
                members: Vec::new(),
            };
            if let Some(address) = virtual_ip {
                self.pointers.insert(address, zone_service.name.clone());
            }
            self.owners.entry(zone_service.name.clone()).or_default().service = Some(*id);
            self.services.insert(*id, zone_service);
            for alias in aliases.into_iter().flatten() {
                self.add_alias(*id, alias.to_lowercase());
            }
        }
    }

    fn add_alias(&mut self, service: ServiceId, alias: String) {
        let owners = self.owners.entry(alias).or_default();
        if let Err(index) = owners.aliased.binary_search(&service) {
            owners.aliased.insert(index, service);
        }
    }

    /// Adds a task's records. Does nothing if its service has no records in this zone.
    fn add_task(&mut self, view: &View, id: TaskId, endpoint: &Endpoint, address: Ipv4Addr) {
        let aliases = endpoint.aliases.get(&self.network).into_iter().flatten();
        let aliases: Vec<String> = aliases.map(|alias| alias.to_lowercase()).collect();
        let Some(zone_service) = self.services.get_mut(&endpoint.service) else {
            return;
        };
        let slot_or_node = endpoint
            .slot
            .map_or(endpoint.node.to_string(), |slot| slot.to_string());
        // The Engine answers for the containers on the client's own node, and this is the name that it returns.
        let service = &view.services[&endpoint.service].name;
        let network = &view.networks[&self.network].name;
        self.pointers
            .insert(address, format!("{service}.{slot_or_node}.{id}.{network}"));
        zone_service.members.push(ZoneTask {
            task: id,
            slot: endpoint.slot,
            node: endpoint.node,
            address,
            is_ready: is_ready(endpoint),
            role: role(endpoint),
            has_ipv6: endpoint.node == view.node || has_ipv6(view, endpoint.node),
            aliases: aliases.clone(),
        });
        for name in &endpoint.names {
            let tasks = self.hosts.entry(name.to_lowercase()).or_default();
            tasks.push((endpoint.service, id));
        }
        for alias in aliases {
            self.add_alias(endpoint.service, alias);
        }
    }
}
