//! Derives the MTUs of the tunnel and WireGuard devices from the MTU of the underlay.

use super::naming;

/// The underlay MTU that is assumed while the real one is unknown, in bytes.
pub(crate) const DEFAULT_UNDERLAY_MTU: u32 = 1_500;
/// WireGuard pads packets to a multiple of this many bytes.
const WIREGUARD_PADDING: u32 = 16;
/// Lower bound for the tunnel MTU. RFC 791 requires IPv4 hosts to accept 576 bytes.
const MIN_IPV4_MTU: u32 = 576;
/// The minimum MTU of IPv6 (RFC 8200). A device with a smaller MTU has no IPv6.
pub const MIN_IPV6_MTU: u32 = 1_280;

/// Returns the MTU of the plain tunnel. An `underlay_mtu` of zero means unknown.
pub fn tunnel_mtu(underlay_mtu: u32) -> u32 {
    let underlay = if underlay_mtu == 0 {
        DEFAULT_UNDERLAY_MTU
    } else {
        underlay_mtu
    };
    underlay.saturating_sub(naming::VXLAN_OVERHEAD).max(MIN_IPV4_MTU)
}

/// Returns the MTU of the WireGuard device.
pub fn wireguard_mtu(underlay_mtu: u32) -> u32 {
    let unpadded = tunnel_mtu(underlay_mtu) + naming::VXLAN_OVERHEAD - naming::WIREGUARD_OVERHEAD;
    // Round down, because WireGuard pads packets before it encrypts them.
    unpadded / WIREGUARD_PADDING * WIREGUARD_PADDING
}

/// Returns the MTU of the encrypted tunnel, given that of the plain tunnel.
pub fn encrypted_mtu(plain_mtu: u32) -> u32 {
    wireguard_mtu(plain_mtu + naming::VXLAN_OVERHEAD) - naming::VXLAN_OVERHEAD
}
