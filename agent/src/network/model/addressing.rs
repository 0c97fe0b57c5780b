//! IP families, and the mapping of cluster addresses into each.
//!
//! The cluster allocates and distributes only IPv4 addresses. An IPv6 address is derived by embedding the
//! IPv4 address in the cluster's prefix.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use shoal_proto::net::ipv6_prefix::Ipv6Prefix;
use shoal_proto::net::subnet::Subnet;

/// An IP address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum IpFamily {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl IpFamily {
    /// Both families.
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// Returns the family of an address.
    #[must_use]
    pub const fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    /// Returns the `nft` keyword for the family's tables and packet header.
    #[must_use]
    pub const fn nft_keyword(self) -> &'static str {
        match self {
            Self::V4 => "ip",
            Self::V6 => "ip6",
        }
    }

    /// Returns the `nft` type of the family's addresses.
    #[must_use]
    pub const fn address_type(self) -> &'static str {
        match self {
            Self::V4 => "ipv4_addr",
            Self::V6 => "ipv6_addr",
        }
    }

    /// Returns the loopback range in `nft` syntax.
    #[must_use]
    pub const fn loopback(self) -> &'static str {
        match self {
            Self::V4 => "127.0.0.0/8",
            Self::V6 => "::1",
        }
    }

    /// Returns the prefix that contains all addresses, as used by a default route.
    #[must_use]
    pub const fn default_prefix(self) -> Cidr {
        let first = match self {
            Self::V4 => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            Self::V6 => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        };
        Cidr { first, prefix_len: 0 }
    }
}

/// Maps the cluster's IPv4 addresses into one family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FamilyAddressing {
    /// Addresses are used as allocated.
    V4,
    /// Addresses are embedded in this prefix.
    V6(Ipv6Prefix),
}

impl FamilyAddressing {
    /// Returns the target family.
    #[must_use]
    pub const fn family(self) -> IpFamily {
        match self {
            Self::V4 => IpFamily::V4,
            Self::V6(_) => IpFamily::V6,
        }
    }

    /// Maps an address into this family.
    #[must_use]
    pub fn address(self, of: Ipv4Addr) -> IpAddr {
        match self {
            Self::V4 => of.into(),
            Self::V6(prefix) => prefix.address(of).into(),
        }
    }

    /// Maps a subnet into this family.
    #[must_use]
    pub fn block(self, of: Subnet) -> Cidr {
        match self {
            Self::V4 => Cidr {
                first: of.first().into(),
                prefix_len: of.prefix(),
            },
            Self::V6(prefix) => {
                let (first, prefix_len) = prefix.range(of);
                let first = first.into();
                Cidr { first, prefix_len }
            }
        }
    }

    /// Maps an address to a host prefix (`/32` or `/128`) in this family.
    #[must_use]
    pub fn host_prefix(self, of: Ipv4Addr) -> Cidr {
        self.block(Subnet::containing(of, 32).expect("32 is a valid prefix length"))
    }
}

/// An IPv4 or IPv6 prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cidr {
    /// The network address.
    pub first: IpAddr,
    /// The prefix length.
    pub prefix_len: u8,
}

impl Cidr {
    /// Returns whether the prefix contains the address.
    #[must_use]
    pub fn contains(self, address: IpAddr) -> bool {
        let beyond = |bits: u8| u32::from(bits.saturating_sub(self.prefix_len));
        match (self.first, address) {
            (IpAddr::V4(first), IpAddr::V4(address)) => {
                let differ = first.to_bits() ^ address.to_bits();
                differ.checked_shr(beyond(32)).unwrap_or_default() == 0
            }
            (IpAddr::V6(first), IpAddr::V6(address)) => {
                let differ = first.to_bits() ^ address.to_bits();
                differ.checked_shr(beyond(128)).unwrap_or_default() == 0
            }
            _ => false,
        }
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.first, self.prefix_len)
    }
}

#[cfg(test)]
mod tests {
    use super::{FamilyAddressing, IpFamily};

    #[test]
    fn prefix_contains_only_its_own_addresses() {
        let prefix = "fd12:3456:789a::/96".parse().unwrap();
        let subnet = "10.1.0.0/24".parse().unwrap();
        for addressing in [FamilyAddressing::V4, FamilyAddressing::V6(prefix)] {
            let block = addressing.block(subnet);
            let inside = addressing.address([10, 1, 0, 255].into());
            let beyond = addressing.address([10, 1, 1, 0].into());
            assert!(block.contains(inside) && !block.contains(beyond), "{block}");
            assert!(addressing.host_prefix([10, 1, 0, 255].into()).contains(inside));
            for family in IpFamily::ALL {
                assert_eq!(
                    family.default_prefix().contains(inside),
                    family == addressing.family()
                );
            }
        }
        assert_eq!(
            FamilyAddressing::V6(prefix).block(subnet).to_string(),
            "fd12:3456:789a::a01:0/120"
        );
    }
}
