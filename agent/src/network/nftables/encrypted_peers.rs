//! The rules of a node whose shared tunnel runs through WireGuard to some peers.
//!
//! Only the tunnel's FDB entry for such a peer differs: it names the peer's address inside WireGuard, and not its host.
//! Routes, marks and MTUs stay, so open connections survive a switch. A packet that no longer fits is fragmented inside
//! WireGuard, and new TCP connections get a smaller MSS to avoid that.

use shoal_proto::net::overlay::WIREGUARD_PORT;
use shoal_proto::net::probe::PROBE_PORT;

use crate::network::model::HostNetwork;
use crate::network::model::addressing::IpFamily;
use crate::network::model::mtu::{encrypted_mtu, tunnel_mtu};
use crate::network::model::naming::{VXLAN_DEVICE, WIREGUARD_DEVICE};
use crate::network::model::nft::{NftRule, Ruleset, SetType};
use crate::network::model::view::{self, View};

/// `@sealed_hosts`: the host addresses of those peers.
const SEALED_HOSTS: SetType = SetType::set("address");

impl Ruleset {
    /// Lets the tunnel pass through WireGuard, and drops its packets outside WireGuard in both directions.
    #[must_use]
    pub fn with_encrypted_peers(mut self, view: &View, local: &HostNetwork) -> Self {
        // WireGuard and the prober would send from the route's preferred address, and peers accept only the node's own.
        // NAT would miss a flow that began before this rule, and their steady packets keep such a flow alive.
        if let Some(own) = view
            .local_peer()
            .filter(|_| self.family == IpFamily::V4 && !local.behind_nat && view::uses_wireguard(view))
        {
            let (ports, host) = (format!("{{ {PROBE_PORT}, {WIREGUARD_PORT} }}"), own.host);
            self.prepend(
                "answer",
                format!("udp sport {ports} ip daddr @peers ip saddr != {host} ip saddr set {host}"),
            );
        }
        let peers = view.remote_peers().filter(|peer| view::encrypts_to(view, peer));
        let hosts = Vec::from_iter(peers.map(|peer| peer.host));
        let tunnel = format!("udp dport {}", view.overlay.port);
        // A peer may switch a moment before this node.
        if self.family == IpFamily::V4 && view.remote_peers().any(|peer| view::may_encrypt_to(view, peer)) {
            self.prepend("sealing", format!("{tunnel} accept"));
            self.prepend(
                "refuse",
                format!("{tunnel} iifname \"{WIREGUARD_DEVICE}\" accept"),
            );
        }
        if hosts.is_empty() {
            return self;
        }
        let headers_len = match self.family {
            IpFamily::V4 => 40,
            IpFamily::V6 => 60,
        };
        let mss = encrypted_mtu(tunnel_mtu(local.underlay_mtu)) - headers_len;
        // A SYN of a host process, such as the proxy, passes this hook only on the task's node.
        for direction in ["iifname", "oifname"] {
            let is_syn = "tcp flags & (syn | rst) == syn";
            self.prepend(
                "pass",
                format!("{is_syn} {direction} \"{VXLAN_DEVICE}\" tcp option maxseg size set {mss}"),
            );
        }
        if self.family == IpFamily::V4 {
            self.add_set("sealed_hosts", SEALED_HOSTS, hosts);
            self.prepend(
                "refuse",
                format!("{tunnel} iifname != \"{WIREGUARD_DEVICE}\" ip saddr @sealed_hosts drop"),
            );
            self.prepend("stray", format!("{tunnel} ip daddr @sealed_hosts drop"));
        }
        self
    }

    fn prepend(&mut self, chain: &str, rule: String) {
        if let Some(chain) = self.chains.get_mut(chain) {
            chain.rules.insert(0, NftRule(rule));
        }
    }
}
