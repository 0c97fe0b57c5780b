//! Finds bridges that the desired state does not cover: those that would cut the host off, and those that the Engine
//! left behind.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::network::model::conflicts::{Conflicts, covered_address};
use crate::network::model::naming;
use crate::network::model::view::{View, local_networks};
use crate::network::model::{HostNetwork, NetworkOp};

/// Returns operations that take down the bridges whose routes cover a protected address, and that bring up the
/// other bridges of the view's networks.
///
/// A bridge is judged by its own addresses, because it may outlive its network. Unlike a deletion, taking it down
/// keeps its containers attached, so they work again when the conflict ends.
pub(super) fn guard_bridges(view: &View, conflicts: &Conflicts, local: &HostNetwork) -> Vec<NetworkOp> {
    let covers = |interface: IpNet| covered_address(view, &local.protected, interface).is_some();
    let mut ops = Vec::new();
    for bridge in local.bridges.keys() {
        let addresses = local.gateways.iter().filter(|(name, _)| name == bridge);
        let addresses: Vec<IpNet> = addresses.map(|(_, address)| *address).collect();
        let is_harmful = conflicts.overlay.is_some() || addresses.iter().copied().any(covers);
        let is_down = local.down_bridges.contains(bridge);
        let is_in_use = || local_networks(view).any(|(id, _)| naming::bridge(id) == *bridge);
        if is_harmful && addresses.iter().any(|address| covers(address.addr().into())) {
            // The bridge's own address stays local while the bridge is down.
            ops.push(NetworkOp::RemoveBridge(bridge.clone()));
        } else if is_harmful && !is_down {
            if addresses.iter().any(|address| address.addr().is_ipv6()) {
                let path = format!("net/ipv6/conf/{bridge}/keep_addr_on_down");
                ops.push(NetworkOp::SetSysctl(path, "1".to_owned()));
            }
            ops.push(NetworkOp::SetBridgeDown(bridge.clone()));
        } else if !is_harmful && is_down && !addresses.is_empty() && is_in_use() {
            ops.push(NetworkOp::SetBridgeUp(bridge.clone()));
        }
    }
    ops
}

/// Returns operations that delete stale bridges. A bridge is stale if it has no ports and shadows another bridge.
/// With no view (the cluster's network state), the node is leaving and every bridge without ports is stale.
///
/// The Engine leaves a bridge behind when creating its network fails halfway, and it never deletes a bridge
/// that it found already there. The bridge keeps its route, which captures the traffic of the next network
/// with that subnet. An unknown bridge that shadows nothing stays, because the Engine keeps an unused network for a
/// while and may use it again.
pub(super) fn stale_bridges(view: Option<&View>, local: &HostNetwork) -> Vec<NetworkOp> {
    let stale = local.bridges.iter().filter(|(bridge, ports)| {
        ports.is_empty() && view.is_none_or(|view| shadows_another_bridge(bridge, view, local))
    });
    stale
        .map(|(bridge, _)| NetworkOp::RemoveBridge(bridge.clone()))
        .collect()
}

/// Returns whether `bridge` has an address in the subnet of a network that uses a different bridge on this host.
fn shadows_another_bridge(bridge: &str, view: &View, local: &HostNetwork) -> bool {
    let mut addresses = local.gateways.iter().filter(|(name, _)| name == bridge);
    addresses.any(|(_, address)| {
        let IpAddr::V4(address) = address.addr() else {
            return false;
        };
        let mut networks = view.networks.iter();
        let Some((id, _)) = networks.find(|(_, network)| network.subnet.contains(address)) else {
            return false;
        };
        let network_bridge = naming::bridge(*id);
        network_bridge != bridge && local.bridges.contains_key(&network_bridge)
    })
}
