//! Conntrack zones, which separate the TCP connections that reach a task through different nodes.
//!
//! A client may use one source port for connections to two nodes. After DNAT to the same task, both have the same
//! addresses and ports. The task's node therefore tracks the original direction of each in a zone of its ingress
//! node. Replies have no zone, so the kernel's NAT sees the clash and gives the second connection another port.
//!
//! ```text
//! client:5000 -> h1:8100 -- zone 1 --> client:5000  -> task:80
//! client:5000 -> h3:8100 -- zone 3 --> client:41873 -> task:80
//! ```
//!
//! A connection that is older than these rules has its entry in the default zone. In its node's zone it would clash
//! with that entry and lose its port. So a packet that starts an entry without a SYN is dropped, and its connection
//! is added to `@unzoned`. The retransmission and all later packets then stay in the default zone.

use super::chains::icmp;
use crate::network::model::ConntrackZones;
use crate::network::model::addressing::IpFamily;
use crate::network::model::naming::{ENCRYPTED_DEVICE, VXLAN_DEVICE};
use crate::network::model::nft::{ChainHook, NftChain, NftRule, Ruleset, SetType};

/// The connections in the default zone, by ingress node, client and task.
const UNZONED: SetType = SetType::cache("ether_addr . address . inet_service . address . inet_service");

/// Runs before conntrack.
const HOOK: ChainHook = ChainHook {
    kind: "filter",
    hook: "prerouting",
    priority: -295,
};

/// Sets the zone to the last two bytes of the sender's MAC address, which are its overlay number.
const SET_ZONE: &str = "ct original zone set @ll,80,16";

impl Ruleset {
    /// Tracks outside TCP connections in a zone for each ingress node, if the kernel supports that.
    #[must_use]
    pub fn with_zones(mut self, support: ConntrackZones) -> Self {
        if support == ConntrackZones::Missing {
            return self;
        }
        let (ip, icmp) = (self.family.nft_keyword(), icmp(self.family));
        let key = format!("ether saddr . {ip} saddr . tcp sport . {ip} daddr . tcp dport");
        // The raw offset is that of the protocol number in the quoted IP header.
        let too_big_for_tcp = match self.family {
            IpFamily::V4 => "destination-unreachable @th,136,8 6",
            IpFamily::V6 => "packet-too-big @th,112,8 6",
        };
        let dispatch = vec![
            "iifname != \"shl*\" accept".to_owned(),
            format!("iifname != \"{VXLAN_DEVICE}\" iifname != \"{ENCRYPTED_DEVICE}\" accept"),
            format!("meta l4proto tcp {ip} saddr != @subnets goto zone-tcp"),
            format!("{icmp} type {too_big_for_tcp} {SET_ZONE}"),
        ];
        let tcp = vec![
            format!("tcp flags & (syn | ack) == syn delete @unzoned {{ {key} }}"),
            format!("{key} @unzoned update @unzoned {{ {key} }} accept"),
            SET_ZONE.to_owned(),
        ];
        self.add_set("unzoned", UNZONED, std::iter::empty::<String>());
        self.chains
            .insert("zone".to_owned(), NftChain::new(Some(HOOK), dispatch));
        self.chains
            .insert("zone-tcp".to_owned(), NftChain::new(None, tcp));
        let unzone =
            format!("ct state new tcp flags & syn == 0 ct original zone != 0 add @unzoned {{ {key} }} drop");
        for name in ["tunnel", "sealed-tunnel"] {
            if let Some(chain) = self.chains.get_mut(name) {
                chain.rules.push(NftRule(unzone.clone()));
            }
        }
        self
    }
}
