//! Names and numbers that identify Shoal's devices, routes, rules, tables and marks. The agent leaves all
//! other kernel objects alone.
//!
//! Each node has an *overlay number*, unique in the cluster. A connection that another node forwards to a
//! local task gets a *mark* that encodes that node's number. The routing rules below match the mark of the
//! replies, and select a routing table that leads back through that node.

use shoal_proto::id::NetworkId;
pub use shoal_proto::net::overlay::DEVICE_PREFIX;
use shoal_proto::net::overlay::OverlayNumber;

use super::TunnelKind;

/// The VXLAN device between nodes. Each node has one, shared by all unencrypted networks.
pub const VXLAN_DEVICE: &str = "shlvx";
/// The VXLAN device for encrypted networks. It runs over the WireGuard device.
pub const ENCRYPTED_DEVICE: &str = "shlvxe";
/// The WireGuard device.
pub const WIREGUARD_DEVICE: &str = "shlwg";
/// Name of the nftables table, in both the `ip` and `ip6` families.
pub const TABLE: &str = "shoal";
/// Name of the table that applies the host's input rules to published ports.
pub const GATE_TABLE: &str = "shoal-gate";
/// Name of the `ct timeout` object that expires closed connections to tasks quickly.
pub const CT_TIMEOUT_NAME: &str = "brief";
/// Port of the DNS server on each gateway. It is outside the kernel's ephemeral port range.
pub const DNS_PORT: u16 = 4_753;
/// Protocol number of managed routes and rules. It is unassigned in `/etc/iproute2/rt_protos`.
pub const ROUTE_PROTOCOL: u8 = 171;
/// Base id of the per-peer routing tables. The peer's overlay number is added to it.
pub const ROUTING_TABLES: u32 = 0x5348_0000;
/// Base id of the per-peer routing tables for the encrypted tunnel.
const ENCRYPTED_ROUTING_TABLES: u32 = 0x5348_8000;
/// Priority of the first policy routing rule. Unmarked packets, which are nearly all of a host's traffic, jump from
/// it to `RULE_END`.
///
/// The rules precede those of Tailscale, 5210 to 5270, which would send a reply straight to a client in the tailnet.
/// The jumps skip any foreign rule within the range, so it contains no round number.
pub const RULE_UNMARKED: u32 = 5_171;
/// Packets from a managed bridge jump to `RULE_PLAIN`, or to `RULE_ENCRYPTED` if the network is encrypted.
pub const RULE_ENTER: u32 = 5_172;
/// All other packets jump to `RULE_END`.
pub const RULE_LEAVE: u32 = 5_173;
/// Start of the rules for unencrypted networks.
pub const RULE_PLAIN: u32 = 5_174;
/// One rule per peer, which selects the peer's routing table by its mark.
pub const RULE_PLAIN_NODE: u32 = 5_175;
/// End of the rules for unencrypted networks. Jumps to `RULE_END`.
pub const RULE_PLAIN_LEAVE: u32 = 5_176;
/// Start of the rules for encrypted networks.
pub const RULE_ENCRYPTED: u32 = 5_177;
/// Like `RULE_PLAIN_NODE`, for the encrypted tunnel.
pub const RULE_ENCRYPTED_NODE: u32 = 5_178;
/// Jump target after all managed rules.
pub const RULE_END: u32 = 5_179;
/// Link-local address from which the node sends neighbour solicitations on its bridges. An address generated
/// by the kernel would be unusable for a second or two, during duplicate address detection.
pub const BRIDGE_LINK_LOCAL: std::net::Ipv6Addr = std::net::Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0x5348);
/// Set in every mark that Shoal writes, so that none equals a small mark of another program.
pub const MARK_FLAG: u32 = 0x8000_0000;
/// The bits that hold the number of the node through which a connection entered, least significant first.
/// They avoid the bits of Tailscale (`0xff0000`), kube-proxy (`0xc000`) and wg-quick (`0xca6c`). Numbers
/// below 128 fit the top byte.
const MARK_NUMBER_BITS: [u32; 15] = [24, 25, 26, 27, 28, 29, 30, 0, 1, 4, 7, 12, 8, 10, 13];
/// All bits of a mark that Shoal uses. Marks never leave the node.
pub const MARK_MASK: u32 = 0xff00_3593;
/// Overhead of VXLAN over IPv4, in bytes: the Ethernet, IP, UDP and VXLAN headers.
pub const VXLAN_OVERHEAD: u32 = 50;
/// Overhead of WireGuard over IPv4, in bytes: the IP, UDP and WireGuard headers and the authentication tag.
pub const WIREGUARD_OVERHEAD: u32 = 60;

/// Returns the mark for connections that entered through the node with this overlay number.
pub fn mark(number: OverlayNumber) -> u32 {
    let number = u32::from(number.get());
    let bits = MARK_NUMBER_BITS.iter().enumerate();
    bits.fold(MARK_FLAG, |mark, (from, to)| {
        mark | (((number >> from) & 1) << to)
    })
}

/// Returns the id of the routing table that leads to a peer through the given tunnel.
pub fn routing_table(tunnel_kind: TunnelKind, number: OverlayNumber) -> u32 {
    let first = match tunnel_kind {
        TunnelKind::Plain => ROUTING_TABLES,
        TunnelKind::Encrypted => ENCRYPTED_ROUTING_TABLES,
    };
    first + u32::from(number.get())
}

/// Returns the bridge name of a network, which is the same on every node and fits the kernel's limit of 15
/// characters.
pub fn bridge(network: NetworkId) -> String {
    const DIGITS: &[u8; 32] = b"0123456789abcdefghijklmnopqrstuv";
    let digest = fnv(&network.to_string());
    // Twelve base-32 digits of five bits each, after the three characters of the prefix.
    let digits = (0..12).map(|position| char::from(DIGITS[(digest >> (position * 5) & 31) as usize]));
    DEVICE_PREFIX.chars().chain(digits).collect()
}

/// Formats a MAC address as `nft` prints it.
pub fn mac_text(mac: [u8; 6]) -> String {
    // Each reconcile pass calls this for every peer, so it avoids `format!`.
    let digit = |nibble: u8| char::from(b"0123456789abcdef"[usize::from(nibble)]);
    let mut text = String::with_capacity(3 * mac.len());
    for byte in mac {
        text.extend([digit(byte >> 4), digit(byte & 0xf), ':']);
    }
    text.pop();
    text
}

/// Computes the 64-bit FNV-1a hash, used to derive short names. It is not cryptographic.
pub fn fnv(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::NetworkId;
    use shoal_proto::net::overlay::{OVERLAY_NUMBER_MAX, OverlayNumber};
    use shoal_proto::time::Timestamp;

    use super::{MARK_MASK, VXLAN_DEVICE, bridge, mark};

    #[test]
    fn bridge_names_are_short_and_distinct() {
        let name = |n| bridge(NetworkId::new(Timestamp::from_ms(n), 0));
        assert_eq!(name(1).len(), 15);
        assert!(name(1) != name(2) && name(1) != VXLAN_DEVICE);
    }

    #[test]
    fn marks_are_unique_and_avoid_foreign_bits() {
        let mark = |number| mark(OverlayNumber::new(number).expect("in range"));
        let marks: std::collections::BTreeSet<u32> = (1..=OVERLAY_NUMBER_MAX).map(mark).collect();
        assert_eq!(marks.len(), usize::from(OVERLAY_NUMBER_MAX));
        let (tailscale, kube_proxy, wg_quick) = (0x00ff_0000, 0xc000, 0xca6c);
        assert!(
            marks
                .iter()
                .all(|mark| mark & (tailscale | kube_proxy | wg_quick) == 0)
        );
        assert_eq!(mark(OVERLAY_NUMBER_MAX), MARK_MASK);
    }

    #[test]
    fn formats_a_mac_address() {
        assert_eq!(
            super::mac_text([0x02, 0, 0xab, 0x10, 0x9f, 0xff]),
            "02:00:ab:10:9f:ff"
        );
    }
}
