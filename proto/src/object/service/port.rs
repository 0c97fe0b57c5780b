//! The ports that a service publishes, on every node or on those of its tasks.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// A load-balancing preference among a service's ready tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename = "Prefer")]
pub enum RoutingPreference {
    /// Prefer tasks on the node that received the connection.
    Local,
}

/// A port published on every node through the routing mesh, regardless of where the tasks run.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct IngressPort {
    /// A user-defined name for the port.
    pub name: String,
    pub protocol: Protocol,
    /// The target port in the container.
    pub container_port: u16,
    /// The port on the nodes. If the operator specifies none, the leader allocates one from 30000 upward.
    pub published_port: u16,
    /// The node address to listen on. `0.0.0.0` and `::` mean all addresses of that IP family, and `None`
    /// means all addresses of both.
    pub host_ip: Option<IpAddr>,
    /// The ready tasks that receive the connections, as long as any of them exists. `None` balances across
    /// all ready tasks.
    #[serde(default)]
    pub prefer: Option<RoutingPreference>,
    /// Whether the port leads to the new tasks during a release. At other times it leads to the live ones.
    #[serde(default)]
    pub preview: bool,
}

impl IngressPort {
    /// Creates a TCP port on all addresses, as `PUBLISHED:CONTAINER` does.
    pub const fn tcp(published_port: u16, container_port: u16) -> Self {
        Self {
            name: String::new(),
            protocol: Protocol::Tcp,
            container_port,
            published_port,
            host_ip: None,
            prefer: None,
            preview: false,
        }
    }
}

/// The transport protocol of a published port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Protocol {
    #[default]
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    pub const ALL: [Self; 3] = [Self::Tcp, Self::Udp, Self::Sctp];
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        })
    }
}

/// A port that the Engine publishes on the task's node only.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostPort {
    pub protocol: Protocol,
    /// The target port in the container.
    pub container_port: u16,
    /// The port on the node. Zero lets the Engine choose.
    pub published_port: u16,
    /// The node address to listen on. `0.0.0.0` and `::` mean all addresses of that IP family, and `None`
    /// means all addresses of both.
    pub host_ip: Option<IpAddr>,
}

/// The node's end of a published port.
impl From<&IngressPort> for HostPort {
    fn from(port: &IngressPort) -> Self {
        Self {
            protocol: port.protocol,
            container_port: port.container_port,
            published_port: port.published_port,
            host_ip: port.host_ip,
        }
    }
}

impl HostPort {
    /// Returns whether the port has a number, and an address that other hosts can reach.
    pub fn is_external(&self) -> bool {
        self.published_port != 0 && self.host_ip.is_none_or(|address| !address.is_loopback())
    }

    /// Creates a TCP port on all addresses.
    pub const fn tcp(published_port: u16, container_port: u16) -> Self {
        Self {
            protocol: Protocol::Tcp,
            container_port,
            published_port,
            host_ip: None,
        }
    }
}

/// Returns whether two listen addresses overlap, so that publishing the same port on both would conflict.
/// `None` stands for all addresses of both IP families.
pub fn addresses_overlap(one: Option<IpAddr>, other: Option<IpAddr>) -> bool {
    let (Some(one), Some(other)) = (one, other) else {
        return true;
    };
    let has_wildcard = one.is_unspecified() || other.is_unspecified();
    let is_same_family = one.is_ipv4() == other.is_ipv4();
    one == other || (has_wildcard && is_same_family)
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::addresses_overlap;

    #[test]
    fn wildcard_addresses_overlap_within_their_family() {
        let parse_ip = |text: &str| (!text.is_empty()).then(|| text.parse::<IpAddr>().unwrap());
        for (one, other, expected) in [
            ("", "", true),
            ("", "::1", true),
            ("0.0.0.0", "", true),
            ("0.0.0.0", "10.0.0.1", true),
            ("10.0.0.1", "10.0.0.1", true),
            ("10.0.0.1", "10.0.0.2", false),
            ("0.0.0.0", "::", false),
            ("0.0.0.0", "2001:db8::1", false),
            ("::", "2001:db8::1", true),
            ("::", "127.0.0.1", false),
        ] {
            assert_eq!(
                addresses_overlap(parse_ip(one), parse_ip(other)),
                expected,
                "{one:?} and {other:?}"
            );
            assert_eq!(
                addresses_overlap(parse_ip(other), parse_ip(one)),
                expected,
                "{other:?} and {one:?}"
            );
        }
    }
}
