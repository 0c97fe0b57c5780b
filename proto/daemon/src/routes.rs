//! Finds the IPv4 ranges that the host already uses, so that cluster networks do not overlap them. Parses the
//! kernel's main routing table and `resolv.conf`.

use std::net::Ipv4Addr;

use resolv_conf::{Config, ScopedIp};
use shoal_proto::net::overlay::DEVICE_PREFIX;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::node::ROUTES_MAX;

const ROUTE_TABLE_PATH: &str = "/proc/net/route";

/// Returns the host's routes and a /32 for each resolver, which may be reachable only through the default
/// route.
///
/// Omits the default route and the routes of Shoal's own devices. The result is sorted widest first, and
/// omits subnets that an earlier one covers.
pub fn host_subnets(resolvers: &[Ipv4Addr]) -> Vec<Subnet> {
    match std::fs::read_to_string(ROUTE_TABLE_PATH) {
        Ok(text) => parse(&text, resolvers),
        Err(error) => {
            tracing::warn!(%error, "cannot read {ROUTE_TABLE_PATH}; cluster networks may overlap this host's routes");
            Vec::new()
        }
    }
}

/// Returns the distinct non-local IPv4 name servers in the text of a `resolv.conf`.
pub fn resolvers(text: &str) -> Vec<Ipv4Addr> {
    // As in libc, a malformed line does not affect the others.
    let (config, _errors) = Config::parse_with_errors(text.as_bytes());
    let mut servers = Vec::new();
    for server in config.nameservers {
        let ScopedIp::V4(address) = server else { continue };
        // 0.0.0.0 also refers to the local host.
        let is_local = address.is_loopback() || address.is_unspecified();
        if !is_local && !servers.contains(&address) {
            servers.push(address);
        }
    }
    servers
}

/// Implements [`host_subnets`] for the given routing table. Keeps at most `ROUTES_MAX` subnets.
fn parse(text: &str, resolvers: &[Ipv4Addr]) -> Vec<Subnet> {
    let to_host_subnet = |address: &Ipv4Addr| Subnet::new(*address, 32).ok();
    let resolvers = resolvers.iter().filter_map(to_host_subnet);
    let mut routes: Vec<Subnet> = entries(text)
        .filter_map(destination_subnet)
        .chain(resolvers)
        .collect();
    routes.sort_by_key(|route| (route.prefix(), route.first()));
    let mut widest: Vec<Subnet> = Vec::new();
    for route in routes {
        if widest.len() < ROUTES_MAX && !widest.iter().any(|wider| wider.contains(route.first())) {
            widest.push(route);
        }
    }
    widest
}

/// Returns an entry's destination, or `None` for a default route or a route of a Shoal device.
fn destination_subnet(entry: RouteEntry<'_>) -> Option<Subnet> {
    let prefix = u8::try_from(entry.mask.to_bits().leading_ones()).ok()?;
    if entry.device.starts_with(DEVICE_PREFIX) || prefix == 0 {
        return None;
    }
    Subnet::new(entry.destination, prefix).ok()
}

/// An entry of `/proc/net/route`. Each network namespace has its own table.
#[derive(Debug, Clone, Copy)]
pub struct RouteEntry<'a> {
    /// The outgoing interface.
    pub device: &'a str,
    /// The destination network address.
    pub destination: Ipv4Addr,
    /// The next hop, or 0.0.0.0 if there is none.
    pub gateway: Ipv4Addr,
    /// The route's priority. The lowest metric wins.
    pub metric: u32,
    /// The destination netmask. 0.0.0.0 for a default route.
    pub mask: Ipv4Addr,
}

/// Parses the text of `/proc/net/route`, skipping the header and malformed lines.
///
/// The columns are interface, destination, gateway, flags, two counters, metric and mask. Addresses are
/// hexadecimal numbers in native byte order.
pub fn entries(text: &str) -> impl Iterator<Item = RouteEntry<'_>> {
    text.lines().skip(1).filter_map(|line| {
        let mut columns = line.split_ascii_whitespace();
        Some(RouteEntry {
            device: columns.next()?,
            destination: parse_hex_address(columns.next()?)?,
            gateway: parse_hex_address(columns.next()?)?,
            // Skip the flags and the two counters.
            metric: columns.nth(3)?.parse().ok()?,
            mask: parse_hex_address(columns.next()?)?,
        })
    })
}

fn parse_hex_address(hex: &str) -> Option<Ipv4Addr> {
    let number = u32::from_str_radix(hex, 16).ok()?;
    Some(Ipv4Addr::from(number.to_ne_bytes()))
}

#[cfg(test)]
mod tests {
    use super::{host_subnets, parse, resolvers};

    /// Formats a routing table from (device, destination, prefix length) entries.
    fn table(entries: &[(&str, [u8; 4], u8)]) -> String {
        let mut text =
            "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n"
                .to_owned();
        for (device, destination, prefix) in entries {
            let mask = u32::MAX.checked_shl(32 - u32::from(*prefix)).unwrap_or(0);
            let hex = |bytes: [u8; 4]| format!("{:08X}", u32::from_ne_bytes(bytes));
            let (destination, mask) = (hex(*destination), hex(mask.to_be_bytes()));
            text += &format!("{device}\t{destination}\t00000000\t0001\t0\t0\t0\t{mask}\t0\t0\t0\n");
        }
        text
    }

    fn subnet_texts(text: &str) -> Vec<String> {
        parse(text, &[]).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn omits_default_and_cluster_routes() {
        let text = table(&[
            ("eth0", [0, 0, 0, 0], 0),
            ("eth0", [192, 168, 7, 0], 24),
            ("shl0abc", [10, 128, 0, 0], 16),
            ("tun0", [10, 0, 0, 0], 8),
            ("*", [172, 16, 0, 0], 12),
        ]);
        assert_eq!(
            subnet_texts(&text),
            ["10.0.0.0/8", "172.16.0.0/12", "192.168.7.0/24"]
        );
    }

    #[test]
    fn includes_a_resolver_behind_the_default_route() {
        let text = table(&[("eth0", [0, 0, 0, 0], 0), ("eth0", [192, 168, 7, 0], 24)]);
        let resolvers = [[192, 168, 7, 1].into(), [10, 255, 0, 2].into()];
        let subnets: Vec<_> = parse(&text, &resolvers).iter().map(ToString::to_string).collect();
        assert_eq!(subnets, ["192.168.7.0/24", "10.255.0.2/32"]);
    }

    #[test]
    fn omits_local_resolvers() {
        let text = "# by hand\nnameserver 127.0.0.53\nnameserver 10.0.0.2 # first\noptions edns0\nnameserver ::1\nnameserver\n";
        assert_eq!(resolvers(text), [std::net::Ipv4Addr::new(10, 0, 0, 2)]);
    }

    #[test]
    fn tolerates_malformed_resolver_lines() {
        let text = "nonsense\noptions ndots:x\nnameserver x\n\tnameserver 10.0.0.2 extra\r\n";
        assert_eq!(resolvers(text), [std::net::Ipv4Addr::new(10, 0, 0, 2)]);
    }

    #[test]
    fn omits_routes_covered_by_a_wider_route() {
        let text = table(&[
            ("eth0", [10, 1, 2, 3], 32),
            ("eth0", [10, 1, 0, 0], 16),
            ("eth1", [10, 1, 2, 0], 24),
            ("eth1", [10, 2, 0, 0], 24),
        ]);
        assert_eq!(subnet_texts(&text), ["10.1.0.0/16", "10.2.0.0/24"]);
    }

    #[test]
    fn tolerates_malformed_lines_and_the_real_table() {
        assert!(subnet_texts("Iface\tDestination\nnonsense\neth0 zz 0 0 0 0 0 zz\n").is_empty());
        assert!(host_subnets(&[]).iter().all(|route| route.prefix() > 0));
    }
}
