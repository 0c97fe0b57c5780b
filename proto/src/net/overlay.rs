//! Overlay network constants and node numbers.
//!
//! The managers assign each node a number. The node's overlay IP addresses and the MAC address of its VXLAN
//! device are derived from that number.

use std::fmt;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::net::subnet::Subnet;

/// The highest overlay number. Numbers are used in packet marks, where they have 15 bits.
pub const OVERLAY_NUMBER_MAX: u16 = 0x7fff;

/// The VXLAN network identifier (VNI) of the unencrypted tunnel between nodes.
pub const OVERLAY_VNI: u32 = 4_097;

/// The UDP port of the unencrypted tunnel. It avoids the standard VXLAN port (4789) and the next one, which
/// Swarm and other software use.
pub const OVERLAY_PORT: u16 = 4_788;

/// The VNI of the tunnel for encrypted networks, which runs inside WireGuard.
pub const ENCRYPTED_VNI: u32 = 4_098;

/// The UDP port of the tunnel for encrypted networks. Its packets leave a host only inside WireGuard.
pub const ENCRYPTED_PORT: u16 = 4_786;

/// The UDP port for WireGuard traffic between nodes.
pub const WIREGUARD_PORT: u16 = 4_787;

/// The maximum prefix length of an overlay subnet that has an address for every overlay number in its upper
/// half.
pub const ENCRYPTED_PREFIX_MAX: u8 = 16;

/// The name prefix of all the cluster's network devices on a host, including bridges that the Engine creates.
pub const DEVICE_PREFIX: &str = "shl";

/// Returns whether an interface serves containers or virtual machines, so that other hosts cannot reach its address.
pub fn is_container_interface(name: &str) -> bool {
    let prefixes = ["docker", "br-", "veth", DEVICE_PREFIX, "cni", "virbr"];
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

/// A node's number in the overlay, from 1 to [`OVERLAY_NUMBER_MAX`]. It is unique among current members and
/// fixed for as long as the node is a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u16", into = "u16")]
pub struct OverlayNumber(u16);

/// An overlay number that is out of range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid overlay number {0}: expected 1 to {OVERLAY_NUMBER_MAX}")]
pub struct InvalidOverlayNumber(pub u32);

impl OverlayNumber {
    /// Validates an overlay number.
    ///
    /// Fails if the number is out of range.
    pub fn new(number: u16) -> Result<Self, InvalidOverlayNumber> {
        match number {
            1..=OVERLAY_NUMBER_MAX => Ok(Self(number)),
            _ => Err(InvalidOverlayNumber(number.into())),
        }
    }

    /// Returns the number as an integer.
    pub const fn get(self) -> u16 {
        self.0
    }

    /// Returns the node's address in the overlay subnet, or `None` if the subnet is too small for this
    /// number.
    pub fn address_in(self, subnet: Subnet) -> Option<Ipv4Addr> {
        let address = subnet.nth(self.0.into())?;
        (address != subnet.last()).then_some(address)
    }

    /// Returns the node's address inside WireGuard. It has the same offset in the upper half of the subnet as
    /// the node's unencrypted address has in the lower half.
    ///
    /// Returns `None` if the prefix is longer than [`ENCRYPTED_PREFIX_MAX`], because the addresses of two
    /// nodes could then collide, and for the subnet's broadcast address.
    pub fn wireguard_address_in(self, subnet: Subnet) -> Option<Ipv4Addr> {
        if subnet.prefix() > ENCRYPTED_PREFIX_MAX {
            return None;
        }
        let address = subnet.nth(subnet.size() / 2 + u64::from(self.0))?;
        (address != subnet.last()).then_some(address)
    }

    /// Returns the locally administered MAC address of the node's VXLAN device. Every node derives the same
    /// value.
    pub const fn mac(self) -> [u8; 6] {
        let [high, low] = self.0.to_be_bytes();
        [0x02, 0x5e, 0x00, 0x00, high, low]
    }
}

impl TryFrom<u16> for OverlayNumber {
    type Error = InvalidOverlayNumber;
    fn try_from(number: u16) -> Result<Self, InvalidOverlayNumber> {
        Self::new(number)
    }
}

impl From<OverlayNumber> for u16 {
    fn from(number: OverlayNumber) -> Self {
        number.0
    }
}

impl fmt::Display for OverlayNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::{OVERLAY_NUMBER_MAX, OverlayNumber};

    #[test]
    fn derives_address_and_mac_from_the_number() {
        let number = OverlayNumber::new(0x0102).unwrap();
        let subnet = "10.255.0.0/16".parse().unwrap();
        assert_eq!(number.address_in(subnet), Some([10, 255, 1, 2].into()));
        assert_eq!(number.mac(), [0x02, 0x5e, 0, 0, 1, 2]);
    }

    #[test]
    fn number_beyond_the_subnet_has_no_address() {
        let subnet = "10.255.0.0/29".parse().unwrap();
        let address = |number| OverlayNumber::new(number).unwrap().address_in(subnet);
        assert_eq!(address(6), Some([10, 255, 0, 6].into()));
        assert_eq!((address(7), address(8)), (None, None));
    }

    #[test]
    fn wireguard_addresses_do_not_overlap_overlay_addresses() {
        let subnet = "10.255.0.0/16".parse().unwrap();
        let wireguard = |number| OverlayNumber::new(number).unwrap().wireguard_address_in(subnet);
        assert_eq!(wireguard(0x0102), Some([10, 255, 129, 2].into()));
        let last = OverlayNumber::new(OVERLAY_NUMBER_MAX).unwrap();
        assert!(last.address_in(subnet) < wireguard(1));
        assert_eq!(
            wireguard(OVERLAY_NUMBER_MAX - 1),
            Some([10, 255, 255, 254].into())
        );
        assert_eq!(wireguard(OVERLAY_NUMBER_MAX), None);
        let small = "10.255.0.0/17".parse().unwrap();
        assert_eq!(last.wireguard_address_in(small), None);
    }

    #[test]
    fn numbers_out_of_range_are_refused() {
        assert!(OverlayNumber::new(0).is_err());
        assert!(OverlayNumber::new(OVERLAY_NUMBER_MAX).is_ok());
        assert!(OverlayNumber::new(OVERLAY_NUMBER_MAX + 1).is_err());
    }
}
