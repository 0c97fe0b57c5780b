//! Selects the address that this host advertises to other hosts.
//!
//! The host's addresses are read from the kernel over netlink. Automatic selection skips loopback and
//! link-local addresses, container bridges and veth pairs.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixDatagram;

use futures::TryStreamExt as _;
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use rustix::net::netdevice::index_to_name;
use shoal_proto::net::overlay::is_container_interface;
use tokio_util::task::AbortOnDropHandle;

/// An IP address of a network interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostAddress {
    /// The interface name, such as `eth0`.
    pub interface: String,
    /// The address, without its prefix length.
    pub ip: IpAddr,
}

/// Failure to select an advertise address.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// The netlink request failed.
    #[error("the addresses of this host cannot be read")]
    Kernel(#[from] io::Error),
    /// The `--advertise` value is neither an IP address nor an interface of this host.
    #[error(
        "invalid --advertise {given}: not an IP address or an interface of this host; the host has {found}"
    )]
    Unknown {
        /// The `--advertise` value.
        given: String,
        /// The host's addresses, formatted for the error message.
        found: String,
    },
    /// Several addresses qualify. Holds the formatted list.
    #[error("this host has several addresses; choose one with --advertise: {0}")]
    Ambiguous(String),
    /// No address qualifies.
    #[error("this host has no address that other nodes can use: specify one with --advertise")]
    None,
}

/// Returns the address to advertise for a daemon that listens on `listen`.
///
/// In order of preference, this is `given` (an IP address, an address with a port, or an interface name), the
/// listen address unless it is a wildcard, or the host's only usable address.
///
/// Fails if the host's addresses cannot be read, or if not exactly one address qualifies.
pub async fn advertise_address(given: Option<&str>, listen: SocketAddr) -> Result<SocketAddr, AddressError> {
    choose(given, listen, &host_addresses().await?)
}

/// Implements `advertise_address` for a given list of the host's addresses.
fn choose(given: Option<&str>, listen: SocketAddr, all: &[HostAddress]) -> Result<SocketAddr, AddressError> {
    let port = listen.port();
    let Some(given) = given else {
        if !listen.ip().is_unspecified() {
            return Ok(listen);
        }
        let usable: Vec<&HostAddress> = all.iter().filter(|address| is_usable(address)).collect();
        return single_address(&usable).map(|ip| SocketAddr::new(ip, port));
    };
    if let Ok(address) = given.parse::<SocketAddr>() {
        return Ok(address);
    }
    if let Ok(ip) = given.parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, port));
    }
    let on_interface: Vec<&HostAddress> = all.iter().filter(|address| address.interface == given).collect();
    if on_interface.is_empty() {
        return Err(AddressError::Unknown {
            given: given.to_owned(),
            found: format_addresses(&all.iter().collect::<Vec<_>>()),
        });
    }
    single_address(&on_interface).map(|ip| SocketAddr::new(ip, port))
}

/// Returns the only IPv4 address or, if there is no IPv4 address, the only IPv6 address.
fn single_address(addresses: &[&HostAddress]) -> Result<IpAddr, AddressError> {
    for is_family in [IpAddr::is_ipv4 as fn(&IpAddr) -> bool, IpAddr::is_ipv6] {
        let candidates: Vec<&&HostAddress> = addresses
            .iter()
            .filter(|address| is_family(&address.ip))
            .collect();
        match candidates.as_slice() {
            [] => {}
            [address] => return Ok(address.ip),
            _ => return Err(AddressError::Ambiguous(format_addresses(addresses))),
        }
    }
    Err(AddressError::None)
}

fn format_addresses(addresses: &[&HostAddress]) -> String {
    let entries: Vec<String> = addresses
        .iter()
        .map(|address| format!("{} ({})", address.ip, address.interface))
        .collect();
    entries.join(", ")
}

/// Returns whether automatic selection may choose the address.
fn is_usable(address: &HostAddress) -> bool {
    let link_local = match address.ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !address.ip.is_loopback() && !link_local && !is_container_interface(&address.interface)
}

/// Returns the addresses of all of this host's interfaces.
///
/// Fails if the netlink request fails or its response is malformed.
pub async fn host_addresses() -> io::Result<Vec<HostAddress>> {
    let messages = loop {
        // Each attempt has its own socket, because an abandoned dump keeps its socket busy.
        let (connection, handle, _notifications) = rtnetlink::new_connection()?;
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
        match handle.address().dump().execute().try_collect::<Vec<_>>().await {
            // An address changed during the dump.
            Err(rtnetlink::Error::IncompleteDump) => {}
            result => break result,
        }
    };
    // The kernel looks up interface names through a socket of any kind.
    let socket = UnixDatagram::unbound()?;
    let messages = messages.map_err(io::Error::other)?.into_iter();
    Ok(messages
        .filter_map(|message| host_address(message, &socket))
        .collect())
}

fn host_address(message: AddressMessage, socket: &UnixDatagram) -> Option<HostAddress> {
    let (mut address, mut local, mut label) = (None, None, None);
    for attribute in message.attributes {
        match attribute {
            AddressAttribute::Address(ip) => address = Some(ip),
            AddressAttribute::Local(ip) => local = Some(ip),
            AddressAttribute::Label(name) => label = Some(name),
            _ => {}
        }
    }
    Some(HostAddress {
        // Netlink sends no label with IPv6 addresses.
        interface: label.or_else(|| index_to_name(socket, message.header.index).ok())?,
        // On a point-to-point link, `address` is that of the peer.
        ip: local.or(address)?,
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::{AddressError, HostAddress, choose, host_addresses};

    fn address(interface: &str, ip: &str) -> HostAddress {
        HostAddress {
            interface: interface.to_owned(),
            ip: ip.parse().unwrap(),
        }
    }

    fn sample_addresses() -> Vec<HostAddress> {
        vec![
            address("lo", "127.0.0.1"),
            address("docker0", "172.17.0.1"),
            address("shlvx", "10.255.0.1"),
            address("eth0", "10.0.0.1"),
            address("eth0", "fe80::1"),
            address("eth0", "fd00::1"),
        ]
    }

    #[test]
    fn skips_loopback_and_container_bridges() {
        let wildcard = "0.0.0.0:4600".parse().unwrap();
        assert_eq!(
            choose(None, wildcard, &sample_addresses()).unwrap().to_string(),
            "10.0.0.1:4600"
        );
    }

    #[test]
    fn rejects_and_lists_ambiguous_addresses() {
        let mut addresses = sample_addresses();
        addresses.push(address("eth1", "192.168.0.5"));
        let error = choose(None, "0.0.0.0:4600".parse().unwrap(), &addresses).unwrap_err();
        let text = error.to_string();
        assert_matches!(error, AddressError::Ambiguous(_));
        assert!(
            text.contains("10.0.0.1 (eth0)") && text.contains("192.168.0.5 (eth1)"),
            "{text}"
        );
        assert!(!text.contains("docker0") && !text.contains("shlvx"));
    }

    #[test]
    fn accepts_an_ip_a_socket_address_or_an_interface() {
        let wildcard = "0.0.0.0:4600".parse().unwrap();
        let advertised = |given| {
            choose(Some(given), wildcard, &sample_addresses())
                .unwrap()
                .to_string()
        };
        assert_eq!(advertised("192.0.2.1"), "192.0.2.1:4600");
        assert_eq!(advertised("192.0.2.1:99"), "192.0.2.1:99");
        assert_eq!(advertised("docker0"), "172.17.0.1:4600");
        let text = choose(Some("eth9"), wildcard, &sample_addresses())
            .unwrap_err()
            .to_string();
        assert!(
            text.contains("eth9") && text.contains("10.0.0.1 (eth0)"),
            "{text}"
        );
    }

    #[test]
    fn advertises_a_specific_listen_address() {
        let advertised = choose(None, "10.9.9.9:4600".parse().unwrap(), &[]).unwrap();
        assert_eq!(advertised.to_string(), "10.9.9.9:4600");
    }

    #[tokio::test]
    async fn host_addresses_include_loopback() {
        let found = host_addresses().await.unwrap();
        assert!(
            found
                .iter()
                .any(|address| address.ip.is_loopback() && address.interface == "lo"),
            "{found:?}"
        );
    }
}
