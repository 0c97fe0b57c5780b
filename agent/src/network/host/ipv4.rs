//! Lists the host's own IPv4 addresses. Managers compare DNS records with them, and peers masquerade connections from them.

use std::net::Ipv4Addr;

use nix::ifaddrs::getifaddrs;
use shoal_proto::object::node::ADDRESSES_MAX;

use crate::network::model::naming::DEVICE_PREFIX;

/// The length of the network id in the name of a Docker bridge.
const BRIDGE_ID_LEN: usize = 12;

/// Returns the addresses in order, or none if the kernel does not list them.
pub fn host_addresses() -> Vec<Ipv4Addr> {
    let entries = getifaddrs().into_iter().flatten();
    let own = entries.filter_map(|entry| {
        let address = entry.address?.as_sockaddr_in()?.ip();
        is_routable(&entry.interface_name, address).then_some(address)
    });
    let mut addresses: Vec<_> = own.collect();
    addresses.sort_unstable();
    addresses.truncate(ADDRESSES_MAX);
    addresses
}

/// Returns whether another host can see an address. Those of container bridges repeat on other hosts, and are masqueraded.
fn is_routable(device: &str, address: Ipv4Addr) -> bool {
    let is_id = |id: &str| id.len() == BRIDGE_ID_LEN && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_container_bridge = device.starts_with(DEVICE_PREFIX)
        || device.starts_with("docker")
        || device.strip_prefix("br-").is_some_and(is_id);
    !is_container_bridge && !address.is_loopback()
}

#[cfg(test)]
mod tests {
    use super::is_routable;

    #[test]
    fn leaves_out_only_loopback_addresses_and_container_bridges() {
        let address = [198, 51, 100, 7].into();
        for device in ["eth0", "lo", "br-lan", "br-ex"] {
            assert!(is_routable(device, address), "{device}");
        }
        for device in ["docker0", "docker_gwbridge", "br-0123456789ab"] {
            assert!(!is_routable(device, address), "{device}");
        }
        assert!(!is_routable("lo", [127, 0, 0, 1].into()));
    }
}
