//! Confines the ingress proxy's user, which may open TCP connections only to the routed ports of routed tasks.
//!
//! Only a connection's first packet is checked, so a draining task and the proxy's clients keep their connections.
//!
//! Other protocols cannot be dropped outright. A tunnel's outer packet still belongs to the socket that sent the inner
//! one, and the host may have tunnels of its own. They are dropped on the way to tasks and to the host itself. A
//! packet mark, which the user cannot set, distinguishes the kernel's VXLAN packets from ones that the user wrote.

use shoal_proto::net::overlay::ENCRYPTED_PORT;

use crate::network::model::addressing::IpFamily;
use crate::network::model::naming::{MARK_FLAG, VXLAN_DEVICE};
use crate::network::model::nft::{ChainHook, NftChain, NftRule, Ruleset, SetType};
use crate::network::model::routed;
use crate::network::model::view::View;

/// Includes the tasks that are not ready, because the proxy learns of a change after the kernel.
const ROUTED: SetType = SetType::set("address . inet_service");

/// Runs before DNAT, and before the host's own rules can change a mark.
const HOOK: ChainHook = ChainHook {
    kind: "filter",
    hook: "output",
    priority: -155,
};

impl Ruleset {
    /// Confines the user `uid` while the view has routes.
    #[must_use]
    pub fn with_proxy(mut self, view: &View, uid: Option<u32>) -> Self {
        let has_routes = view.services.values().any(|service| !service.routes.is_empty());
        let Some(uid) = uid.filter(|_| has_routes) else {
            return self;
        };
        // The proxy reaches tasks over IPv4 only.
        let family = self.family;
        self.add_set("routed", ROUTED, targets(view).filter(|_| family == IpFamily::V4));
        let ip = family.nft_keyword();
        let to_tunnel = format!("udp dport {{ {}, {ENCRYPTED_PORT} }}", view.overlay.port);
        let rules = vec![
            format!("tcp flags & (syn | ack) == syn {ip} daddr . tcp dport != @routed reject with tcp reset"),
            "meta l4proto tcp accept".to_owned(),
            format!("meta mark & {MARK_FLAG:#x} != 0 accept"),
            format!("{to_tunnel} drop"),
            "oifname \"shl*\" drop".to_owned(),
            "oifname \"lo\" drop".to_owned(),
        ];
        let enter = vec![format!("meta skuid {uid} goto from-proxy")];
        self.chains.extend([
            ("confine".to_owned(), NftChain::new(Some(HOOK), enter)),
            ("from-proxy".to_owned(), NftChain::new(None, rules)),
        ]);
        // The wildcard also matches the encrypted tunnel.
        let mark =
            format!("oifname \"{VXLAN_DEVICE}*\" meta skuid {uid} meta mark set meta mark | {MARK_FLAG:#x}");
        if let Some(seal) = self.chains.get_mut("seal") {
            seal.rules.push(NftRule(mark));
        }
        self
    }
}

fn targets(view: &View) -> impl Iterator<Item = String> {
    let tasks = view.endpoints.values().filter_map(|endpoint| {
        Some((
            routed::address(endpoint)?,
            routed::ports(view.services.get(&endpoint.service)?, endpoint),
        ))
    });
    tasks.flat_map(|(address, ports)| ports.into_iter().map(move |port| format!("{address} . {port}")))
}
