//! Reserves published ports on the host by binding them. That keeps other processes off the ports and detects
//! conflicts.
//!
//! The sockets never serve traffic, because the ruleset redirects packets before they arrive. A TCP socket
//! starts listening only after the rules are in place. Any earlier, it would accept connections that are
//! never served.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, listen, socket_with, sockopt};
use shoal_proto::id::ServiceId;
use shoal_proto::object::service::{IngressPort, Protocol};

use crate::network::host::{owner_pid, port_owner};
use crate::network::model::view::{self, View};

/// A socket address and protocol to reserve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PortKey {
    protocol: Protocol,
    port: u16,
    /// A specific address, or the unspecified address of a family.
    address: IpAddr,
}

/// Whether a service's ports are published on IPv6.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ipv6Publishing {
    /// The network with the tasks' default route has IPv6.
    Yes,
    /// The network with the tasks' default route has no IPv6.
    No,
    /// The service has no task yet.
    Unknown,
    /// No network on this node has IPv6.
    Nowhere,
}

/// A socket that reserves a port. It is never read.
#[derive(Debug)]
enum PortReservation {
    /// A bound TCP socket. Until it listens, other processes can still bind the port.
    Bound(OwnedFd),
    /// A listening TCP socket or a bound UDP socket.
    Exclusive { _socket: OwnedFd },
    /// SCTP needs no socket, because no other process is expected to serve it.
    NotNeeded,
}

/// A published port that is unavailable on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortProblem {
    pub protocol: Protocol,
    pub port: u16,
    pub message: String,
}

/// The reason why a port cannot be reserved.
#[derive(Debug, thiserror::Error)]
enum ReserveError {
    #[error("port {}/{} on [{}]: {reason}", .key.port, .key.protocol, .key.address)]
    UnusableAddress { key: PortKey, reason: &'static str },
    #[error("port {}/{} of this node is taken by {owner}", .key.port, .key.protocol)]
    Taken { key: PortKey, owner: String },
    #[error("port {}/{} of this node cannot be opened: {error}", .key.port, .key.protocol)]
    Socket { key: PortKey, error: io::Error },
}

/// The reserved ports.
#[derive(Debug, Default)]
pub(super) struct PortReservations(BTreeMap<PortKey, PortReservation>);

impl PortReservations {
    /// Reserves the ports of a view and releases all others.
    ///
    /// Unavailable ports are removed from the view and retried on the next call. Returns the reasons, by
    /// service.
    pub(super) fn reserve(&mut self, view: &mut View) -> BTreeMap<ServiceId, PortProblem> {
        let ipv6 = ipv6_publishing(view);
        let services = view.services.iter();
        let port_keys =
            services.flat_map(|(id, service)| service.ports.iter().map(|port| keys(port, ipv6(*id))));
        let wanted: BTreeSet<PortKey> = port_keys.flat_map(Result::unwrap_or_default).collect();
        self.0.retain(|key, _| wanted.contains(key));
        let mut problems = BTreeMap::new();
        for (id, service) in &mut view.services {
            service
                .ports
                .retain(|port| match self.reserve_port(port, ipv6(*id)) {
                    Ok(()) => true,
                    Err(error) => {
                        let (protocol, port) = (port.protocol, port.published_port);
                        problems.insert(
                            *id,
                            PortProblem {
                                protocol,
                                port,
                                message: error.to_string(),
                            },
                        );
                        false
                    }
                });
        }
        problems
    }

    /// Starts listening on the bound TCP sockets, which locks out other processes. Call it after the ruleset
    /// is applied. A port that another process took in between is retried by the next `reserve`.
    pub(super) fn listen(&mut self) {
        let previous = std::mem::take(&mut self.0).into_iter();
        let reserved = previous.filter_map(|(key, reservation)| match reservation {
            PortReservation::Bound(socket) => match listen(&socket, 0) {
                Ok(()) => Some((key, PortReservation::Exclusive { _socket: socket })),
                Err(error) => {
                    tracing::warn!(%error, port = key.port, "cannot listen on a reserved port; another process took it");
                    None
                }
            },
            other => Some((key, other)),
        });
        self.0 = reserved.collect();
    }

    /// Reserves a port on all of its addresses, or on none of them.
    fn reserve_port(&mut self, port: &IngressPort, ipv6: Ipv6Publishing) -> Result<(), ReserveError> {
        let keys = keys(port, ipv6)?;
        let reserved = keys.iter().try_for_each(|key| self.reserve_key(*key));
        if reserved.is_err() {
            self.0.retain(|key, _| !keys.contains(key));
        }
        reserved
    }

    fn reserve_key(&mut self, key: PortKey) -> Result<(), ReserveError> {
        if key.port == 0 || self.0.contains_key(&key) {
            return Ok(());
        }
        let address = SocketAddr::new(key.address, key.port);
        let reserved = match key.protocol {
            Protocol::Tcp => bind_socket(address, SocketType::STREAM).map(PortReservation::Bound),
            Protocol::Udp => bind_socket(address, SocketType::DGRAM)
                .map(|socket| PortReservation::Exclusive { _socket: socket }),
            Protocol::Sctp => Ok(PortReservation::NotNeeded),
        };
        match reserved {
            Ok(reserved) => drop(self.0.insert(key, reserved)),
            // The address belongs to another node or is not assigned yet. The next call retries it.
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {}
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                let owner = port_owner(key.protocol, key.port);
                return Err(ReserveError::Taken { key, owner });
            }
            Err(error) => return Err(ReserveError::Socket { key, error }),
        }
        Ok(())
    }
}

/// Checks whether a port is available for a new service. Returns the reason if it is not.
pub fn check_conflict(port: &IngressPort) -> Option<String> {
    conflict_ignoring(port, std::process::id())
}

/// Like `check_conflict`, but ignores a port that is held by the process `agent_pid`.
fn conflict_ignoring(port: &IngressPort, agent_pid: u32) -> Option<String> {
    // The reservation is released immediately.
    let problem = PortReservations::default()
        .reserve_port(port, Ipv6Publishing::Unknown)
        .err()?;
    // A port that the agent still holds for a removed service will be free shortly.
    let is_held_by_agent = owner_pid(port.protocol, port.published_port) == Some(agent_pid);
    let is_valid = !matches!(problem, ReserveError::UnusableAddress { .. });
    if is_held_by_agent && is_valid {
        None
    } else {
        Some(problem.to_string())
    }
}

/// Returns a function that looks up the IPv6 support of a service.
fn ipv6_publishing(view: &View) -> impl Fn(ServiceId) -> Ipv6Publishing + use<> {
    let node_has_ipv6 = view.networks.values().any(|network| network.prefix.is_some());
    let published = view::published_on_ipv6(view);
    move |service| match published.get(&service) {
        _ if !node_has_ipv6 => Ipv6Publishing::Nowhere,
        Some(true) => Ipv6Publishing::Yes,
        Some(false) => Ipv6Publishing::No,
        None => Ipv6Publishing::Unknown,
    }
}

/// Returns the addresses on which to reserve a port, or the reason why it cannot be published.
fn keys(port: &IngressPort, ipv6: Ipv6Publishing) -> Result<Vec<PortKey>, ReserveError> {
    let key = |address| PortKey {
        protocol: port.protocol,
        port: port.published_port,
        address,
    };
    let Some(address) = port.host_ip else {
        let mut keys = vec![key(Ipv4Addr::UNSPECIFIED.into())];
        keys.extend((ipv6 == Ipv6Publishing::Yes).then(|| key(Ipv6Addr::UNSPECIFIED.into())));
        return Ok(keys);
    };
    let key = key(address);
    let reason = match (address, ipv6) {
        (IpAddr::V6(_), Ipv6Publishing::Nowhere) => "no network of this node has IPv6",
        (IpAddr::V6(address), _) if address.is_loopback() => {
            "published ports are reachable on 127.0.0.1 but not on ::1"
        }
        (IpAddr::V6(_), Ipv6Publishing::No) => {
            "the network that provides the tasks' default route has no IPv6"
        }
        _ => return Ok(vec![key]),
    };
    Err(ReserveError::UnusableAddress { key, reason })
}

pub(crate) fn bind_socket(address: SocketAddr, socket_type: SocketType) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let socket = socket_with(family, socket_type, SocketFlags::CLOEXEC, None)?;
    if address.is_ipv6() {
        // Another process may hold the same port on IPv4.
        sockopt::set_ipv6_v6only(&socket, true)?;
    }
    if socket_type == SocketType::STREAM {
        // Connections of a previous listener may still be in `TIME_WAIT`.
        sockopt::set_socket_reuseaddr(&socket, true)?;
    }
    bind(&socket, &address)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream, UdpSocket};

    use rustix::net::SocketType;
    use shoal_proto::object::service::Protocol;

    use super::{PortReservations, check_conflict};
    use crate::network::model::view::{EndpointState, View};
    use crate::network::testing::{enable_ipv6, port, publish, put_task, service, service_mut, view};

    /// Returns the view of a single node, in which service 1 publishes this port on 127.0.0.1.
    fn published(number: u16, protocol: Protocol) -> View {
        let mut cluster = view(1, 1);
        let mut port = port(number);
        port.protocol = protocol;
        port.host_ip = Some(Ipv4Addr::LOCALHOST.into());
        publish(&mut cluster, 1, 1, port);
        cluster
    }

    #[test]
    fn reports_the_owner_and_reserves_once_free() {
        // While another socket holds the port, the reservation fails and names its owner.
        let other = TcpListener::bind("127.0.0.1:0").unwrap();
        let number = other.local_addr().unwrap().port();
        let mut ports = PortReservations::default();
        let mut cluster = published(number, Protocol::Tcp);
        let problems = ports.reserve(&mut cluster);
        let message = &problems[&service(1)].message;
        let process = format!("(pid {})", std::process::id());
        assert!(
            message.starts_with(&format!("port {number}/tcp of this node is taken by")),
            "{message}"
        );
        assert!(message.contains(&process), "{message}");
        assert!(service_mut(&mut cluster, 1).ports.is_empty());
        assert_eq!(check_conflict(&port(number)), None, "this process holds the port");
        // With another pid as the agent, the same port is a conflict.
        assert_eq!(super::conflict_ignoring(&port(number), 0).as_ref(), Some(message));
        let mut on_loopback = port(number);
        on_loopback.host_ip = Some(Ipv6Addr::LOCALHOST.into());
        assert!(
            check_conflict(&on_loopback).is_some(),
            "other problems are still reported"
        );

        // Once the port is free, it is reserved, and `listen` locks out other processes.
        drop(other);
        assert_eq!(check_conflict(&port(number)), None);
        let mut cluster = published(number, Protocol::Tcp);
        assert!(ports.reserve(&mut cluster).is_empty() && !service_mut(&mut cluster, 1).ports.is_empty());
        let refused = TcpStream::connect(("127.0.0.1", number)).unwrap_err();
        assert_eq!(
            refused.kind(),
            ErrorKind::ConnectionRefused,
            "no rule forwards the port yet"
        );
        ports.listen();
        assert!(
            TcpListener::bind(("127.0.0.1", number)).is_err(),
            "no other process can bind the port"
        );
    }

    #[test]
    fn ipv6_port_needs_an_ipv6_network_and_rejects_loopback() {
        let mut cluster = published(8_080, Protocol::Tcp);
        let mut ports = PortReservations::default();
        let mut message = |cluster: &View, address: Ipv6Addr| {
            let mut cluster = cluster.clone();
            service_mut(&mut cluster, 1).ports[0].host_ip = Some(address.into());
            Some(ports.reserve(&mut cluster).remove(&service(1))?.message)
        };
        let global_address: Ipv6Addr = "2001:db8::5".parse().unwrap();
        let refused = message(&cluster, global_address).expect("no network has IPv6");
        assert!(refused.contains("no network of this node has IPv6"), "{refused}");
        enable_ipv6(&mut cluster, 1);
        assert_eq!(message(&cluster, global_address), None);
        let refused = message(&cluster, Ipv6Addr::LOCALHOST).expect("the IPv6 loopback address is rejected");
        assert!(refused.contains("127.0.0.1"), "{refused}");
    }

    /// Returns whether the port can be bound on the IPv4 and on the IPv6 wildcard address.
    fn free_families(number: u16) -> (bool, bool) {
        let can_bind =
            |address: IpAddr| super::bind_socket((address, number).into(), SocketType::STREAM).is_ok();
        (
            can_bind(Ipv4Addr::UNSPECIFIED.into()),
            can_bind(Ipv6Addr::UNSPECIFIED.into()),
        )
    }

    #[test]
    fn reserves_wildcard_addresses_per_family() {
        let number = TcpListener::bind("[::]:0").unwrap().local_addr().unwrap().port();
        let mut cluster = published(number, Protocol::Tcp);
        put_task(&mut cluster, (1, 1, 1, 1), EndpointState::Ready);
        let mut ports = PortReservations::default();
        // Publishes the port on `address`. Returns `(reservation succeeded, (IPv4 is free, IPv6 is free))`.
        let mut reserve_and_check = |cluster: &View, address: Option<IpAddr>| {
            let mut cluster = cluster.clone();
            for port in &mut service_mut(&mut cluster, 1).ports {
                port.host_ip = address;
            }
            let problem = ports.reserve(&mut cluster).remove(&service(1));
            ports.listen();
            (problem.is_none(), free_families(number))
        };
        let ipv4 = Some(Ipv4Addr::UNSPECIFIED.into());
        let ipv6 = Some(Ipv6Addr::UNSPECIFIED.into());
        assert_eq!(
            reserve_and_check(&cluster, None),
            (true, (false, true)),
            "only the IPv4 port is reserved"
        );
        assert_eq!(reserve_and_check(&cluster, ipv6), (false, (true, true)));
        enable_ipv6(&mut cluster, 1);
        assert_eq!(reserve_and_check(&cluster, None), (true, (false, false)));
        assert_eq!(reserve_and_check(&cluster, ipv4), (true, (false, true)));
        assert_eq!(reserve_and_check(&cluster, ipv6), (true, (true, false)));
        // If another process holds the port in either family, it is reserved in neither.
        assert_eq!(reserve_and_check(&view(1, 1), None), (true, (true, true)));
        let other = super::bind_socket((Ipv6Addr::UNSPECIFIED, number).into(), SocketType::STREAM).unwrap();
        rustix::net::listen(&other, 1).unwrap();
        assert_eq!(reserve_and_check(&cluster, None), (false, (true, false)));
        drop(other);
        assert_eq!(reserve_and_check(&cluster, None), (true, (false, false)));
    }

    #[test]
    fn rejects_ipv6_port_if_the_default_route_is_ipv4_only() {
        // Service 1 has a task with its default route on network 2, but only network 1 gets IPv6.
        let mut cluster = view(1, 2);
        publish(&mut cluster, 1, 2, port(8_080));
        put_task(&mut cluster, (1, 1, 2, 1), EndpointState::Ready);
        service_mut(&mut cluster, 1).ports[0].host_ip = Some(Ipv6Addr::UNSPECIFIED.into());
        enable_ipv6(&mut cluster, 1);
        let problems = PortReservations::default().reserve(&mut cluster);
        let message = &problems[&service(1)].message;
        assert!(
            message.starts_with("port 8080/tcp on [::]: the network"),
            "{message}"
        );
    }

    #[test]
    fn releases_unpublished_ports() {
        let number = UdpSocket::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap()
            .port();
        let mut ports = PortReservations::default();
        assert!(ports.reserve(&mut published(number, Protocol::Udp)).is_empty());
        assert!(UdpSocket::bind(("127.0.0.1", number)).is_err());
        assert!(ports.reserve(&mut view(1, 1)).is_empty());
        assert!(UdpSocket::bind(("127.0.0.1", number)).is_ok());
    }
}
