//! Selects the pairs of nodes whose traffic is encrypted, whatever network it belongs to.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The pairs of nodes that exchange all overlay traffic through WireGuard. A greater value includes a lesser one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum EncryptedPairs {
    /// Those in which at least one host has a public address.
    Public,
    All,
}

impl EncryptedPairs {
    /// Returns whether this includes the hosts with these addresses.
    pub fn include(self, one: Ipv4Addr, other: Ipv4Addr) -> bool {
        self == Self::All || !(is_private(one) && is_private(other))
    }
}

/// Returns whether the internet does not route an address. 100.64.0.0/10 is the range of Tailscale and of carriers' NAT.
fn is_private(address: Ipv4Addr) -> bool {
    address.is_private() || address.is_loopback() || matches!(address.octets(), [100, 64..=127, ..])
}

impl fmt::Display for EncryptedPairs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Public => "public",
            Self::All => "all",
        })
    }
}

/// A text that names no [`EncryptedPairs`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected public or all")]
pub struct InvalidEncryptedPairs;

impl FromStr for EncryptedPairs {
    type Err = InvalidEncryptedPairs;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut values = [Self::Public, Self::All].into_iter();
        values
            .find(|value| value.to_string() == text)
            .ok_or(InvalidEncryptedPairs)
    }
}

#[cfg(test)]
mod tests {
    use super::EncryptedPairs;

    #[test]
    fn one_public_address_is_enough() {
        let private = "10.0.0.1".parse().unwrap();
        for (other, is_public) in [
            ("172.31.0.1", false),
            ("192.168.1.1", false),
            ("100.64.0.1", false),
            ("100.127.255.1", false),
            ("100.128.0.1", true),
            ("172.32.0.1", true),
            ("203.0.113.1", true),
        ] {
            let other = other.parse().unwrap();
            assert_eq!(
                EncryptedPairs::Public.include(private, other),
                is_public,
                "{other}"
            );
            assert_eq!(
                EncryptedPairs::Public.include(other, private),
                is_public,
                "{other}"
            );
            assert!(EncryptedPairs::All.include(private, other));
        }
    }
}
