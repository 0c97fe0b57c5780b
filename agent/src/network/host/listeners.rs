//! Reads the TCP ports on which the programs in a network namespace listen.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use shoal_daemon::routes;

use super::default_route::DefaultRoute;
use super::socket_diag;

/// The state of a listening socket in `/proc/net/tcp`.
const LISTEN: &str = "0A";
/// The address of the Engine's resolver, which listens in every container.
const ENGINE_RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// The listening TCP ports of a network namespace, for IPv4 and IPv6.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Listeners {
    /// The ports that accept connections from outside the namespace.
    pub reachable: BTreeSet<u16>,
    /// The ports that are bound to a loopback address.
    pub loopback: BTreeSet<u16>,
    /// The reachable ports that are bound only outside the default route's network, which published ports and routes use.
    pub on_other_network: BTreeSet<u16>,
}

impl Listeners {
    /// Reads the listeners of a process's network namespace. Returns `None` if the process has exited.
    pub fn of_process(pid: u32) -> Option<Self> {
        let sockets = socket_diag::listeners_of(pid).ok().or_else(|| read_tables(pid))?;
        let route_table = fs::read_to_string(format!("/proc/{pid}/net/route")).ok()?;
        Some(Self::classify(&sockets, &route_table))
    }

    fn classify(sockets: &[SocketAddr], route_table: &str) -> Self {
        let (mut listeners, mut on_default_network) = (Self::default(), BTreeSet::new());
        for socket in sockets {
            let address = socket.ip().to_canonical();
            if !address.is_loopback() {
                listeners.reachable.insert(socket.port());
                on_default_network
                    .extend((!is_on_other_network(address, route_table)).then_some(socket.port()));
            } else if address != ENGINE_RESOLVER {
                listeners.loopback.insert(socket.port());
            }
        }
        listeners.on_other_network = &listeners.reachable - &on_default_network;
        listeners
    }
}

/// Returns whether an address is in a subnet of the namespace that does not hold the default gateway.
fn is_on_other_network(address: IpAddr, route_table: &str) -> bool {
    let (IpAddr::V4(address), DefaultRoute::Via(gateway)) = (address, DefaultRoute::parse(route_table))
    else {
        return false;
    };
    !gateway.is_unspecified()
        && routes::entries(route_table).any(|route| {
            route.gateway.is_unspecified()
                && address & route.mask == route.destination
                && gateway & route.mask != route.destination
        })
}

/// Reads the listening sockets from `/proc`, which is slower than `socket_diag` and needs no kernel module.
fn read_tables(pid: u32) -> Option<Vec<SocketAddr>> {
    let mut sockets = Vec::new();
    for table in ["tcp", "tcp6"] {
        match File::open(format!("/proc/{pid}/net/{table}")) {
            Ok(file) => sockets.extend(listening_sockets(
                BufReader::new(file).lines().map_while(Result::ok),
            )),
            // The kernel has no IPv6.
            Err(error) if table == "tcp6" && error.kind() == ErrorKind::NotFound => {}
            Err(_) => return None,
        }
    }
    Some(sockets)
}

/// Parses the rows of a table. The kernel lists the listening sockets first, so the connections are not read.
fn listening_sockets(lines: impl Iterator<Item = String>) -> impl Iterator<Item = SocketAddr> {
    lines.skip(1).map_while(|row| listening_socket(&row))
}

/// Parses a row such as `0: 0100007F:1F40 00000000:0000 0A`. An address consists of 32-bit words in the host's order.
fn listening_socket(row: &str) -> Option<SocketAddr> {
    let mut columns = row.split_whitespace();
    let (address, port) = columns.nth(1)?.split_once(':')?;
    columns.nth(1).filter(|state| *state == LISTEN)?;
    let mut bytes = Vec::new();
    for start in (0..address.len()).step_by(8) {
        let word = u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    let ipv4 = <[u8; 4]>::try_from(&*bytes).map(IpAddr::from);
    let address = ipv4.or_else(|_| <[u8; 16]>::try_from(&*bytes).map(IpAddr::from));
    Some(SocketAddr::new(
        address.ok()?,
        u16::from_str_radix(port, 16).ok()?,
    ))
}

#[cfg(test)]
mod tests {
    use super::{IpAddr, Listeners, listening_sockets, read_tables};

    fn row(address: &str, port: u16, state: &str) -> String {
        let bytes = match address.parse().unwrap() {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };
        let word = |bytes: &[u8]| format!("{:08X}", u32::from_ne_bytes(bytes.try_into().unwrap()));
        let address = bytes.chunks(4).map(word).collect::<Vec<_>>().concat();
        format!("   0: {address}:{port:04X} 00000000:0000 {state} 00000000:00000000")
    }

    #[test]
    fn tells_loopback_from_other_addresses_in_both_families() {
        let rows = [
            "  sl  local_address rem_address   st".to_owned(),
            row("0.0.0.0", 80, "0A"),
            row("10.1.0.5", 81, "0A"),
            row("::", 82, "0A"),
            row("127.0.0.1", 90, "0A"),
            row("::1", 91, "0A"),
            row("::ffff:127.0.0.1", 92, "0A"),
            row("127.0.0.11", 40_000, "0A"),
            row("10.1.0.5", 50_000, "01"),
        ];
        let listeners = Listeners::classify(&Vec::from_iter(listening_sockets(rows.into_iter())), "");
        assert_eq!(listeners.reachable, [80, 81, 82].into());
        assert_eq!(listeners.loopback, [90, 91, 92].into());
    }

    #[test]
    fn finds_the_ports_that_the_default_network_does_not_reach() {
        let route = |to: [u8; 4], gateway: [u8; 4], mask: [u8; 4]| {
            let [to, gateway, mask] = [to, gateway, mask].map(u32::from_ne_bytes);
            format!("eth0\t{to:08X}\t{gateway:08X}\t0003\t0\t0\t0\t{mask:08X}\t0\t0\t0\n")
        };
        let table = [
            "Iface\tDestination\tGateway\n".to_owned(),
            route([0; 4], [10, 1, 128, 0], [0; 4]),
            route([10, 1, 0, 0], [0; 4], [255, 255, 0, 0]),
            route([10, 2, 0, 0], [0; 4], [255, 255, 0, 0]),
        ];
        let sockets = [
            "0.0.0.0:80",
            "[::]:81",
            "10.1.0.5:82",
            "10.2.0.5:82",
            "10.2.0.5:83",
        ];
        let listeners = Listeners::classify(&sockets.map(|socket| socket.parse().unwrap()), &table.concat());
        assert_eq!(listeners.on_other_network, [83].into());
    }

    #[test]
    fn finds_a_listener_of_this_process() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let found = Listeners::of_process(std::process::id()).unwrap();
        assert!(found.loopback.contains(&listener.local_addr().unwrap().port()));
        let in_tables = read_tables(std::process::id()).unwrap();
        assert!(in_tables.contains(&listener.local_addr().unwrap()));
        assert_eq!(Listeners::of_process(u32::MAX), None);
    }
}
