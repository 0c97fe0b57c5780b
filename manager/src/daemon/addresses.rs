//! Selects the address that this host advertises to other hosts.
//!
//! The host's addresses are read from the kernel over netlink. Automatic selection skips loopback and
//! link-local addresses, container bridges and veth pairs.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, sendto, socket_with};
use shoal_proto::net::overlay::DEVICE_PREFIX;

/// Netlink message type that requests interface addresses.
const RTM_GETADDR: u16 = 22;
const RTM_NEWADDR: u16 = 20;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLM_F_REQUEST_DUMP: u16 = 0x301;
const IFA_ADDRESS: u16 = 1;
const IFA_LOCAL: u16 = 2;
const IFA_LABEL: u16 = 3;
const HEADER_LEN: usize = 16;
const IFADDRMSG_LEN: usize = 8;
const BUFFER_LEN: usize = 64 * 1_024;
const AF_INET: u8 = 2;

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
/// # Errors
/// Fails if the host's addresses cannot be read, or if not exactly one address qualifies.
pub fn advertise_address(given: Option<&str>, listen: SocketAddr) -> Result<SocketAddr, AddressError> {
    choose(given, listen, &host_addresses()?)
}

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
    let named: Vec<&HostAddress> = all.iter().filter(|address| address.interface == given).collect();
    if named.is_empty() {
        return Err(AddressError::Unknown {
            given: given.to_owned(),
            found: format_addresses(&all.iter().collect::<Vec<_>>()),
        });
    }
    single_address(&named).map(|ip| SocketAddr::new(ip, port))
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
            [one] => return Ok(one.ip),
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

fn is_usable(address: &HostAddress) -> bool {
    let container_prefixes = ["docker", "br-", "veth", DEVICE_PREFIX, "cni", "virbr"];
    let link_local = match address.ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !address.ip.is_loopback()
        && !link_local
        && !container_prefixes
            .iter()
            .any(|prefix| address.interface.starts_with(prefix))
}

/// Returns the addresses of all of this host's interfaces.
///
/// # Errors
/// Fails if the netlink request fails or its response is malformed.
pub fn host_addresses() -> io::Result<Vec<HostAddress>> {
    // The default protocol, 0, is `NETLINK_ROUTE`.
    let socket = socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        None,
    )?;
    let mut request = Vec::with_capacity(HEADER_LEN + IFADDRMSG_LEN);
    request.extend(
        u32::try_from(HEADER_LEN + IFADDRMSG_LEN)
            .expect("a small constant")
            .to_ne_bytes(),
    );
    request.extend(RTM_GETADDR.to_ne_bytes());
    request.extend(NLM_F_REQUEST_DUMP.to_ne_bytes());
    request.extend(1_u32.to_ne_bytes());
    request.extend(0_u32.to_ne_bytes());
    request.extend([0; IFADDRMSG_LEN]);
    sendto(
        &socket,
        &request,
        SendFlags::empty(),
        &SocketAddrNetlink::new(0, 0),
    )?;
    let mut addresses = Vec::new();
    let mut buffer = vec![0; BUFFER_LEN];
    loop {
        let (received, _) = recv(&socket, &mut *buffer, RecvFlags::empty())?;
        if received == 0 || parse_messages(&buffer[..received], &mut addresses)? == DumpProgress::Done {
            return Ok(addresses);
        }
    }
}

#[derive(PartialEq, Eq)]
enum DumpProgress {
    More,
    Done,
}

fn parse_messages(mut bytes: &[u8], addresses: &mut Vec<HostAddress>) -> io::Result<DumpProgress> {
    while bytes.len() >= HEADER_LEN {
        let length = u32::from_ne_bytes(array(bytes)) as usize;
        let kind = u16::from_ne_bytes(array(&bytes[4..]));
        if length < HEADER_LEN || length > bytes.len() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        match kind {
            NLMSG_DONE => return Ok(DumpProgress::Done),
            NLMSG_ERROR => return Err(io::ErrorKind::Other.into()),
            RTM_NEWADDR => addresses.extend(parse_address(&bytes[HEADER_LEN..length])),
            _ => {}
        }
        bytes = &bytes[length.next_multiple_of(4).min(bytes.len())..];
    }
    Ok(DumpProgress::More)
}

fn parse_address(message: &[u8]) -> Option<HostAddress> {
    let family = *message.first()?;
    let index = u32::from_ne_bytes(array(message.get(4..8)?));
    let (mut address, mut local, mut label) = (None, None, None);
    let mut rest = message.get(IFADDRMSG_LEN..)?;
    while rest.len() >= 4 {
        let length = u16::from_ne_bytes(array(rest)) as usize;
        let kind = u16::from_ne_bytes(array(&rest[2..]));
        let value = rest.get(4..length)?;
        match kind {
            IFA_ADDRESS => address = parse_ip(family, value),
            IFA_LOCAL => local = parse_ip(family, value),
            IFA_LABEL => {
                label = std::str::from_utf8(value)
                    .ok()
                    .map(|text| text.trim_end_matches('\0').to_owned())
            }
            _ => {}
        }
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    let interface = label.or_else(|| interface_name(index))?;
    Some(HostAddress {
        interface,
        ip: local.or(address)?,
    })
}

/// Looks up an interface name by index. Netlink sends no label with IPv6 addresses.
fn interface_name(index: u32) -> Option<String> {
    for entry in std::fs::read_dir("/sys/class/net").ok()?.flatten() {
        let ifindex = std::fs::read_to_string(entry.path().join("ifindex")).ok()?;
        if ifindex.trim() == index.to_string() {
            return entry.file_name().into_string().ok();
        }
    }
    None
}

fn parse_ip(family: u8, value: &[u8]) -> Option<IpAddr> {
    if family == AF_INET {
        return <[u8; 4]>::try_from(value)
            .ok()
            .map(|bytes| Ipv4Addr::from(bytes).into());
    }
    <[u8; 16]>::try_from(value)
        .ok()
        .map(|bytes| Ipv6Addr::from(bytes).into())
}

fn array<const N: usize>(bytes: &[u8]) -> [u8; N] {
    bytes[..N].try_into().expect("the length was checked")
}

#[cfg(test)]
mod tests {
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
        let any = "0.0.0.0:4600".parse().unwrap();
        assert_eq!(
            choose(None, any, &sample_addresses()).unwrap().to_string(),
            "10.0.0.1:4600"
        );
    }

    #[test]
    fn rejects_and_lists_ambiguous_addresses() {
        let mut two = sample_addresses();
        two.push(address("eth1", "192.168.0.5"));
        let error = choose(None, "0.0.0.0:4600".parse().unwrap(), &two).unwrap_err();
        let text = error.to_string();
        assert!(matches!(error, AddressError::Ambiguous(_)));
        assert!(
            text.contains("10.0.0.1 (eth0)") && text.contains("192.168.0.5 (eth1)"),
            "{text}"
        );
        assert!(!text.contains("docker0") && !text.contains("shlvx"));
    }

    #[test]
    fn accepts_an_ip_a_socket_address_or_an_interface() {
        let any = "0.0.0.0:4600".parse().unwrap();
        let chosen = |given| choose(Some(given), any, &sample_addresses()).unwrap().to_string();
        assert_eq!(chosen("192.0.2.1"), "192.0.2.1:4600");
        assert_eq!(chosen("192.0.2.1:99"), "192.0.2.1:99");
        assert_eq!(chosen("docker0"), "172.17.0.1:4600");
        let text = choose(Some("eth9"), any, &sample_addresses())
            .unwrap_err()
            .to_string();
        assert!(
            text.contains("eth9") && text.contains("10.0.0.1 (eth0)"),
            "{text}"
        );
    }

    #[test]
    fn advertises_a_specific_listen_address() {
        let chosen = choose(None, "10.9.9.9:4600".parse().unwrap(), &[]).unwrap();
        assert_eq!(chosen.to_string(), "10.9.9.9:4600");
    }

    #[test]
    fn host_addresses_include_loopback() {
        let found = host_addresses().unwrap();
        assert!(
            found
                .iter()
                .any(|address| address.ip.is_loopback() && address.interface == "lo"),
            "{found:?}"
        );
    }
}
