//! By what the agent tells its own devices, routes, rules and tables from everybody else's, and where the numbers of a
//! node come from. Whatever is not named here is never touched.

use shoal_proto::id::NetworkId;
pub use shoal_proto::overlay::DEVICE_PREFIX;
use shoal_proto::overlay::OverlayNumber;

use super::model::Lane;

/// The device that joins the nodes: one a node, whatever the number of networks.
pub const DEVICE: &str = "shlvx";
/// The same for encrypted networks. It runs over the WireGuard device.
pub const SEALED_DEVICE: &str = "shlvxe";
/// The WireGuard device.
pub const WIREGUARD_DEVICE: &str = "shlwg";
/// Our table of nftables, of the family `ip`.
pub const TABLE: &str = "shoal";
/// For how long the kernel remembers a connection to a task once it is over: a name in our table.
pub const BRIEF: &str = "brief";
/// Who made a route or a rule: a number that `/etc/iproute2/rt_protos` gives to nobody.
pub const ROUTE_PROTOCOL: u8 = 171;
/// Our routing tables are this plus the number of the node that they lead to.
pub const ROUTING_TABLES: u32 = 0x5348_0000;
/// The same through the sealed tunnel.
const SEALED_ROUTING_TABLES: u32 = 0x5348_8000;
/// Preferences of our rules, in their order: before the main table, after what VPNs use.
pub const RULES: std::ops::RangeInclusive<u32> = RULE_UNMARKED..=RULE_END;
/// Packets without a mark of ours leave: nearly all of a host's.
pub const RULE_UNMARKED: u32 = 17_900;
/// Packets from our bridges go on to `RULE_OPEN`, those of encrypted networks to `RULE_SEALED`.
pub const RULE_ENTER: u32 = 17_901;
/// All others leave.
pub const RULE_LEAVE: u32 = 17_902;
/// Where the part of networks that are not encrypted begins.
pub const RULE_OPEN: u32 = 17_903;
/// One for each node: its mark leads to its table.
pub const RULE_OPEN_NODE: u32 = 17_904;
/// That part ends here.
pub const RULE_OPEN_LEAVE: u32 = 17_905;
/// Where the part of encrypted networks begins.
pub const RULE_SEALED: u32 = 17_906;
/// As `RULE_OPEN_NODE`, through the sealed tunnel.
pub const RULE_SEALED_NODE: u32 = 17_907;
/// Where packets leave to.
pub const RULE_END: u32 = 17_908;
/// From which the node asks for tasks on its bridges in IPv6. The kernel would make an address of its own for that, and
/// look for others with the same for a second or two.
pub const ASKING: std::net::Ipv6Addr = std::net::Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0x5348);
/// Set in every mark that Shoal writes, so that none equals a small mark of another program.
pub const MARK_FLAG: u32 = 0x8000_0000;
/// The bits that hold the number of the node through which a connection entered, least significant first. They avoid
/// the bits of Tailscale (`0xff0000`), kube-proxy (`0xc000`) and wg-quick (`0xca6c`). Numbers below 128 fit the top byte.
const MARK_NUMBER_BITS: [u32; 15] = [24, 25, 26, 27, 28, 29, 30, 0, 1, 4, 7, 12, 8, 10, 13];
/// All bits of a mark that Shoal uses. Marks never leave the node.
pub const MARK_MASK: u32 = 0xff00_3593;
/// The bits in which release 0.1.0 stored the node number.
pub const LEGACY_MARK_MASK: u32 = 0x7fff_0000;
/// What VXLAN over IPv4 adds to a packet: outer Ethernet, IP, UDP and VXLAN headers.
pub const ENCAPSULATION: u32 = 50;
/// What WireGuard over IPv4 adds to a packet: outer IP and UDP headers, its own header and the seal.
pub const SEALING: u32 = 60;

/// The mark of connections that entered through the node with this overlay number.
#[must_use]
pub fn mark(number: OverlayNumber) -> u32 {
    let number = u32::from(number.get());
    let bits = MARK_NUMBER_BITS.iter().enumerate();
    bits.fold(MARK_FLAG, |mark, (from, to)| {
        mark | (((number >> from) & 1) << to)
    })
}

/// Converts a mark written by release 0.1.0. Returns `None` for any other mark.
#[must_use]
pub fn upgraded_mark(legacy: u32) -> Option<u32> {
    let number = u16::try_from(legacy >> 16)
        .ok()
        .filter(|_| legacy & !LEGACY_MARK_MASK == 0)?;
    OverlayNumber::new(number).ok().map(mark)
}

/// The routing table that leads to the node with this overlay number through that tunnel.
#[must_use]
pub fn routing_table(lane: Lane, number: OverlayNumber) -> u32 {
    let first = match lane {
        Lane::Open => ROUTING_TABLES,
        Lane::Sealed => SEALED_ROUTING_TABLES,
    };
    first + u32::from(number.get())
}

/// Name of the bridge of a network on every node: at most 15 characters, as the kernel wants it.
#[must_use]
pub fn bridge(network: NetworkId) -> String {
    const DIGITS: &[u8; 32] = b"0123456789abcdefghijklmnopqrstuv";
    let digest = fnv(&network.to_string());
    let digits = (0..12).map(|place| char::from(DIGITS[(digest >> (place * 5) & 31) as usize]));
    DEVICE_PREFIX.chars().chain(digits).collect()
}

/// A device's address as people and `nft` write it.
#[must_use]
pub fn mac_text(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// FNV-1a, 64 bits: short names for long things. Not for secrets.
#[must_use]
pub fn fnv(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::NetworkId;
    use shoal_proto::overlay::{OVERLAY_NUMBER_MAX, OverlayNumber};
    use shoal_proto::time::Timestamp;

    use super::{DEVICE, MARK_MASK, bridge, mark};

    #[test]
    fn names_of_bridges_fit_the_kernel_and_differ() {
        let name = |n| bridge(NetworkId::new(Timestamp::from_ms(n), 0));
        assert_eq!(name(1).len(), 15);
        assert!(name(1) != name(2) && name(1) != DEVICE);
    }

    #[test]
    fn every_number_has_a_mark_of_its_own() {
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
}
