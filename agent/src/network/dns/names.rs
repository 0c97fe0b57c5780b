//! Resolves cluster names for the DNS server, against lookup tables that are built from the node's view (the
//! networks, services and tasks that the manager sends). Each network is a *zone*, and a service's tasks are
//! its *members*. Deterministic and free of I/O.
//!
//! A name is looked up on the networks of the querying container. A known name never returns `NXDOMAIN` and
//! is never forwarded. In the table, `SERVICE` is a service name or an alias, and `SLOT` is the number of a
//! replica. Any name may be qualified with `.NETWORK`. Every form is tried in the client's own stack before any is
//! tried elsewhere, so that another stack on a shared network cannot take a name over.
//!
//! | Name | Resolves to |
//! | --- | --- |
//! | `SERVICE` | The virtual IP, or all ready tasks in DNS round-robin mode |
//! | `tasks.SERVICE` | All ready tasks |
//! | `preview.SERVICE` | The ready new tasks of a canary or blue-green release, or else all ready tasks |
//! | `SERVICE.SLOT`, `SERVICE.NODE` | The task in that slot, or the global service's task on that node |
//! | `SERVICE.SLOT.TASK`, `SERVICE.NODE.TASK` | That task |
//! | A hostname or short container id | The tasks with that name |
//!
//! A release runs a service's new (*preview*) tasks beside its old (*live*) ones. During a release the other
//! names select live tasks. For a new task of a blue-green stack, they select that stack's new tasks, and for
//! a *standby* task, which is an old one after promotion, that stack's standby tasks.
//!
//! A task that is not ready resolves its own `SERVICE` to itself, so that a health check which calls that name tests the
//! task and no other. In DNS round-robin mode the ready tasks are included, because programs find their peers that way.
//!
//! A service name takes precedence over an alias, and an alias over a hostname. An alias of several services resolves
//! to one virtual IP, chosen at random and weighted by ready tasks. Given several addresses, clients would take the
//! first, rotate or sort them (RFC 6724, rule 9), and the weights would not hold. The cost is that a client that caches
//! the response stays with one service.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::object::release::PREVIEW_LABEL;
use shoal_proto::object::service::EndpointMode;

use super::table::{DnsClient, NameTable, Zone, ZoneService, ZoneTask};
use crate::network::model::view::{ReplicaRole, View};

/// The name and record type of a DNS query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Question {
    /// Lowercase name without the trailing dot.
    pub name: String,
    /// Requested record type.
    pub kind: QueryType,
}

/// Record types that the server distinguishes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueryType {
    /// `A` or `ANY`, both answered with IPv4 addresses.
    A,
    Aaaa,
    Ptr,
    /// Any other type. The cluster has no such records.
    Other,
}

/// Result of resolving a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The name exists. The list is empty if it has no address of the requested type.
    Addresses(Vec<IpAddr>),
    /// The name exists. Each response contains one of these addresses, chosen at random by weight.
    Weighted(Vec<(IpAddr, usize)>),
    /// The name found by a reverse lookup.
    Pointer(String),
    /// The name does not exist and must not be forwarded (`NXDOMAIN`).
    NxDomain,
    /// The name is external, so the query must be forwarded.
    External,
    /// The client is not on any cluster network.
    Refused,
}

/// Resolver for the cluster names in one view.
#[derive(Debug, Default)]
pub struct ClusterNames(NameTable);

/// One interpretation of a name: a service name or alias, and a selection of its tasks.
struct NamePattern<'a> {
    base: &'a str,
    selector: TaskSelector,
}

#[derive(Clone, Copy)]
enum TaskSelector {
    /// The virtual IP or the ready tasks, depending on the endpoint mode.
    Service,
    /// All ready tasks.
    Tasks,
    /// The ready new tasks of a release, or all ready tasks outside one.
    Preview,
    /// The task in a slot.
    Slot(u64),
    /// A global service's task on a node.
    Node(NodeId),
    /// The task with this id.
    Task(TaskId),
}

/// The services that a lookup considers.
#[derive(Clone, Copy)]
enum LookupScope {
    OwnStack,
    All,
}

/// The services on one network that match a name.
struct ServiceMatch<'a> {
    services: Vec<&'a ZoneService>,
    /// The alias that matched, or `None` if the service name did.
    alias: Option<&'a str>,
    client: &'a DnsClient,
}

impl ClusterNames {
    /// Builds the lookup tables for a view.
    pub fn from_view(view: &View) -> Self {
        Self(NameTable::from_view(view))
    }

    /// Resolves a query from the container with this address. Addresses are ordered by task id.
    pub fn resolve(&self, client: Ipv4Addr, question: &Question) -> Answer {
        let Some(client) = self.client(client) else {
            return Answer::Refused;
        };
        let found = match parse_reverse_name(&question.name) {
            Some(address) => self.lookup_reverse(&client, address, question.kind),
            None => [LookupScope::OwnStack, LookupScope::All]
                .into_iter()
                .find_map(|scope| {
                    self.lookup(&client, &question.name, question.kind, scope)
                        .or_else(|| self.lookup_qualified(&client, question, scope))
                }),
        };
        // A container that is only on internal networks must not reach the outside through DNS either.
        let is_internal = self.zones(&client).all(|zone| zone.is_internal);
        found.unwrap_or(if is_internal {
            Answer::NxDomain
        } else {
            Answer::External
        })
    }

    /// Looks up a name as a service name or alias, then as a hostname or short container id.
    fn lookup(&self, client: &DnsClient, name: &str, kind: QueryType, scope: LookupScope) -> Option<Answer> {
        self.lookup_service(client, name, kind, scope)
            .or_else(|| self.lookup_host(client, name, kind, scope))
    }

    /// Looks up `NAME.NETWORK` on that network only, if the container is attached to it.
    fn lookup_qualified(
        &self,
        client: &DnsClient,
        question: &Question,
        scope: LookupScope,
    ) -> Option<Answer> {
        client.zones.iter().find_map(|zone| {
            let name = question.name.strip_suffix(&self.0.zones[*zone].name)?;
            let client = DnsClient {
                zones: vec![*zone],
                ..client.clone()
            };
            self.lookup(&client, name.strip_suffix('.')?, question.kind, scope)
        })
    }

    /// Looks up tasks by hostname or short container id. If several tasks have the name, those on the
    /// client's side of a release hide the others. Among those, ready tasks hide the rest,
    /// so that a name moves to a replacement task.
    fn lookup_host(
        &self,
        client: &DnsClient,
        name: &str,
        kind: QueryType,
        scope: LookupScope,
    ) -> Option<Answer> {
        let (zone, tasks, owners) = self.zones(client).find_map(|zone| {
            let tasks = zone.hosts.get(name)?;
            let owners: BTreeSet<ServiceId> = tasks.iter().map(|(service, _)| *service).collect();
            Some((zone, tasks, scope.select(client, zone, name, &owners)?))
        })?;
        let member = |(service, task): &(ServiceId, TaskId)| {
            let service = zone.services.get(service)?;
            owners.iter().find(|owner| owner.name == service.name)?;
            Some((
                service,
                service.members.iter().find(|member| member.task == *task)?,
            ))
        };
        let members: Vec<(&ZoneService, &ZoneTask)> = tasks.iter().filter_map(member).collect();
        let rank = |(service, member): &(&ZoneService, &ZoneTask)| {
            (member.role == service.role_for(client), member.is_ready)
        };
        let best = members.iter().map(rank).max();
        let selected = members
            .into_iter()
            .filter(|candidate| Some(rank(candidate)) == best)
            .filter(|(_, member)| kind != QueryType::Aaaa || member.has_ipv6);
        let addresses = selected.filter_map(|(service, member)| service.address_for(member.address, kind));
        Some(Answer::Addresses(addresses.collect()))
    }

    /// Identifies a client by its address. An address that belongs to no known task is matched by subnet.
    /// That covers standalone containers and tasks that are newer than the view.
    fn client(&self, address: Ipv4Addr) -> Option<Arc<DnsClient>> {
        if let Some(client) = self.0.clients.get(&address) {
            return Some(Arc::clone(client));
        }
        let mut zones = self.0.zones.iter();
        let index = zones.position(|zone| zone.subnet.contains(address))?;
        Some(Arc::new(DnsClient {
            zones: vec![index],
            ..DnsClient::default()
        }))
    }

    fn zones<'a>(&'a self, client: &'a DnsClient) -> impl Iterator<Item = &'a Zone> {
        client.zones.iter().map(|index| &self.0.zones[*index])
    }

    /// Answers a reverse lookup. Returns `None` if the address is in no cluster network.
    fn lookup_reverse(&self, client: &DnsClient, address: IpAddr, kind: QueryType) -> Option<Answer> {
        let mut all_zones = self.0.zones.iter();
        if !all_zones.any(|zone| zone.ipv4_in_subnet(address).is_some()) {
            return None;
        }
        let mut client_zones = self.zones(client);
        let name = client_zones.find_map(|zone| zone.pointers.get(&zone.ipv4_in_subnet(address)?));
        Some(match name {
            // Reverse lookups of cluster addresses must not leak to upstream resolvers.
            None => Answer::NxDomain,
            Some(name) if kind == QueryType::Ptr => Answer::Pointer(name.clone()),
            Some(_) => Answer::Addresses(Vec::new()),
        })
    }

    /// Looks up a service name or alias. Returns `None` if the client cannot see the name.
    ///
    /// The full name is tried before its parts, because an alias may look like `tasks.web`. IPv4 and IPv6
    /// answers come from the same network.
    fn lookup_service(
        &self,
        client: &DnsClient,
        name: &str,
        kind: QueryType,
        scope: LookupScope,
    ) -> Option<Answer> {
        name_patterns(name).find_map(|pattern| {
            let matched = self.matching_services(client, pattern.base, scope)?;
            let is_service = matches!(pattern.selector, TaskSelector::Service);
            let mut own = Vec::new();
            if let Some((service, member)) = matched.unready_client().filter(|_| is_service) {
                own.extend(
                    service
                        .address_for(member.address, kind)
                        .filter(|ip| ip.is_ipv4() || member.has_ipv6),
                );
                if service.mode == EndpointMode::Vip {
                    return Some(Answer::Addresses(own));
                }
            } else if is_service && matched.is_shared() {
                return Some(Answer::Weighted(matched.weights(kind)));
            }
            let services = matched.services.iter();
            let found = services.flat_map(|service| service.records(pattern.selector, &matched, kind));
            Some(Answer::Addresses(own.into_iter().chain(found).collect()))
        })
    }

    /// Finds the services that match a name, on the first of the client's networks that has a match. A service with
    /// that name takes precedence over those with that alias.
    fn matching_services<'a>(
        &'a self,
        client: &'a DnsClient,
        name: &'a str,
        scope: LookupScope,
    ) -> Option<ServiceMatch<'a>> {
        [None, Some(name)].into_iter().find_map(|alias| {
            let services = self.zones(client).find_map(|zone| {
                let owners = zone.owners.get(name)?;
                let ids = alias.map_or(owners.service.as_slice(), |_| owners.aliased.as_slice());
                scope.select(client, zone, name, ids)
            })?;
            Some(ServiceMatch {
                services,
                alias,
                client,
            })
        })
    }
}

impl LookupScope {
    /// Returns the services in this scope among `ids`, which share `name`, or `None` if there are none.
    fn select<'a, 'i>(
        self,
        client: &DnsClient,
        zone: &'a Zone,
        name: &str,
        ids: impl IntoIterator<Item = &'i ServiceId>,
    ) -> Option<Vec<&'a ZoneService>> {
        let mut services: Vec<_> = ids.into_iter().filter_map(|id| zone.services.get(id)).collect();
        if matches!(self, Self::OwnStack) {
            let by_name = filter_own_stack(client.service.as_deref()?, name, &services);
            services.retain(|service| match (client.stack, service.stack) {
                (Some(own), Some(other)) => own == other,
                _ => by_name.iter().any(|own| own.name == service.name),
            });
        }
        (!services.is_empty()).then_some(services)
    }
}

impl ServiceMatch<'_> {
    /// Returns the client's own record, if it is a task of a matching service and is not ready.
    fn unready_client(&self) -> Option<(&ZoneService, &ZoneTask)> {
        let task = self.client.unready_task?;
        self.services.iter().find_map(|service| {
            let member = service.members.iter().find(|member| member.task == task)?;
            member.matches_alias(self.alias).then_some((*service, member))
        })
    }

    /// Returns whether several services match and at least one of them uses a virtual IP.
    fn is_shared(&self) -> bool {
        let mut services = self.services.iter();
        self.services.len() > 1 && services.any(|service| service.mode == EndpointMode::Vip)
    }

    /// Returns the addresses with weights. A virtual IP is weighted by its number of ready tasks, so that
    /// every task of every service gets an equal share.
    ///
    /// Each response carries a single address, because clients choose among several by their own rules.
    fn weights(&self, kind: QueryType) -> Vec<(IpAddr, usize)> {
        let mut weights = Vec::new();
        for service in &self.services {
            let count = match service.mode {
                EndpointMode::Vip => service.addresses(TaskSelector::Tasks, self, kind).len(),
                EndpointMode::DnsRoundRobin => 1,
            };
            let records = service.records(TaskSelector::Service, self, kind);
            weights.extend(records.into_iter().map(|address| (address, count)));
        }
        if weights.iter().all(|(_, count)| *count == 0) {
            // No task is ready. Return a virtual IP anyway, so that the connection is refused immediately.
            weights.iter_mut().for_each(|(_, count)| *count = 1);
        }
        weights.retain(|(_, count)| *count > 0);
        weights
    }
}

impl ZoneService {
    /// Returns the replica set of this service that the client reaches.
    fn role_for(&self, client: &DnsClient) -> ReplicaRole {
        let stands_by = |member: &ZoneTask| member.role == ReplicaRole::Standby && member.is_ready;
        let preview_stack = self.preview.and_then(|preview| preview.stack);
        if client.preview_stack.is_some() && client.preview_stack == preview_stack {
            ReplicaRole::Preview
        } else if client.is_standby && client.stack == self.stack && self.members.iter().any(stands_by) {
            ReplicaRole::Standby
        } else {
            ReplicaRole::Live
        }
    }

    /// Converts an address to the requested record type, if the network supports that type.
    fn address_for(&self, address: Ipv4Addr, kind: QueryType) -> Option<IpAddr> {
        match kind {
            QueryType::A => Some(address.into()),
            QueryType::Aaaa => Some(self.prefix?.address(address).into()),
            QueryType::Ptr | QueryType::Other => None,
        }
    }

    /// Returns the selected addresses as records of the requested type.
    fn records(&self, selector: TaskSelector, matched: &ServiceMatch<'_>, kind: QueryType) -> Vec<IpAddr> {
        let addresses = self.addresses(selector, matched, kind).into_iter();
        addresses.filter_map(|ip| self.address_for(ip, kind)).collect()
    }

    /// Returns the IPv4 form of the selected addresses. `AAAA` queries skip tasks on hosts without IPv6.
    fn addresses(
        &self,
        selector: TaskSelector,
        matched: &ServiceMatch<'_>,
        kind: QueryType,
    ) -> Vec<Ipv4Addr> {
        let has_family = |member: &&ZoneTask| kind != QueryType::Aaaa || member.has_ipv6;
        let members = self.members.iter().filter(has_family);
        let role = match selector {
            TaskSelector::Task(_) => None,
            TaskSelector::Preview => Some(self.preview.map_or(ReplicaRole::Live, |_| ReplicaRole::Preview)),
            _ => Some(self.role_for(matched.client)),
        };
        let is_in_set = |member: &ZoneTask| role.is_none_or(|role| member.role == role);
        let members = members.filter(|member| member.matches_alias(matched.alias) && is_in_set(member));
        match selector {
            TaskSelector::Service if self.mode == EndpointMode::Vip => self.virtual_ip.into_iter().collect(),
            TaskSelector::Service | TaskSelector::Tasks | TaskSelector::Preview => {
                let ready = members.filter(|member| member.is_ready);
                ready.map(|member| member.address).collect()
            }
            TaskSelector::Slot(slot) => preferred_task(members.filter(|member| member.slot == Some(slot))),
            TaskSelector::Node(node) => {
                preferred_task(members.filter(|member| member.slot.is_none() && member.node == node))
            }
            TaskSelector::Task(task) => preferred_task(members.filter(|member| member.task == task)),
        }
    }
}

/// Selects one task, preferring a ready one and then the newest.
///
/// Tasks that are not ready must resolve too. Otherwise, replicas that need to find each other before they
/// become ready could never start.
fn preferred_task<'a>(members: impl Iterator<Item = &'a ZoneTask>) -> Vec<Ipv4Addr> {
    let best = members.max_by_key(|member| (member.is_ready, member.task));
    best.map(|member| member.address).into_iter().collect()
}

/// Filters services with a common alias down to those in the stack of `client`, which is a service name. It goes by
/// names alone, for services whose stack is not in the view.
///
/// If two stacks on a network both define `db`, each resolves it to its own. A stack names a service
/// `STACK_SERVICE` and gives it the alias `SERVICE`. Other services of the stack with the same alias match as
/// well.
fn filter_own_stack<'a>(client: &str, alias: &str, services: &[&'a ZoneService]) -> Vec<&'a ZoneService> {
    let in_stack = |name: &str, stack: &str| {
        let rest = name.strip_prefix(stack);
        rest.is_some_and(|rest| rest.starts_with('_'))
    };
    // Given the stacks `a` and `a_b`, the service `a_b_c` belongs to `a_b` if these services show that `a_b`
    // exists.
    let stacks = services.iter().filter_map(|service| {
        let stack = service.name.strip_suffix(alias)?;
        stack.strip_suffix('_')
    });
    let stacks: Vec<&str> = stacks.collect();
    let belongs_to = |service: &ZoneService, stack: &str| {
        let mut longer_stacks = stacks.iter().filter(|other| in_stack(other, stack));
        in_stack(&service.name, stack) && !longer_stacks.any(|longer| in_stack(&service.name, longer))
    };
    // Each prefix of the client's service name that ends at a `_` may be its stack. Try the longest first.
    for (end, _) in client.rmatch_indices('_') {
        let stack = &client[..end];
        let members = services.iter().filter(|service| belongs_to(service, stack));
        let members: Vec<_> = members.copied().collect();
        if !members.is_empty() {
            return members;
        }
    }
    Vec::new()
}

/// Returns the possible interpretations of a name, most literal first.
fn name_patterns(name: &str) -> impl Iterator<Item = NamePattern<'_>> {
    let pattern = |base, selector| NamePattern { base, selector };
    let tasks = name.strip_prefix("tasks.");
    let preview = name
        .strip_prefix(PREVIEW_LABEL)
        .and_then(|rest| rest.strip_prefix('.'));
    let (base, last) = name.rsplit_once('.').unwrap_or((name, ""));
    let task = || {
        // Task names have the form `SERVICE.SLOT.TASK` or `SERVICE.NODE.TASK`.
        let task: TaskId = last.parse().ok()?;
        let (service, slot_or_node) = base.rsplit_once('.')?;
        let is_valid = parse_slot(slot_or_node).is_some() || slot_or_node.parse::<NodeId>().is_ok();
        is_valid.then(|| pattern(service, TaskSelector::Task(task)))
    };
    [
        Some(pattern(name, TaskSelector::Service)),
        tasks.map(|base| pattern(base, TaskSelector::Tasks)),
        preview.map(|base| pattern(base, TaskSelector::Preview)),
        parse_slot(last).map(|slot| pattern(base, TaskSelector::Slot(slot))),
        last.parse()
            .ok()
            .map(|node| pattern(base, TaskSelector::Node(node))),
        task(),
    ]
    .into_iter()
    .flatten()
}

/// Parses a slot number in canonical form. `02` is rejected.
fn parse_slot(text: &str) -> Option<u64> {
    let slot: u64 = text.parse().ok()?;
    (slot.to_string() == text).then_some(slot)
}

/// Parses the address from a reverse lookup name: `4.3.2.1.in-addr.arpa`, or 32 nibbles followed by
/// `ip6.arpa`.
fn parse_reverse_name(name: &str) -> Option<IpAddr> {
    if let Some(digits) = name.strip_suffix(".ip6.arpa") {
        return parse_reverse_ipv6(digits).map(IpAddr::from);
    }
    let mut octets = name.strip_suffix(".in-addr.arpa")?.rsplit('.');
    let mut octet = || octets.next()?.parse::<u8>().ok();
    let address = Ipv4Addr::new(octet()?, octet()?, octet()?, octet()?);
    octets.next().is_none().then_some(address.into())
}

fn parse_reverse_ipv6(digits: &str) -> Option<Ipv6Addr> {
    let digits: Vec<&str> = digits.rsplit('.').collect();
    let is_complete = digits.len() == 32 && digits.iter().all(|digit| digit.len() == 1);
    let bits = u128::from_str_radix(&digits.concat(), 16).ok();
    bits.filter(|_| is_complete).map(Ipv6Addr::from_bits)
}

#[cfg(test)]
mod tests;
