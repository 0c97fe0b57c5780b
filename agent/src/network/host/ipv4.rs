//! Lists the host's own IPv4 addresses. Managers compare DNS records with them, and peers masquerade connections from them.

use std::net::Ipv4Addr;

use nix::ifaddrs::getifaddrs;
use shoal_proto::object::node::ADDRESSES_MAX;

use crate::network::model::naming::DEVICE_PREFIX;

/// The devices that no DNS record leads to. Their addresses repeat on other hosts, and change as networks come and go.
const INTERNAL_DEVICES: [&str; 4] = [DEVICE_PREFIX, "lo", "docker", "br-"];

/// Returns the addresses in order, or none if the kernel does not list them.
pub fn host_addresses() -> Vec<Ipv4Addr> {
    let entries = getifaddrs().into_iter().flatten();
    let own = entries.filter(|entry| {
        !INTERNAL_DEVICES
            .iter()
            .any(|prefix| entry.interface_name.starts_with(prefix))
    });
    let mut addresses: Vec<_> = own
        .filter_map(|entry| Some(entry.address?.as_sockaddr_in()?.ip()))
        .collect();
    addresses.sort_unstable();
    addresses.truncate(ADDRESSES_MAX);
    addresses
}
