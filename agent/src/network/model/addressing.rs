//! IP families, and the mapping of cluster addresses into each.
//!
//! The cluster allocates and distributes only IPv4 addresses. An IPv6 address is derived by embedding the
//! IPv4 address in the cluster's prefix.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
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

    pub const fn from_address(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    /// Returns the `nft` keyword for the family's tables and packet header.
    pub const fn nft_keyword(self) -> &'static str {
        match self {
            Self::V4 => "ip",
            Self::V6 => "ip6",
        }
    }

    /// Returns the `nft` type of the family's addresses.
    pub const fn address_type(self) -> &'static str {
        match self {
            Self::V4 => "ipv4_addr",
            Self::V6 => "ipv6_addr",
        }
    }

    /// Returns the loopback range in `nft` syntax.
    pub const fn loopback(self) -> &'static str {
        match self {
            Self::V4 => "127.0.0.0/8",
            Self::V6 => "::1",
        }
    }

    /// Returns the prefix that contains all addresses, as used by a default route.
    pub fn default_prefix(self) -> IpNet {
        match self {
            Self::V4 => Ipv4Net::default().into(),
            Self::V6 => Ipv6Net::default().into(),
        }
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
    /// Returns the addressing for IPv4, followed by that for IPv6 if there is a prefix.
    pub fn all(prefix: Option<Ipv6Prefix>) -> impl Iterator<Item = Self> {
        [Self::V4].into_iter().chain(prefix.map(Self::V6))
    }

    pub const fn family(self) -> IpFamily {
        match self {
            Self::V4 => IpFamily::V4,
            Self::V6(_) => IpFamily::V6,
        }
    }

    /// Maps an address into this family.
    pub fn address(self, ipv4: Ipv4Addr) -> IpAddr {
        match self {
            Self::V4 => ipv4.into(),
            Self::V6(prefix) => prefix.address(ipv4).into(),
        }
    }

    /// Maps a subnet into this family.
    pub fn block(self, subnet: Subnet) -> IpNet {
        self.with_prefix(subnet.first(), subnet.prefix())
    }

    /// Maps an address and its IPv4 prefix length into this family.
    ///
    /// # Panics
    /// Panics if `prefix_len` exceeds 32.
    pub fn with_prefix(self, ipv4: Ipv4Addr, prefix_len: u8) -> IpNet {
        let host = self.host_prefix(ipv4);
        IpNet::new_assert(host.addr(), host.max_prefix_len() - 32 + prefix_len)
    }

    /// Maps an address to a host prefix (`/32` or `/128`) in this family.
    pub fn host_prefix(self, ipv4: Ipv4Addr) -> IpNet {
        self.address(ipv4).into()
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
            assert!(block.contains(&inside) && !block.contains(&beyond), "{block}");
            assert!(addressing.host_prefix([10, 1, 0, 255].into()).contains(&inside));
            for family in IpFamily::ALL {
                assert_eq!(
                    family.default_prefix().contains(&inside),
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
