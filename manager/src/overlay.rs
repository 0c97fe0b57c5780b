//! Chooses the overlay subnet of a new cluster. Nodes cannot reach outside addresses within that subnet, so
//! the default is replaced if it overlaps a route or DNS resolver of this host.

use std::fs;
use std::net::Ipv4Addr;

use shoal_daemon::routes;
use shoal_proto::subnet::Subnet;

/// Files that list the host's resolvers. The second lists the upstream servers of systemd-resolved.
const RESOLV_CONF: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];
/// The first two octets of the fallback /16 subnets, in order of preference. The second suits hosts that
/// route all of 10.0.0.0/8.
const OTHERS: [[u8; 2]; 3] = [[10, 254], [100, 126], [172, 31]];

/// Replaces `subnet` with a free fallback if it overlaps a subnet that this host uses, and returns that
/// conflicting subnet. Leaves `subnet` unchanged if no fallback is free.
pub fn choose(subnet: &mut Subnet) -> Option<Subnet> {
    let texts = RESOLV_CONF.map(|path| fs::read_to_string(path).unwrap_or_default());
    let resolvers: Vec<Ipv4Addr> = texts.iter().flat_map(|text| routes::resolvers(text)).collect();
    let (free, in_the_way) = free(*subnet, &routes::of_host(&resolvers));
    *subnet = free;
    in_the_way
}

fn free(usual: Subnet, taken: &[Subnet]) -> (Subnet, Option<Subnet>) {
    let held = |subnet: Subnet| taken.iter().copied().find(|other| other.overlaps(subnet));
    let Some(other) = held(usual) else {
        return (usual, None);
    };
    let others = OTHERS
        .iter()
        .filter_map(|[a, b]| Subnet::new([*a, *b, 0, 0].into(), 16).ok());
    let found = others.into_iter().find(|subnet| held(*subnet).is_none());
    (found.unwrap_or(usual), Some(other))
}

#[cfg(test)]
mod tests {
    use shoal_proto::subnet::Subnet;

    use super::free;

    fn subnet(text: &str) -> Subnet {
        text.parse().unwrap()
    }

    #[test]
    fn the_overlay_keeps_clear_of_what_the_host_needs() {
        let usual = subnet("10.255.0.0/16");
        let chosen = |taken: &[&str]| {
            let taken: Vec<Subnet> = taken.iter().map(|text| subnet(text)).collect();
            let (found, because) = free(usual, &taken);
            (found.to_string(), because.map(|because| because.to_string()))
        };
        assert_eq!(chosen(&["192.168.0.0/24"]), ("10.255.0.0/16".to_owned(), None));
        let resolver = "10.255.255.53/32";
        assert_eq!(
            chosen(&[resolver]),
            ("10.254.0.0/16".to_owned(), Some(resolver.to_owned()))
        );
        assert_eq!(chosen(&["10.0.0.0/8"]).0, "100.126.0.0/16");
        let all = ["10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12"];
        assert_eq!(
            chosen(&all).0,
            "10.255.0.0/16",
            "whoever has nothing free is told"
        );
    }
}
