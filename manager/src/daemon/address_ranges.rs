//! Chooses the address ranges of a new cluster. Nodes cannot reach outside addresses within those ranges, so a
//! default is replaced if this host has an address, a route or a DNS resolver in it.

use std::net::{IpAddr, Ipv4Addr};
use std::{fs, io};

use shoal_daemon::routes;
use shoal_proto::net::overlay::DEVICE_PREFIX;
use shoal_proto::net::subnet::Subnet;

use super::addresses::host_addresses;

/// Files that list the host's resolvers. The second lists the upstream servers of systemd-resolved.
const RESOLV_CONF: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// An address range of the cluster that has a default.
#[derive(Debug, Clone, Copy)]
pub struct AddressRange {
    name: &'static str,
    flag: &'static str,
    /// The replacements for the default, in order of preference.
    fallbacks: &'static [&'static str],
}

/// The nodes' overlay addresses. The second fallback suits hosts that route all of 10.0.0.0/8.
pub const OVERLAY: AddressRange = AddressRange {
    name: "overlay subnet",
    flag: "--overlay-subnet",
    fallbacks: &["10.254.0.0/16", "100.126.0.0/16", "172.31.0.0/16"],
};

/// The pool of the networks' subnets. It is replaced as a whole, because a host inside it probably has neighbours
/// all over it: Google Cloud's default network has a subnet for each region in 10.128.0.0/9.
pub const POOL: AddressRange = AddressRange {
    name: "address pool",
    flag: "--address-pool",
    fallbacks: &["10.64.0.0/10", "10.32.0.0/11", "100.80.0.0/12"],
};

impl AddressRange {
    /// Replaces the default in `subnet` with a free fallback if it overlaps one of the ranges `on_host`, and returns
    /// a note for the operator. Leaves `subnet` unchanged if no fallback is free.
    pub fn avoid(self, subnet: &mut Subnet, on_host: &[Subnet]) -> Option<String> {
        let Self {
            name,
            flag,
            fallbacks,
        } = self;
        let overlap_with = |subnet: Subnet| on_host.iter().find(|other| other.overlaps(subnet));
        let conflict = overlap_with(*subnet)?;
        let problem = format!("the default {name} {subnet} overlaps {conflict}, which this host uses");
        let mut fallbacks = fallbacks.iter().filter_map(|text| text.parse::<Subnet>().ok());
        let Some(free) = fallbacks.find(|fallback| overlap_with(*fallback).is_none()) else {
            return Some(format!(
                "{problem}, and no alternative subnet is free; set one with {flag}"
            ));
        };
        *subnet = free;
        Some(format!("{problem}, so the {name} is {free} instead"))
    }
}

/// Returns the ranges that this host uses: its routes except default ones, and a /32 for each address and resolver.
///
/// Fails if the host's addresses cannot be read.
pub async fn on_host() -> io::Result<Vec<Subnet>> {
    let texts = RESOLV_CONF.map(|path| fs::read_to_string(path).unwrap_or_default());
    let resolvers: Vec<Ipv4Addr> = texts.iter().flat_map(|text| routes::resolvers(text)).collect();
    let addresses = host_addresses().await?.into_iter();
    let own = addresses.filter_map(|address| match address.ip {
        IpAddr::V4(ip) if !address.interface.starts_with(DEVICE_PREFIX) => Some(ip),
        _ => None,
    });
    let singles = own
        .chain(resolvers.iter().copied())
        .filter_map(|ip| Subnet::new(ip, 32).ok());
    Ok(routes::host_subnets(&resolvers)
        .into_iter()
        .chain(singles)
        .collect())
}

#[cfg(test)]
mod tests {
    use shoal_proto::net::subnet::Subnet;

    use super::{AddressRange, OVERLAY, POOL};

    /// Returns the chosen subnet and the note.
    fn choose(range: AddressRange, default: &str, on_host: &[&str]) -> (String, String) {
        let on_host: Vec<Subnet> = on_host.iter().map(|text| text.parse().unwrap()).collect();
        let mut subnet = default.parse().unwrap();
        let note = range.avoid(&mut subnet, &on_host);
        (subnet.to_string(), note.unwrap_or_default())
    }

    #[test]
    fn overlay_avoids_subnets_that_the_host_uses() {
        let overlay = |on_host: &[&str]| choose(OVERLAY, "10.255.0.0/16", on_host);
        assert_eq!(
            overlay(&["192.168.0.0/24"]),
            ("10.255.0.0/16".to_owned(), String::new())
        );
        let (subnet, note) = overlay(&["10.255.255.53/32"]);
        assert_eq!(subnet, "10.254.0.0/16");
        assert!(note.contains("overlaps 10.255.255.53/32"), "{note}");
        assert_eq!(overlay(&["10.0.0.0/8"]).0, "100.126.0.0/16");
        let (subnet, note) = overlay(&["10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12"]);
        assert_eq!(subnet, "10.255.0.0/16");
        assert!(note.ends_with("set one with --overlay-subnet"), "{note}");
    }

    #[test]
    fn pool_moves_away_from_a_host_inside_it() {
        let pool = |on_host: &[&str]| choose(POOL, "10.128.0.0/9", on_host).0;
        assert_eq!(pool(&["10.99.0.0/24"]), "10.128.0.0/9");
        assert_eq!(pool(&["10.128.0.1/32", "10.128.0.2/32"]), "10.64.0.0/10");
        assert_eq!(pool(&["10.156.0.2/32", "10.99.0.0/24"]), "10.32.0.0/11");
        assert_eq!(pool(&["10.0.0.0/8"]), "100.80.0.0/12");
    }
}
