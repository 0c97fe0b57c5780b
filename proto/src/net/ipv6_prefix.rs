//! The cluster's IPv6 prefix.
//!
//! Each cluster has a /96, and every IPv6 address is that prefix followed by an IPv4 address. IPv6 addresses
//! are therefore derived, and need no allocation or storage.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::Ipv6Net;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::id::ClusterId;
use crate::net::subnet::Subnet;

/// The length of a cluster's IPv6 prefix, in bits.
pub const PREFIX_BITS: u8 = 96;

/// The length of the global ID, which follows the first byte of a unique local address (RFC 4193).
const GLOBAL_ID_BYTES: usize = 5;

/// An IPv6 /96 prefix. The last 32 bits of each address embed an IPv4 address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Ipv6Prefix(Ipv6Addr);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a valid cluster IPv6 prefix: expected one such as fd12:3456:789a::/96")]
pub struct InvalidPrefix(String);

impl Ipv6Prefix {
    /// Returns a cluster's prefix: a unique local prefix (RFC 4193) with a 40-bit global ID derived from the
    /// cluster ID.
    pub fn of_cluster(cluster: ClusterId) -> Self {
        let digest = Sha256::digest(format!("shoal ipv6 {cluster}"));
        let mut bytes = [0; 16];
        bytes[0] = 0xfd;
        bytes[1..=GLOBAL_ID_BYTES].copy_from_slice(&digest[..GLOBAL_ID_BYTES]);
        Self(bytes.into())
    }

    /// Returns the IPv6 address that embeds an IPv4 address.
    pub fn address(self, ipv4: Ipv4Addr) -> Ipv6Addr {
        self.0 | ipv4.to_ipv6_compatible()
    }

    /// Returns the IPv4 address embedded in `address`, or `None` if `address` is outside the prefix.
    pub fn embedded_ipv4(self, address: Ipv6Addr) -> Option<Ipv4Addr> {
        let [.., a, b, c, d] = address.octets();
        let ipv4 = Ipv4Addr::new(a, b, c, d);
        (self.address(ipv4) == address).then_some(ipv4)
    }

    /// Returns the IPv6 range that corresponds to an IPv4 subnet, as its first address and prefix length.
    pub fn range(self, ipv4: Subnet) -> (Ipv6Addr, u8) {
        (self.address(ipv4.first()), PREFIX_BITS + ipv4.prefix())
    }
}

impl fmt::Display for Ipv6Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{PREFIX_BITS}", self.0)
    }
}

impl FromStr for Ipv6Prefix {
    type Err = InvalidPrefix;

    fn from_str(text: &str) -> Result<Self, InvalidPrefix> {
        match text.parse::<Ipv6Net>() {
            Ok(net) if net.prefix_len() == PREFIX_BITS && net == net.trunc() => Ok(Self(net.addr())),
            _ => Err(InvalidPrefix(text.to_owned())),
        }
    }
}

impl TryFrom<String> for Ipv6Prefix {
    type Error = InvalidPrefix;

    fn try_from(text: String) -> Result<Self, InvalidPrefix> {
        text.parse()
    }
}

impl From<Ipv6Prefix> for String {
    fn from(prefix: Ipv6Prefix) -> Self {
        prefix.to_string()
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::Ipv6Prefix;
    use crate::id::ClusterId;
    use crate::net::subnet::Subnet;
    use crate::time::Timestamp;

    #[test]
    fn each_cluster_has_a_distinct_unique_local_prefix() {
        let [one, other] = [1, 2].map(|seed| Ipv6Prefix::of_cluster(ClusterId::new(Timestamp::ZERO, seed)));
        assert_ne!(one, other);
        assert!(one.to_string().starts_with("fd"), "{one}");
        assert_eq!(one.to_string().parse(), Ok(one));
    }

    #[test]
    fn maps_between_ipv4_and_ipv6() {
        let prefix: Ipv6Prefix = "fd12:3456:789a::/96".parse().expect("valid prefix");
        let address: Ipv6Addr = "fd12:3456:789a::a01:2".parse().expect("valid address");
        assert_eq!(prefix.address(Ipv4Addr::new(10, 1, 0, 2)), address);
        assert_eq!(prefix.embedded_ipv4(address), Some(Ipv4Addr::new(10, 1, 0, 2)));
        assert_eq!(prefix.embedded_ipv4(Ipv6Addr::LOCALHOST), None);
        let subnet: Subnet = "10.1.0.0/24".parse().expect("valid subnet");
        let first: Ipv6Addr = "fd12:3456:789a::a01:0".parse().expect("valid address");
        assert_eq!(prefix.range(subnet), (first, 120));
    }

    #[test]
    fn parse_error_quotes_the_input() {
        for text in ["", "fd12::/64", "fd12::1/96", "10.1.0.0/24", "fd12::"] {
            let error = text
                .parse::<Ipv6Prefix>()
                .expect_err("invalid prefix")
                .to_string();
            assert!(error.contains(text), "{error}");
        }
    }
}
