//! Invariant 34: an address has one holder, comes from the correct half of its subnet, and is not reused
//! during its quarantine. Network subnets do not overlap, and neither do node blocks.
//!
//! The lower half of a subnet holds the addresses of tasks and services. The upper half is divided into
//! per-node blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::Ipv4Addr;

use shoal_proto::id::NetworkId;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::network::Network;
use shoal_proto::object::task::Task;

use super::{Transition, newly_placed};
use crate::state::{Object, ObjectKey, State, StateEvent};

/// Minimum time between two holders of an address. Deliberately duplicates the allocator's constant, so that
/// a mistake there is detected.
const QUARANTINE_MS: u64 = 60_000;

/// Checks the subnets, blocks and addresses that one log entry allocates.
pub(super) fn check(transition: &Transition<'_>, violations: &mut Vec<String>) {
    if transition.events.iter().any(allocates_subnets) {
        check_subnets(transition.after, violations);
    }
    let allocated = transition.events.iter().filter_map(|event| {
        let before = held_addresses(event.before());
        held_addresses(event.after()).filter(|after| before != Some(*after))
    });
    let allocated: BTreeSet<(NetworkId, Ipv4Addr)> = allocated.flatten().copied().collect();
    if !allocated.is_empty() {
        check_holders(transition.after, &allocated, violations);
    }
    check_quarantine(transition, violations);
}

/// Returns whether `event` creates a network or changes its subnet or blocks.
fn allocates_subnets(event: &StateEvent) -> bool {
    match (event.before(), event.after()) {
        (Some(Object::Network(before)), Some(Object::Network(after))) => {
            before.subnet != after.subnet || before.blocks != after.blocks
        }
        (_, after) => matches!(after, Some(Object::Network(_))),
    }
}

/// Returns the addresses that `object` holds exclusively, if any.
fn held_addresses(object: Option<&Object>) -> Option<&[(NetworkId, Ipv4Addr)]> {
    let addresses = match object? {
        Object::Task(task) if !task.status.state.is_terminal() => &task.plan.addresses,
        Object::Service(service) => &service.addresses,
        _ => return None,
    };
    Some(addresses.as_slice()).filter(|addresses| !addresses.is_empty())
}

/// Checks that subnets are disjoint, and that each network's node blocks are disjoint and in its upper half.
fn check_subnets(state: &State, violations: &mut Vec<String>) {
    let subnets = state
        .networks()
        .filter_map(|network| Some((network.id, network.subnet?)));
    check_disjoint("network", subnets, violations);
    for network in state.networks() {
        let blocks = network.blocks.iter().map(|(node, block)| (*node, block.subnet));
        check_disjoint("block of node", blocks, violations);
        for (node, block) in &network.blocks {
            let upper = network.subnet.and_then(upper_half);
            if upper.is_none_or(|upper| !contains(upper, block.subnet)) {
                let (id, block) = (network.id, block.subnet);
                violations.push(format!(
                    "block {block} of node {node} is outside the upper half of network {id}"
                ));
            }
        }
    }
}

fn check_disjoint<T: Ord + Display>(
    kind: &str,
    subnets: impl Iterator<Item = (T, Subnet)>,
    violations: &mut Vec<String>,
) {
    let mut sorted: Vec<(Subnet, T)> = subnets.map(|(owner, subnet)| (subnet, owner)).collect();
    sorted.sort();
    for pair in sorted.windows(2) {
        if let [(first_subnet, first), (second_subnet, second)] = pair
            && first_subnet.overlaps(*second_subnet)
        {
            violations.push(format!(
                "{kind} {first} and {second} overlap: {first_subnet} and {second_subnet}"
            ));
        }
    }
}

/// Checks that each newly allocated address has one holder and is in the half for tasks.
fn check_holders(state: &State, allocated: &BTreeSet<(NetworkId, Ipv4Addr)>, violations: &mut Vec<String>) {
    let mut holders: BTreeMap<(NetworkId, Ipv4Addr), ObjectKey> = BTreeMap::new();
    let services = state
        .services()
        .map(|service| (ObjectKey::Service(service.id), &service.addresses));
    let active = state.tasks().filter(|task| !task.status.state.is_terminal());
    let tasks = active.map(|task| (ObjectKey::Task(task.id), &task.plan.addresses));
    for (holder, addresses) in services.chain(tasks) {
        for (network, address) in addresses.iter().filter(|held| allocated.contains(held)) {
            let in_range = state
                .network(*network)
                .is_none_or(|stored| is_for_tasks(stored, *address));
            if !in_range {
                violations.push(format!(
                    "{holder} has {address}, which is outside the allocatable range of network {network}"
                ));
            }
            if let Some(other) = holders.insert((*network, *address), holder.clone()) {
                violations.push(format!(
                    "{other} and {holder} both have {address} on network {network}"
                ));
            }
        }
    }
}

/// Returns whether `address` is in the lower half of the network's subnet and is not the network address.
fn is_for_tasks(network: &Network, address: Ipv4Addr) -> bool {
    let lower = network.subnet.and_then(lower_half);
    lower.is_some_and(|lower| lower.contains(address) && lower.first() != address)
}

/// Checks the quarantine against the terminal tasks in the previous state. Deleted tasks cannot be checked.
fn check_quarantine(transition: &Transition<'_>, violations: &mut Vec<String>) {
    let placed = newly_placed(transition).filter(|task| !task.plan.addresses.is_empty());
    let placed: Vec<&Task> = placed.collect();
    if placed.is_empty() {
        return;
    }
    let now = transition.after.newest_time();
    let recently_ended = transition
        .before
        .tasks()
        .filter(|task| task.status.state.is_terminal() && now.ms_since(task.status.since) < QUARANTINE_MS);
    for task in recently_ended {
        let addresses = &task.plan.addresses;
        for placed in &placed {
            let shared = addresses.iter().find(|held| placed.plan.addresses.contains(held));
            if let Some((_, address)) = shared {
                violations.push(format!(
                    "task {} has {address}, which task {} released and is still quarantined",
                    placed.id, task.id
                ));
            }
        }
    }
}

fn lower_half(subnet: Subnet) -> Option<Subnet> {
    subnet.nth_subnet(subnet.prefix() + 1, 0)
}

fn upper_half(subnet: Subnet) -> Option<Subnet> {
    subnet.nth_subnet(subnet.prefix() + 1, 1)
}

fn contains(outer: Subnet, inner: Subnet) -> bool {
    outer.contains(inner.first()) && outer.contains(inner.last())
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use shoal_proto::id::NetworkId;
    use shoal_proto::object::network::{AddressBlock, Network, NetworkSpec};
    use shoal_proto::object::task::{Task, TaskState};

    use super::QUARANTINE_MS;
    use crate::fixture::Fixture;
    use crate::state::Change;

    fn with_address(network: NetworkId, last: u8) -> impl FnOnce(&mut Task) {
        move |task| task.plan.addresses = vec![(network, Ipv4Addr::new(10, 1, 0, last))]
    }

    #[test]
    fn detects_a_duplicate_address() {
        let mut fixture = Fixture::new();
        let (node, network) = (fixture.node(), fixture.network("net", "10.1.0.0/24"));
        let web = fixture.service("web", 2);
        fixture.task_with(web, 1, Some(node), with_address(network, 7));
        assert!(fixture.violations().is_empty());
        fixture.task_with(web, 2, Some(node), with_address(network, 7));
        assert_eq!(fixture.violations(), ["address"]);
    }

    #[test]
    fn detects_a_task_address_in_the_node_half() {
        let mut fixture = Fixture::new();
        let (node, network) = (fixture.node(), fixture.network("net", "10.1.0.0/24"));
        let web = fixture.service("web", 2);
        fixture.task_with(web, 1, Some(node), with_address(network, 128));
        assert_eq!(fixture.violations(), ["address"]);
    }

    #[test]
    fn detects_address_reuse_during_quarantine() {
        for (later_ms, expected) in [(QUARANTINE_MS - 1, Some("address")), (QUARANTINE_MS, None)] {
            let mut fixture = Fixture::new();
            let (node, network) = (fixture.node(), fixture.network("net", "10.1.0.0/24"));
            let web = fixture.service("web", 2);
            let old = fixture.task_with(web, 1, Some(node), with_address(network, 7));
            fixture.report(old, node, TaskState::Failed, 1);
            fixture.now = fixture.now + later_ms;
            fixture.task_with(web, 2, Some(node), with_address(network, 7));
            assert_eq!(fixture.violations().first().copied(), expected);
        }
    }

    #[test]
    fn detects_overlapping_networks_and_blocks() {
        let mut fixture = Fixture::new();
        let network = fixture.network("net", "10.1.0.0/24");
        let id = fixture.ids.network(fixture.now);
        let spec = NetworkSpec {
            name: "other".to_owned(),
            ..NetworkSpec::default()
        };
        let other = Network {
            subnet: "10.1.0.0/25".parse().ok(),
            ..Network::new(id, None, spec)
        };
        fixture.change(Change::Put(other.into()));
        assert_eq!(fixture.violations(), ["address"]);
        fixture.change(Change::Delete(crate::state::ObjectKey::Network(id)));

        // A valid block, one that overlaps it, and one in the lower half.
        for (block, expected) in [
            ("10.1.0.128/28", None),
            ("10.1.0.136/32", Some("address")),
            ("10.1.0.0/28", Some("address")),
        ] {
            let node = fixture.node();
            let block = AddressBlock {
                subnet: block.parse().unwrap(),
                idle_since: None,
            };
            fixture.edit_network(network, |network| {
                network.blocks.insert(node, block);
            });
            assert_eq!(fixture.violations().first().copied(), expected);
            fixture.edit_network(network, |network| {
                if expected.is_some() {
                    network.blocks.remove(&node);
                }
            });
        }
    }
}
