//! Chooses the overlay subnet of a new cluster. Nodes cannot reach outside addresses within that subnet, so
//! the default is replaced if it overlaps a route or DNS resolver of this host.

use std::fs;
use std::net::Ipv4Addr;

use shoal_daemon::routes;
use shoal_proto::net::subnet::Subnet;

/// Files that list the host's resolvers. The second lists the upstream servers of systemd-resolved.
const RESOLV_CONF: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];
/// The first two octets of the fallback /16 subnets, in order of preference. The second suits hosts that
/// route all of 10.0.0.0/8.
const FALLBACK_PREFIXES: [[u8; 2]; 3] = [[10, 254], [100, 126], [172, 31]];

/// Replaces `subnet` with a free fallback if it overlaps a subnet that this host uses, and returns that
/// conflicting subnet. Leaves `subnet` unchanged if no fallback is free.
pub fn choose(subnet: &mut Subnet) -> Option<Subnet> {
    let texts = RESOLV_CONF.map(|path| fs::read_to_string(path).unwrap_or_default());
    let resolvers: Vec<Ipv4Addr> = texts.iter().flat_map(|text| routes::resolvers(text)).collect();
    let (free_subnet, conflict) = find_free(*subnet, &routes::host_subnets(&resolvers));
    *subnet = free_subnet;
    conflict
}

/// Returns the subnet to use, and the subnet in `in_use` that overlaps the default, if any.
fn find_free(default_subnet: Subnet, in_use: &[Subnet]) -> (Subnet, Option<Subnet>) {
    let overlap_with = |subnet: Subnet| in_use.iter().copied().find(|other| other.overlaps(subnet));
    let Some(conflict) = overlap_with(default_subnet) else {
        return (default_subnet, None);
    };
    let mut fallbacks = FALLBACK_PREFIXES
        .iter()
        .filter_map(|[a, b]| Subnet::new([*a, *b, 0, 0].into(), 16).ok());
    let free_subnet = fallbacks.find(|subnet| overlap_with(*subnet).is_none());
    (free_subnet.unwrap_or(default_subnet), Some(conflict))
}

#[cfg(test)]
mod tests {
    use shoal_proto::net::subnet::Subnet;

    use super::find_free;

    fn subnet(text: &str) -> Subnet {
        text.parse().unwrap()
    }

    #[test]
    fn avoids_subnets_that_the_host_uses() {
        let default_subnet = subnet("10.255.0.0/16");
        let select = |in_use: &[&str]| {
            let in_use: Vec<Subnet> = in_use.iter().map(|text| subnet(text)).collect();
            let (free_subnet, conflict) = find_free(default_subnet, &in_use);
            (
                free_subnet.to_string(),
                conflict.map(|conflict| conflict.to_string()),
            )
        };
        assert_eq!(select(&["192.168.0.0/24"]), ("10.255.0.0/16".to_owned(), None));
        let resolver = "10.255.255.53/32";
        assert_eq!(
            select(&[resolver]),
            ("10.254.0.0/16".to_owned(), Some(resolver.to_owned()))
        );
        assert_eq!(select(&["10.0.0.0/8"]).0, "100.126.0.0/16");
        let all = ["10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12"];
        assert_eq!(
            select(&all).0,
            "10.255.0.0/16",
            "falls back to the default if no subnet is free"
        );
    }
}
