//! The sysctl values that a cluster node needs, by path below `/proc/sys`.

use std::collections::BTreeMap;

use super::naming::WIREGUARD_DEVICE;
use super::{Bridging, HostNetwork, TunnelKind};

/// The sysctl that enables IPv4 forwarding on the host.
pub const IPV4_FORWARDING: &str = "net/ipv4/ip_forward";
/// The sysctl that enables IPv6 forwarding on the host.
pub const IPV6_FORWARDING: &str = "net/ipv6/conf/all/forwarding";

/// Returns the required IPv4 sysctls for these tunnels and the node's bridges.
pub fn sysctls(local: &HostNetwork, tunnel_kinds: &[TunnelKind]) -> BTreeMap<String, String> {
    let mut wanted = vec![(IPV4_FORWARDING.to_owned(), "1")];
    // The kernel forwards a packet only if the device on which it arrived has forwarding on.
    let devices = local
        .uplinks
        .iter()
        .chain(local.bridges.keys())
        .map(String::as_str);
    for device in devices.chain(tunnel_kinds.iter().map(|tunnel_kind| tunnel_kind.device())) {
        wanted.push((format!("net/ipv4/conf/{device}/forwarding"), "1"));
    }
    for device in tunnel_kinds.iter().map(|tunnel_kind| tunnel_kind.device()) {
        // Use loose reverse path filtering, because a tunnel carries packets from clients that are routed via
        // another device.
        wanted.push((format!("net/ipv4/conf/{device}/rp_filter"), "2"));
        wanted.push((format!("net/ipv4/conf/{device}/route_localnet"), "1"));
    }
    if local.wireguard.is_some() {
        // The shared tunnel's packets arrive there from the peers' host addresses.
        wanted.push((format!("net/ipv4/conf/{WIREGUARD_DEVICE}/rp_filter"), "2"));
    }
    for bridge in local.bridges.keys() {
        // The node answers ARP for remote tasks, and for isolated ports on the same bridge.
        wanted.push((format!("net/ipv4/conf/{bridge}/proxy_arp"), "1"));
        let pvlan = match local.bridging {
            Bridging::Plain => "1",
            Bridging::Filtered => "0",
        };
        wanted.push((format!("net/ipv4/conf/{bridge}/proxy_arp_pvlan"), pvlan));
        // By default, the kernel delays a proxy ARP reply by up to 0.8 s.
        wanted.push((format!("net/ipv4/neigh/{bridge}/proxy_delay"), "0"));
        // Lets local processes reach tasks at `127.0.0.1:PORT`. The ruleset blocks traffic from tasks to
        // `127.0.0.1`.
        wanted.push((format!("net/ipv4/conf/{bridge}/route_localnet"), "1"));
    }
    into_map(wanted)
}

/// Returns the required IPv6 sysctls for these tunnels and dual-stack bridges.
pub fn sysctls6<'a>(
    local: &HostNetwork,
    tunnel_kinds: &[TunnelKind],
    bridges: impl Iterator<Item = &'a String>,
) -> BTreeMap<String, String> {
    let mut wanted = vec![(IPV6_FORWARDING.to_owned(), "1")];
    // With forwarding enabled, a device ignores router advertisements unless `accept_ra` is 2.
    for device in &local.needs_accept_ra {
        wanted.push((accept_ra(device), "2"));
    }
    for device in tunnel_kinds.iter().map(|tunnel_kind| tunnel_kind.device()) {
        wanted.push((format!("net/ipv6/conf/{device}/disable_ipv6"), "0"));
        wanted.push((accept_ra(device), "0"));
    }
    for bridge in bridges {
        wanted.push((format!("net/ipv6/conf/{bridge}/disable_ipv6"), "0"));
        // Router advertisements from tasks must be ignored.
        wanted.push((accept_ra(bridge), "0"));
        wanted.push((format!("net/ipv6/conf/{bridge}/forwarding"), "1"));
        wanted.push((format!("net/ipv6/conf/{bridge}/proxy_ndp"), "1"));
        wanted.push((format!("net/ipv6/neigh/{bridge}/proxy_delay"), "0"));
    }
    into_map(wanted)
}

/// Returns the path of a device's `accept_ra` sysctl. The value 1 accepts router advertisements only while
/// forwarding is off.
pub fn accept_ra(device: &str) -> String {
    format!("net/ipv6/conf/{device}/accept_ra")
}

fn into_map(wanted: Vec<(String, &str)>) -> BTreeMap<String, String> {
    let wanted = wanted.into_iter();
    wanted.map(|(path, value)| (path, value.to_owned())).collect()
}
