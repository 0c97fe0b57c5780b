//! Conntrack zones, which separate clashing TCP connections that reach a task through different nodes.
//!
//! A client may use one source port for connections to two nodes. After DNAT to the same task, both have the same
//! addresses and ports. The task's node recognises the second by its SYN, which matches a conntrack entry with the
//! mark of another ingress node. It drops that SYN and adds the connection to `@zoned`. From the retransmission on,
//! the client's packets are tracked in a zone of their ingress node. Replies have no zone, so the kernel's NAT sees
//! the clash and gives the connection another port.
//!
//! ```text
//! client:5000 -> h1:8100 -- default zone --> client:5000  -> task:80
//! client:5000 -> h3:8100 -- zone 3       --> client:41873 -> task:80
//! ```
//!
//! A zone for every connection would save the retransmission, which takes a second. But a connection breaks when its
//! zone changes, as it would when the agent is upgraded or downgraded, or a floating address moves to another node.
//!
//! A connection in such a zone does not receive ICMP errors such as "packet too big". Every packet from a client
//! updates its connection's mark, so a flow can move to another ingress node, as it does behind a UDP load balancer.

use crate::network::model::ConntrackZones;
use crate::network::model::naming::{MARK_FLAG, MARK_MASK, VXLAN_DEVICE};
use crate::network::model::nft::{ChainHook, NftChain, NftRule, Ruleset, SetType};

/// The connections that have a zone, by ingress node, client and task.
const ZONED: SetType = SetType::cache("ether_addr . address . inet_service . address . inet_service");
/// Each peer's connection mark with its MAC address.
const MARKS: SetType = SetType::set("mark . ether_addr");

/// Runs before conntrack.
const HOOK: ChainHook = ChainHook {
    kind: "filter",
    hook: "prerouting",
    priority: -295,
};

/// Sets the zone to the last two bytes of the sender's MAC address, which are its overlay number.
const SET_ZONE: &str = "ct original zone set @ll,80,16";
/// Matches a connection that is opening or closing. Conntrack keeps those for at most two minutes.
const IS_TRANSIENT: &str = "ct expiration < 150s";
/// The time for which `@zoned` keeps such a connection.
const TRANSIENT_TIMEOUT: &str = "timeout 10m";

impl Ruleset {
    /// Moves a TCP connection that clashes with another into a zone of its ingress node, if the kernel supports that.
    #[must_use]
    pub fn with_zones(mut self, support: ConntrackZones) -> Self {
        if support == ConntrackZones::Missing {
            return self;
        }
        let entries = self.sets["entries"].elements.iter();
        let marks = entries.filter_map(|(mac, mark)| Some(format!("{} . {mac}", mark.as_ref()?)));
        let marks: Vec<String> = marks.collect();
        self.add_set("marks", MARKS, marks);
        self.add_set("zoned", ZONED, std::iter::empty::<String>());

        let ip = self.family.nft_keyword();
        let key = format!("ether saddr . {ip} saddr . tcp sport . {ip} daddr . tcp dport");
        // The wildcard also matches the encrypted tunnel.
        let zone = format!("iifname \"{VXLAN_DEVICE}*\" {key} @zoned update @zoned {{ {key} }} {SET_ZONE}");
        let is_clash =
            format!("tcp flags & (syn | ack) == syn ct mark & {MARK_MASK:#x} . ether saddr != @marks");
        let transient = format!("@zoned {{ {key} {TRANSIENT_TIMEOUT} }}");
        let clash = vec![
            format!("{is_clash} add {transient} drop"),
            format!("ct original zone != 0 {IS_TRANSIENT} update {transient}"),
        ];
        self.chains.extend([
            ("zone".to_owned(), NftChain::new(Some(HOOK), vec![zone])),
            ("clash".to_owned(), NftChain::new(None, clash)),
        ]);
        // The check comes first, because the tunnels' other rules overwrite the mark.
        let check = format!("meta l4proto tcp ct mark & {MARK_FLAG:#x} != 0 jump clash");
        for name in ["tunnel", "sealed-tunnel"] {
            if let Some(chain) = self.chains.get_mut(name) {
                chain.rules.insert(0, NftRule(check.clone()));
            }
        }
        self
    }
}
