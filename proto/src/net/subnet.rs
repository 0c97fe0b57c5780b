//! IPv4 subnets such as `10.1.0.0/24`, and arithmetic on them. Subnet allocation is in the manager.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

/// An IPv4 subnet in CIDR form. Its host bits are zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "(u32, u8)", into = "(u32, u8)")]
pub struct Subnet(Ipv4Net);

/// A failure to parse or construct a subnet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSubnet {
    /// The input is not in IPv4 CIDR notation.
    #[error("{0:?} is not an IPv4 subnet: expected one such as 10.1.0.0/24")]
    Syntax(String),
    /// The prefix length exceeds 32.
    #[error("invalid IPv4 prefix length /{0}: expected 0 to 32")]
    Prefix(u8),
    #[error("{given} has host bits set: use {subnet_of_address}")]
    HostBitsSet {
        /// The input.
        given: String,
        subnet_of_address: Subnet,
    },
}

impl Subnet {
    /// Creates the subnet with network address `first`.
    ///
    /// Fails if `prefix` exceeds 32 or `first` has host bits set.
    pub fn new(first: Ipv4Addr, prefix: u8) -> Result<Self, InvalidSubnet> {
        let containing = Self::containing(first, prefix)?;
        if containing.first() == first {
            return Ok(containing);
        }
        Err(InvalidSubnet::HostBitsSet {
            given: format!("{first}/{prefix}"),
            subnet_of_address: containing,
        })
    }

    /// Returns the subnet with prefix length `prefix` that contains `address`.
    ///
    /// Fails if `prefix` exceeds 32.
    pub fn containing(address: Ipv4Addr, prefix: u8) -> Result<Self, InvalidSubnet> {
        let net = Ipv4Net::new(address, prefix).map_err(|_| InvalidSubnet::Prefix(prefix))?;
        Ok(Self(net.trunc()))
    }

    /// Returns the network address.
    pub const fn first(self) -> Ipv4Addr {
        self.0.addr()
    }

    /// Returns the last (broadcast) address.
    pub fn last(self) -> Ipv4Addr {
        self.0.broadcast()
    }

    pub const fn prefix(self) -> u8 {
        self.0.prefix_len()
    }

    /// Returns the number of addresses, including the network and broadcast addresses.
    pub const fn size(self) -> u64 {
        1 << (32 - self.prefix())
    }

    /// Returns the address at the given offset from the network address, or `None` if it is outside the
    /// subnet.
    pub fn nth(self, index: u64) -> Option<Ipv4Addr> {
        if index >= self.size() {
            return None;
        }
        let offset = u32::try_from(index).ok()?;
        Some(Ipv4Addr::from_bits(self.first().to_bits() + offset))
    }

    /// Returns the offset of `address` from the network address, or `None` if it is outside the subnet.
    pub fn offset_of(self, address: Ipv4Addr) -> Option<u64> {
        self.contains(address)
            .then(|| u64::from(address.to_bits() - self.first().to_bits()))
    }

    pub fn contains(self, address: Ipv4Addr) -> bool {
        self.0.contains(&address)
    }

    /// Returns whether the two subnets share any address.
    pub fn overlaps(self, other: Self) -> bool {
        self.contains(other.first()) || other.contains(self.first())
    }

    /// Returns the number of subnets with prefix length `prefix` that fit in this one. It is zero if this
    /// subnet is smaller.
    pub fn subnet_count(self, prefix: u8) -> u64 {
        match prefix.checked_sub(self.prefix()) {
            Some(bits) if prefix <= 32 => 1 << bits,
            _ => 0,
        }
    }

    /// Splits this subnet into subnets with prefix length `prefix` and returns the one at the given index, or
    /// `None` if the index is out of range.
    pub fn nth_subnet(self, prefix: u8, index: u64) -> Option<Self> {
        if index >= self.subnet_count(prefix) {
            return None;
        }
        Self::containing(self.nth(index << (32 - prefix))?, prefix).ok()
    }
}

impl FromStr for Subnet {
    type Err = InvalidSubnet;
    fn from_str(text: &str) -> Result<Self, InvalidSubnet> {
        // The parser of `ipnet` accepts leading zeros and has no separate error for a prefix above 32.
        let syntax_error = || InvalidSubnet::Syntax(text.to_owned());
        let (first, prefix) = text.split_once('/').ok_or_else(syntax_error)?;
        let first = first.parse().map_err(|_| syntax_error())?;
        Self::new(first, prefix.parse().map_err(|_| syntax_error())?)
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0.to_string())
    }
}

impl TryFrom<(u32, u8)> for Subnet {
    type Error = InvalidSubnet;
    fn try_from((first, prefix): (u32, u8)) -> Result<Self, InvalidSubnet> {
        Self::new(Ipv4Addr::from_bits(first), prefix)
    }
}

impl From<Subnet> for (u32, u8) {
    fn from(subnet: Subnet) -> Self {
        (subnet.first().to_bits(), subnet.prefix())
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::Subnet;

    fn subnet(text: &str) -> Subnet {
        text.parse().unwrap()
    }

    #[test]
    fn subnet_round_trips() {
        for text in ["0.0.0.0/0", "10.128.0.0/9", "10.1.2.3/32"] {
            assert_eq!(subnet(text).to_string(), text);
        }
    }

    #[test]
    fn parse_errors_show_the_expected_form() {
        for text in ["", "10.1.0.0", "10.1.0/24", "fd00::/64", "10.1.0.0/x"] {
            let error = text.parse::<Subnet>().unwrap_err().to_string();
            assert!(error.contains("expected one such as 10.1.0.0/24"), "{error}");
        }
        let error = "10.1.0.9/24".parse::<Subnet>().unwrap_err().to_string();
        assert_eq!(error, "10.1.0.9/24 has host bits set: use 10.1.0.0/24");
        let error = "10.1.0.0/33".parse::<Subnet>().unwrap_err().to_string();
        assert_eq!(error, "invalid IPv4 prefix length /33: expected 0 to 32");
    }

    #[test]
    fn subnets_overlap_where_one_holds_the_other() {
        for (first, second, expected) in [
            ("10.0.0.0/8", "10.1.2.0/24", true),
            ("10.1.2.0/24", "10.0.0.0/8", true),
            ("10.1.0.0/16", "10.1.2.0/24", true),
            ("0.0.0.0/0", "10.2.0.0/16", true),
            ("10.2.0.0/16", "10.2.0.0/16", true),
            ("10.1.0.0/16", "10.2.0.0/16", false),
            ("10.2.0.0/16", "10.1.2.0/24", false),
        ] {
            assert_eq!(
                subnet(first).overlaps(subnet(second)),
                expected,
                "{first} and {second}"
            );
        }
    }

    #[test]
    fn indexes_addresses_and_subnets_from_zero() {
        let net = subnet("10.1.0.0/24");
        assert_eq!(net.size(), 256);
        assert_eq!(net.nth(255), Some(net.last()));
        assert_eq!(net.nth(256), None);
        assert_eq!(net.offset_of(Ipv4Addr::new(10, 1, 0, 7)), Some(7));
        assert_eq!(net.offset_of(Ipv4Addr::new(10, 1, 1, 7)), None);
        assert_eq!(net.subnet_count(28), 16);
        assert_eq!(net.nth_subnet(28, 15), Some(subnet("10.1.0.240/28")));
        assert_eq!(net.nth_subnet(28, 16), None);
        assert_eq!((net.subnet_count(20), net.nth_subnet(20, 0)), (0, None));
        assert_eq!(subnet("0.0.0.0/0").size(), 1 << 32);
    }
}
