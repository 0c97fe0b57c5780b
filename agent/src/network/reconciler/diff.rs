//! Computes the operations that turn the observed kernel state into the desired state. Does no I/O.
//!
//! The operations are ordered so that each one's prerequisites exist. Removals come last, unless the old
//! object blocks its replacement.

use std::borrow::Cow;
use std::cell::LazyCell;
use std::collections::BTreeSet;

use crate::network::model::addressing::IpFamily;
use crate::network::model::sysctls::{IPV4_FORWARDING, IPV6_FORWARDING};
use crate::network::model::{
    DesiredNetworkState, NetworkOp, ObservedDevice, ObservedNetworkState, RoutingAction, RoutingRule,
    TunnelKind, TunnelState, VxlanDevice,
};
use crate::network::nftables::diff;

/// The desired and the observed state of a tunnel.
type TunnelStates<'a> = (&'a TunnelState<VxlanDevice>, &'a TunnelState<ObservedDevice>);

/// Returns the operations that turn `observed` into `desired`. The list is empty if they already match.
pub fn diff(desired: &DesiredNetworkState, observed: &ObservedNetworkState) -> Vec<NetworkOp> {
    let mut ops = Vec::new();

    // Delete the unusable tunnel devices, and continue from the state that remains after that.
    let mut remaining = Cow::Borrowed(observed);
    for kind in TunnelKind::ALL {
        if must_remove_device(desired.tunnel(kind), observed.tunnel(kind)) {
            ops.push(NetworkOp::RemoveDevice(kind));
            remaining = Cow::Owned(remaining.into_owned().without_device(kind));
        }
    }
    let observed = &*remaining;

    // Add and correct objects.
    let tunnels = TunnelKind::ALL.map(|kind| (kind, (desired.tunnel(kind), observed.tunnel(kind))));
    for (kind, states) in tunnels {
        configure_device(&mut ops, kind, states);
        add_device_entries(&mut ops, kind, states);
    }
    let (route_removals, rule_removals) = update_routing(&mut ops, desired, observed);
    update_settings(&mut ops, desired, observed);
    for family in IpFamily::ALL {
        let (wanted, actual) = (desired.rulesets.get(&family), observed.rulesets.get(&family));
        let changes = diff::difference(wanted, actual).into_iter();
        ops.extend(changes.map(|changes| NetworkOp::Ruleset(family, changes)));
    }

    // Remove obsolete objects last, because traffic may still use them.
    let obsolete = observed.link_local.difference(&desired.link_local);
    ops.extend(obsolete.map(|bridge| NetworkOp::RemoveLinkLocal(bridge.clone())));
    let obsolete = observed.proxies.difference(&desired.proxies);
    ops.extend(obsolete.map(|proxy| NetworkOp::RemoveProxy(proxy.clone())));
    ops.extend(rule_removals);
    ops.extend(route_removals);
    for (kind, states) in tunnels {
        remove_device_entries(&mut ops, kind, states);
    }
    ops
}

/// Returns whether the existing device must be deleted, because it is not wanted or has different tunnel
/// parameters.
fn must_remove_device(desired: &TunnelState<VxlanDevice>, observed: &TunnelState<ObservedDevice>) -> bool {
    let Some(actual) = observed.device else {
        return false;
    };
    let wanted = desired.device.map(|device| device.tunnel);
    actual.tunnel.is_none() || actual.tunnel != wanted
}

/// Creates the tunnel device or corrects its MTU, and brings it up.
fn configure_device(ops: &mut Vec<NetworkOp>, kind: TunnelKind, (desired, observed): TunnelStates) {
    let Some(wanted) = desired.device else {
        return;
    };
    match observed.device {
        None => ops.push(NetworkOp::CreateDevice(kind, wanted)),
        Some(actual) if actual.mtu != wanted.mtu => ops.push(NetworkOp::SetMtu(kind, wanted.mtu)),
        Some(_) => {}
    }
    if observed.device.is_none_or(|actual| !actual.up) {
        ops.push(NetworkOp::SetDeviceUp(kind));
    }
}

/// Adds or corrects the tunnel's addresses, neighbours and FDB entries.
fn add_device_entries(ops: &mut Vec<NetworkOp>, kind: TunnelKind, (desired, observed): TunnelStates) {
    let wanted = desired.addresses.difference(&observed.addresses);
    ops.extend(wanted.map(|address| NetworkOp::AddAddress(kind, *address)));
    for (address, mac) in &desired.neighbours {
        if observed.neighbours.get(address) != Some(mac) {
            ops.push(NetworkOp::SetNeighbour(kind, *address, *mac));
        }
    }
    for (mac, host) in &desired.forwarding {
        let actual = observed.forwarding.get(mac);
        if actual == Some(host) {
            continue;
        }
        ops.extend(actual.map(|other| NetworkOp::RemoveForwarding(kind, *mac, *other)));
        ops.push(NetworkOp::AddForwarding(kind, *mac, *host));
    }
}

/// Removes the tunnel's obsolete neighbours, FDB entries and addresses.
fn remove_device_entries(ops: &mut Vec<NetworkOp>, kind: TunnelKind, (desired, observed): TunnelStates) {
    let obsolete = |address: &&_| !desired.neighbours.contains_key(*address);
    let neighbours = observed.neighbours.keys().filter(obsolete);
    ops.extend(neighbours.map(|address| NetworkOp::RemoveNeighbour(kind, *address)));
    for (mac, host) in &observed.forwarding {
        if !desired.forwarding.contains_key(mac) {
            ops.push(NetworkOp::RemoveForwarding(kind, *mac, *host));
        }
    }
    let obsolete = observed.addresses.difference(&desired.addresses);
    ops.extend(obsolete.map(|address| NetworkOp::RemoveAddress(kind, *address)));
}

/// Appends the route and rule additions to `ops`, and returns the route and rule removals that can wait. A
/// route with the same destination, or a rule with the same selector, is removed before its replacement is
/// added.
fn update_routing(
    ops: &mut Vec<NetworkOp>,
    desired: &DesiredNetworkState,
    observed: &ObservedNetworkState,
) -> (Vec<NetworkOp>, Vec<NetworkOp>) {
    // Most passes remove no route or rule, and need neither `destinations` nor `selectors`.
    let routes = desired.routes.iter();
    let destinations = LazyCell::new(|| {
        routes
            .map(|route| (route.table, route.destination))
            .collect::<BTreeSet<_>>()
    });
    let mut route_removals = Vec::new();
    for route in observed.routes.difference(&desired.routes) {
        let replaced = destinations.contains(&(route.table, route.destination));
        let list = if replaced { &mut *ops } else { &mut route_removals };
        list.push(NetworkOp::RemoveRoute(*route));
    }
    let wanted = desired.routes.difference(&observed.routes);
    ops.extend(wanted.map(|route| NetworkOp::AddRoute(*route)));
    let selectors = LazyCell::new(|| {
        desired
            .rules
            .iter()
            .map(RoutingRule::selector)
            .collect::<BTreeSet<_>>()
    });
    let mut rule_removals = Vec::new();
    let obsolete = in_dependency_order(observed.rules.difference(&desired.rules));
    for rule in obsolete.into_iter().rev() {
        let replaced = selectors.contains(&rule.selector());
        let list = if replaced { &mut *ops } else { &mut rule_removals };
        list.push(NetworkOp::RemoveRule(rule.clone()));
    }
    let wanted = in_dependency_order(desired.rules.difference(&observed.rules));
    ops.extend(wanted.into_iter().cloned().map(NetworkOp::AddRule));
    (route_removals, rule_removals)
}

/// Sorts rules into jump targets, jumps and table lookups. A lookup without the jumps before it would also match the
/// replies of the other tunnel's networks.
fn in_dependency_order<'a>(rules: impl Iterator<Item = &'a RoutingRule>) -> Vec<&'a RoutingRule> {
    let mut rules: Vec<_> = rules.collect();
    rules.sort_by_key(|rule| match rule.action {
        RoutingAction::Nop => 0,
        RoutingAction::Goto(_) => 1,
        RoutingAction::Table(_) => 2,
    });
    rules
}

/// Sets the sysctls and bridge port modes that differ, and adds missing link-local addresses and NDP proxies.
fn update_settings(ops: &mut Vec<NetworkOp>, desired: &DesiredNetworkState, observed: &ObservedNetworkState) {
    let mismatched = desired.sysctls.iter();
    let mismatched = mismatched.filter(|(path, value)| observed.sysctls.get(*path) != Some(value));
    // IPv4 forwarding comes first, so that a repair names it and not the device settings that follow from it. IPv6
    // forwarding comes last. Devices must first be configured to keep accepting router advertisements.
    let mut mismatched: Vec<_> = mismatched.collect();
    mismatched.sort_by_key(|(path, _)| (*path == IPV6_FORWARDING, *path != IPV4_FORWARDING));
    let mismatched = mismatched.into_iter();
    ops.extend(mismatched.map(|(path, value)| NetworkOp::SetSysctl(path.clone(), value.clone())));
    let link_local = desired.link_local.difference(&observed.link_local);
    ops.extend(link_local.map(|bridge| NetworkOp::AddLinkLocal(bridge.clone())));
    let proxies = desired.proxies.difference(&observed.proxies);
    ops.extend(proxies.map(|proxy| NetworkOp::AddProxy(proxy.clone())));
    let mismatched = desired.ports.iter();
    let mismatched = mismatched.filter(|(port, mode)| observed.ports.get(*port) != Some(mode));
    ops.extend(mismatched.map(|(port, mode)| NetworkOp::SetPort(port.clone(), *mode)));
}

#[cfg(test)]
mod tests;
