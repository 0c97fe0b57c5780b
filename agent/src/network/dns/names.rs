//! Resolves cluster names against the lookup tables of one view. Deterministic and free of I/O.
//!
//! A name is looked up on the networks of the querying container. A known name never returns `NXDOMAIN` and
//! is never forwarded. In the table, `SERVICE` is a service name or an alias. Any name may be qualified with
//! `.NETWORK`.
//!
//! | Name | Resolves to |
//! | --- | --- |
//! | `SERVICE` | The virtual IP, or all ready tasks in DNS round-robin mode |
//! | `tasks.SERVICE` | All ready tasks |
//! | `SERVICE.SLOT`, `SERVICE.NODE` | The task in that slot, or the global service's task on that node |
//! | `SERVICE.SLOT.TASK`, `SERVICE.NODE.TASK` | That task |
//! | A hostname or short container id | The tasks with that name |

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::service::EndpointMode;

use super::table::{Asker, Here, Member, Table, Zone};
use crate::network::view::View;

/// The name and record type of a DNS query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Question {
    /// Lowercase name without the trailing dot.
    pub name: String,
    /// Requested record type.
    pub kind: Kind,
}

/// Record types that the server distinguishes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// `A` or `ANY`, both answered with IPv4 addresses.
    Address,
    /// `AAAA`.
    Ipv6,
    /// `PTR`.
    Pointer,
    /// Any other type. The cluster has no such records.
    Other,
}

/// Result of resolving a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The name exists. The list is empty if it has no address of the requested type.
    Addresses(Vec<IpAddr>),
    /// The name exists. Each response contains one of these addresses, chosen at random by weight.
    OneOf(Vec<(IpAddr, usize)>),
    /// The name found by a reverse lookup.
    Pointer(String),
    /// The name does not exist and must not be forwarded (`NXDOMAIN`).
    Unknown,
    /// The name is external, so the query must be forwarded.
    Outside,
    /// The client is not on any cluster network.
    Refused,
}

/// Resolver for the cluster names in one view.
#[derive(Debug, Default)]
pub struct Names(Table);

/// One interpretation of a name: a service name or alias, and a selection of its tasks.
struct Wanted<'a> {
    base: &'a str,
    which: Which,
}

#[derive(Clone, Copy)]
enum Which {
    /// The virtual IP or the ready tasks, depending on the endpoint mode.
    Service,
    /// All ready tasks.
    Tasks,
    /// The task in a slot.
    Slot(u64),
    /// A global service's task on a node.
    Node(NodeId),
    Task(TaskId),
}

/// The services on one network that match a name.
struct Held<'a> {
    services: Vec<&'a Here>,
    /// The alias that matched, or `None` if the service name did.
    alias: Option<&'a str>,
}

impl Names {
    /// Builds the lookup tables for a view.
    #[must_use]
    pub fn of(view: &View) -> Self {
        Self(Table::of(view))
    }

    /// Resolves a query from the container with this address. Addresses are ordered by task id.
    #[must_use]
    pub fn answer(&self, asker: Ipv4Addr, question: &Question) -> Answer {
        let Some(asker) = self.asker(asker) else {
            return Answer::Refused;
        };
        if let Some(address) = reversed(&question.name) {
            return self.pointer(&asker, address, question.kind);
        }
        let found = self.lookup(&asker, &question.name, question.kind);
        let found = found.or_else(|| self.lookup_qualified(&asker, question));
        // A container that is only on internal networks must not reach the outside through DNS either.
        let is_internal = self.zones(&asker).all(|zone| zone.is_internal);
        found.unwrap_or(if is_internal {
            Answer::Unknown
        } else {
            Answer::Outside
        })
    }

    fn lookup(&self, asker: &Asker, name: &str, kind: Kind) -> Option<Answer> {
        self.addresses(asker, name, kind)
            .or_else(|| self.hosts(asker, name, kind))
    }

    /// Looks up `NAME.NETWORK` on that network only, if the container is attached to it.
    fn lookup_qualified(&self, asker: &Asker, question: &Question) -> Option<Answer> {
        asker.zones.iter().find_map(|zone| {
            let name = question
                .name
                .strip_suffix(&self.0.zones[*zone].name)?
                .strip_suffix('.')?;
            self.lookup(
                &Asker {
                    zones: vec![*zone],
                    service: asker.service.clone(),
                },
                name,
                question.kind,
            )
        })
    }

    /// Looks up tasks by hostname or short container id. Ready tasks hide the others, so that a name moves to
    /// a replacement task.
    fn hosts(&self, asker: &Asker, name: &str, kind: Kind) -> Option<Answer> {
        let (zone, tasks) = self
            .zones(asker)
            .find_map(|zone| Some((zone, zone.hosts.get(name)?)))?;
        let member = |(service, task): &(ServiceId, TaskId)| {
            let here = zone.services.get(service)?;
            Some((here, here.members.iter().find(|member| member.task == *task)?))
        };
        let members: Vec<(&Here, &Member)> = tasks.iter().filter_map(member).collect();
        let any_ready = members.iter().any(|(_, member)| member.is_ready());
        let chosen = members
            .into_iter()
            .filter(|(_, member)| member.is_ready() == any_ready && (kind != Kind::Ipv6 || member.has_ipv6));
        Some(Answer::Addresses(
            chosen
                .filter_map(|(here, member)| here.of_kind(member.address, kind))
                .collect(),
        ))
    }

    /// Identifies a client by its address. An address that belongs to no known task is matched by subnet.
    /// That covers standalone containers and tasks that are newer than the view.
    fn asker(&self, address: Ipv4Addr) -> Option<Arc<Asker>> {
        if let Some(asker) = self.0.askers.get(&address) {
            return Some(Arc::clone(asker));
        }
        let mut zones = self.0.zones.iter();
        let place = zones.position(|zone| zone.subnet.contains(address))?;
        Some(Arc::new(Asker {
            zones: vec![place],
            service: None,
        }))
    }

    fn zones<'a>(&'a self, asker: &'a Asker) -> impl Iterator<Item = &'a Zone> {
        asker.zones.iter().map(|place| &self.0.zones[*place])
    }

    fn pointer(&self, asker: &Asker, address: IpAddr, kind: Kind) -> Answer {
        let mut all = self.0.zones.iter();
        if !all.any(|zone| zone.holds(address).is_some()) {
            return Answer::Outside;
        }
        let mut own = self.zones(asker);
        let name = own.find_map(|zone| zone.pointers.get(&zone.holds(address)?));
        match name {
            // Reverse lookups of cluster addresses must not leak to upstream resolvers.
            None => Answer::Unknown,
            Some(name) if kind == Kind::Pointer => Answer::Pointer(name.clone()),
            Some(_) => Answer::Addresses(Vec::new()),
        }
    }

    /// Looks up a service name or alias. Returns `None` if the client cannot see the name.
    ///
    /// The full name is tried before its parts, because an alias may look like `tasks.web`. IPv4 and IPv6
    /// answers come from the same network.
    fn addresses(&self, asker: &Asker, name: &str, kind: Kind) -> Option<Answer> {
        forms(name).find_map(|wanted| {
            let held = self.held(asker, wanted.base)?;
            if matches!(wanted.which, Which::Service) && held.is_shared() {
                return Some(Answer::OneOf(held.shares(kind)));
            }
            let found = held.services.iter().flat_map(|here| {
                let addresses = here.addresses(wanted.which, (held.alias, kind)).into_iter();
                addresses.filter_map(|address| here.of_kind(address, kind))
            });
            Some(Answer::Addresses(found.collect()))
        })
    }

    /// Finds the services that match a name, on the first of the client's networks that has a match. In order
    /// of precedence:
    ///
    /// 1. The service with that name, which no alias can shadow.
    /// 2. The services in the client's own stack with that alias.
    /// 3. All services with that alias.
    fn held<'a>(&'a self, asker: &'a Asker, name: &'a str) -> Option<Held<'a>> {
        let services = |zone: &'a Zone, ids: &[ServiceId]| {
            let here = ids.iter().filter_map(|id| zone.services.get(id));
            here.collect::<Vec<_>>()
        };
        let named = self.zones(asker).find_map(|zone| {
            let id = zone.holders.get(name)?.service?;
            Some(services(zone, &[id]))
        });
        if let Some(services) = named {
            return Some(Held {
                services,
                alias: None,
            });
        }
        let aliased = |zone: &'a Zone| {
            let ids = &zone.holders.get(name)?.aliased;
            (!ids.is_empty()).then(|| services(zone, ids))
        };
        let own = self.zones(asker).find_map(|zone| {
            let own = of_own_stack(asker.service.as_deref()?, name, &aliased(zone)?);
            (!own.is_empty()).then_some(own)
        });
        let services = own.or_else(|| self.zones(asker).find_map(aliased))?;
        Some(Held {
            services,
            alias: Some(name),
        })
    }
}

impl Held<'_> {
    /// Returns whether several services match and at least one of them uses a virtual IP.
    fn is_shared(&self) -> bool {
        let mut services = self.services.iter();
        self.services.len() > 1 && services.any(|here| here.mode == EndpointMode::Vip)
    }

    /// Returns the addresses with weights. A virtual IP is weighted by its number of ready tasks, so that
    /// every task of every service gets an equal share.
    ///
    /// Each response carries a single address, because clients choose among several by their own rules.
    fn shares(&self, kind: Kind) -> Vec<(IpAddr, usize)> {
        let mut shares = Vec::new();
        for here in &self.services {
            let count = match here.mode {
                EndpointMode::Vip => here.addresses(Which::Tasks, (self.alias, kind)).len(),
                EndpointMode::DnsRoundRobin => 1,
            };
            let addresses = here.addresses(Which::Service, (self.alias, kind)).into_iter();
            let of_kind = addresses.filter_map(|address| here.of_kind(address, kind));
            shares.extend(of_kind.map(|address| (address, count)));
        }
        if shares.iter().all(|(_, count)| *count == 0) {
            // No task is ready. Return a virtual IP anyway, so that the connection is refused immediately.
            shares.iter_mut().for_each(|(_, count)| *count = 1);
        }
        shares.retain(|(_, count)| *count > 0);
        shares
    }
}

impl Here {
    /// Converts an address to the requested record type, if the network supports that type.
    fn of_kind(&self, address: Ipv4Addr, kind: Kind) -> Option<IpAddr> {
        match kind {
            Kind::Address => Some(address.into()),
            Kind::Ipv6 => Some(self.prefix?.address(address).into()),
            Kind::Pointer | Kind::Other => None,
        }
    }

    fn addresses(&self, which: Which, (alias, kind): (Option<&str>, Kind)) -> Vec<Ipv4Addr> {
        let has = |member: &&Member| kind != Kind::Ipv6 || member.has_ipv6;
        let members = self.members.iter().filter(has);
        let members = members.filter(|member| member.answers_to(alias));
        match which {
            Which::Service if self.mode == EndpointMode::Vip => self.virtual_ip.into_iter().collect(),
            Which::Service | Which::Tasks => {
                let ready = members.filter(|member| member.is_ready());
                ready.map(|member| member.address).collect()
            }
            Which::Slot(slot) => the_one(members.filter(|member| member.slot == Some(slot))),
            Which::Node(node) => {
                the_one(members.filter(|member| member.slot.is_none() && member.node == node))
            }
            Which::Task(task) => the_one(members.filter(|member| member.task == task)),
        }
    }
}

/// Selects one task, preferring a ready one and then the newest.
///
/// Tasks that are not ready must resolve too. Otherwise, replicas that need to find each other before they
/// become ready could never start.
fn the_one<'a>(members: impl Iterator<Item = &'a Member>) -> Vec<Ipv4Addr> {
    let best = members.max_by_key(|member| (member.is_ready(), member.task));
    best.map(|member| member.address).into_iter().collect()
}

/// Filters services with a common alias down to those in the client's stack.
///
/// If two stacks on a network both define `db`, each resolves it to its own. A stack names a service
/// `STACK_SERVICE` and gives it the alias `SERVICE`. Other services of the stack with the same alias match as
/// well.
fn of_own_stack<'a>(asker: &str, alias: &str, services: &[&'a Here]) -> Vec<&'a Here> {
    let in_stack = |name: &str, stack: &str| {
        let rest = name.strip_prefix(stack);
        rest.is_some_and(|rest| rest.starts_with('_'))
    };
    // Given the stacks `a` and `a_b`, the service `a_b_c` belongs to `a_b` if these services show that `a_b`
    // exists.
    let stacks = services.iter().filter_map(|here| {
        let stack = here.name.strip_suffix(alias)?;
        stack.strip_suffix('_')
    });
    let stacks: Vec<&str> = stacks.collect();
    let is_of = |here: &Here, own: &str| {
        let mut inner = stacks.iter().filter(|stack| in_stack(stack, own));
        in_stack(&here.name, own) && !inner.any(|stack| in_stack(&here.name, stack))
    };
    let mut own = asker.rmatch_indices('_').map(|(end, _)| {
        let own = services.iter().filter(|here| is_of(here, &asker[..end]));
        own.copied().collect::<Vec<_>>()
    });
    own.find(|own| !own.is_empty()).unwrap_or_default()
}

/// Returns the possible interpretations of a name, most literal first.
fn forms(name: &str) -> impl Iterator<Item = Wanted<'_>> {
    let form = |base, which| Wanted { base, which };
    let tasks = name.strip_prefix("tasks.");
    let (base, last) = name.rsplit_once('.').unwrap_or((name, ""));
    // Task names have the form `SERVICE.SLOT.TASK` or `SERVICE.NODE.TASK`.
    let task = last.parse().ok().zip(base.rsplit_once('.'));
    let task = task.filter(|(_, (_, place))| slot(place).is_some() || place.parse::<NodeId>().is_ok());
    [
        Some(form(name, Which::Service)),
        tasks.map(|base| form(base, Which::Tasks)),
        slot(last).map(|slot| form(base, Which::Slot(slot))),
        last.parse().ok().map(|node| form(base, Which::Node(node))),
        task.map(|(task, (service, _))| form(service, Which::Task(task))),
    ]
    .into_iter()
    .flatten()
}

/// Parses a slot number in canonical form. `02` is rejected.
fn slot(text: &str) -> Option<u64> {
    let slot: u64 = text.parse().ok()?;
    (slot.to_string() == text).then_some(slot)
}

/// Parses the address from a reverse lookup name: `4.3.2.1.in-addr.arpa`, or 32 nibbles followed by
/// `ip6.arpa`.
fn reversed(name: &str) -> Option<IpAddr> {
    if let Some(digits) = name.strip_suffix(".ip6.arpa") {
        return reversed_ipv6(digits).map(IpAddr::from);
    }
    let mut octets = name.strip_suffix(".in-addr.arpa")?.rsplit('.');
    let mut octet = || octets.next()?.parse::<u8>().ok();
    let address = Ipv4Addr::new(octet()?, octet()?, octet()?, octet()?);
    octets.next().is_none().then_some(address.into())
}

fn reversed_ipv6(digits: &str) -> Option<Ipv6Addr> {
    let digits: Vec<&str> = digits.rsplit('.').collect();
    let whole = digits.len() == 32 && digits.iter().all(|digit| digit.len() == 1);
    let bits = u128::from_str_radix(&digits.concat(), 16).ok();
    bits.filter(|_| whole).map(Ipv6Addr::from_bits)
}

#[cfg(test)]
#[path = "names_test.rs"]
mod tests;
