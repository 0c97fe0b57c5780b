//! The static chains of Shoal's nftables table. They match against sets and maps that `ruleset` fills, so
//! they do not change as tasks come and go. They open only published ports.
//!
//! | hook | chain | purpose |
//! | --- | --- | --- |
//! | prerouting | `guard` | network isolation, and marks for the return path |
//! | prerouting (NAT) | `arrive` | DNS redirection, then load balancing |
//! | output (NAT) | `call` | load balancing for local processes |
//! | input | `refuse` | protects the tunnel ports, and rejects connections without a ready task |
//! | output | `answer` | drops ICMP redirects, and resets connections to lost tasks |
//! | forward | `pass` | clamps the TCP MSS, and resets connections to lost tasks |
//! | postrouting (NAT) | `leave` | masquerading |
//! | postrouting | `seal` | drops cleartext traffic of encrypted networks, and cluster traffic that has lost its route |
//!
//! In chain and set names, `sealed` means encrypted. `shl*` matches all of Shoal's devices.
//!
//! | set or map | contents |
//! | --- | --- |
//! | `@subnets`, `@sealed` | the subnets of the networks and the overlay; those of encrypted networks |
//! | `@own`, `@gateways` | each bridge with the subnet that its tasks may reach; with its gateway |
//! | `@closed` | the bridges of internal networks |
//! | `@answering` | task addresses that may reply but not open connections |
//! | `@by_hand`, `@resolvers` | each bridge with its standalone containers' addresses; their resolver |
//! | `@peers`, `@entries` | the other nodes' host addresses; their connection marks, by MAC address |
//! | `@peer_sources` | the addresses from which the other nodes' processes may connect; only for masquerading |
//! | `@lost` | the addresses of tasks that were given up on a node that is down |
//! | `@overlapping` | the addresses of ready tasks that share a slot, as an old and a new one do in an update |
//! | `@selves` | each load-balanced address of a local task, paired with itself |
//! | `@virtual`, `@balanced` | all virtual IPs; the DNAT chains of those with ready tasks |
//! | `@claimed`, `@open` | the same for published ports, with `_at` for ports bound to one address |
//!
//! The `leave` chain masquerades the source in these cases:
//!
//! | Connection | Reason |
//! | --- | --- |
//! | A task is balanced to itself | The task would reply to itself and bypass the reverse NAT. |
//! | From `127.0.0.1` | A task cannot reply to the host's loopback address. |
//! | From any address of another node, into a tunnel | The task may run on that host, which would keep the reply local. |
//! | From an encrypted network, into the plain tunnel | Addresses of encrypted networks must stay off that tunnel. |
//! | From a task to the outside | Cluster addresses are not routable there. |
//!
//! `127.0.0.1:8100` works because the agent sets `route_localnet` on its own devices. `guard` drops all packets from
//! those devices to `127.0.0.0/8`, so tasks cannot reach the host's loopback services.

use std::collections::BTreeMap;

use shoal_proto::net::overlay::{ENCRYPTED_PORT, WIREGUARD_PORT};
use shoal_proto::net::probe::PROBE_PORT;

use crate::network::model::addressing::{FamilyAddressing, IpFamily};
use crate::network::model::naming::{
    CT_TIMEOUT_NAME, DNS_PORT, ENCRYPTED_DEVICE, MARK_FLAG, MARK_MASK, VXLAN_DEVICE, WIREGUARD_DEVICE,
};
use crate::network::model::nft::{ChainHook, NftChain, NftRule};
use crate::network::model::view::View;

/// Chain priorities. Shoal's chains run after conntrack, and before those of Docker and `kube-proxy` at the
/// same hook.
const PRIORITY_GUARD: i32 = -155;
const PRIORITY_DNAT: i32 = -105;
const PRIORITY_SNAT: i32 = 95;
const PRIORITY_FILTER: i32 = -5;
/// Runs after source NAT, when a packet has its final addresses.
const PRIORITY_AFTER_SNAT: i32 = 105;

/// The lookup key of a published port: protocol and destination port.
const TRANSPORT: &str = "meta l4proto . th dport";

/// Returns all static chains by name.
pub(super) fn static_chains(view: &View, addressing: FamilyAddressing) -> BTreeMap<String, NftChain> {
    let family = addressing.family();
    let base = |kind, hook, priority| Some(ChainHook { kind, hook, priority });
    let prerouting = base("filter", "prerouting", PRIORITY_GUARD);
    let input = base("filter", "input", PRIORITY_FILTER);
    let output = base("filter", "output", PRIORITY_FILTER);
    let forward = base("filter", "forward", PRIORITY_FILTER);
    let postrouting = base("filter", "postrouting", PRIORITY_AFTER_SNAT);
    let dnat = |hook| base("nat", hook, PRIORITY_DNAT);
    let snat = base("nat", "postrouting", PRIORITY_SNAT);
    let chains = [
        ("guard", prerouting, guard(family)),
        ("outside", None, from_outside(family)),
        ("tunnel", None, from_plain_tunnel(family)),
        ("sealed-tunnel", None, mark_ingress_node(ENCRYPTED_DEVICE).into()),
        ("sealing", None, from_wireguard(family)),
        ("own-network", None, from_task(family)),
        ("arrive", dnat("prerouting"), prerouting_nat(family)),
        ("call", dnat("output"), vec!["jump balance".to_owned()]),
        ("balance", None, balance(family)),
        ("leave", snat, postrouting_nat(family)),
        ("refuse", input, input_filter(view, family)),
        ("unserved", None, reject_unserved(family)),
        ("refusal", None, reject()),
        ("answer", output, vec![drop_redirects(family), reset_lost(family)]),
        ("pass", forward, vec![clamp_mss(), reset_lost(family)]),
        ("seal", postrouting, encryption_guard(view, addressing)),
        ("from-sealed", None, from_encrypted()),
        ("to-sealed", None, to_encrypted()),
        ("stray", None, drop_strays(family)),
    ];
    BTreeMap::from(chains.map(|(name, hook, rules)| (name.to_owned(), NftChain::new(hook, rules))))
}

const fn icmp(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "icmp",
        IpFamily::V6 => "icmpv6",
    }
}

/// Sets marks and enforces network isolation before routing. Every incoming packet of the host traverses this
/// chain, so it dispatches on the input interface to short chains.
fn guard(family: IpFamily) -> Vec<String> {
    let ip = family.nft_keyword();
    // Neighbour discovery is the IPv6 equivalent of ARP. Its packets are never routed, so they are safe to
    // accept.
    let neighbours =
        "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert, nd-router-solicit } ip6 hoplimit 255 accept";
    let neighbours = (family == IpFamily::V6).then(|| neighbours.to_owned());
    let first = ["iifname != \"shl*\" goto outside".to_owned()];
    let rest = [
        // Local processes may send from 127.0.0.1 to Shoal's devices, but packets from those devices must not
        // reach loopback addresses.
        format!("{ip} daddr {} drop", family.loopback()),
        drop_refusal(family),
        format!(
            "iifname vmap {{ \"{VXLAN_DEVICE}\" : goto tunnel, \"{ENCRYPTED_DEVICE}\" : goto sealed-tunnel, \"{WIREGUARD_DEVICE}\" : \
             goto sealing }}"
        ),
        // The rest is from tasks. Copy the connection's mark to a reply, so that policy routing sends it
        // back through the node at which the connection entered.
        format!("ct direction reply ct mark & {MARK_FLAG:#x} != 0 meta mark set ct mark & {MARK_MASK:#x}"),
        "ct direction reply accept".to_owned(),
        "goto own-network".to_owned(),
    ];
    first.into_iter().chain(neighbours).chain(rest).collect()
}

/// Drops the reset with which an overlapping task refuses a balanced connection, because that task may have just crashed.
/// Conntrack has already deleted the entry, so the client's next SYN is balanced anew and can reach the other task.
fn drop_refusal(family: IpFamily) -> String {
    let ip = family.nft_keyword();
    format!("tcp flags & rst == rst tcp sequence 0 ct status dnat {ip} saddr @overlapping drop")
}

/// Rules for packets from outside the cluster, which may reach tasks only through published ports.
fn from_outside(family: IpFamily) -> Vec<String> {
    vec![
        "ct direction reply accept".to_owned(),
        "iifname \"lo\" accept".to_owned(),
        format!("{} daddr @subnets drop", family.nft_keyword()),
    ]
}

/// Rules for the plain tunnel. Traffic of encrypted networks is accepted only from the encrypted tunnel.
fn from_plain_tunnel(family: IpFamily) -> Vec<String> {
    let ip = family.nft_keyword();
    let encrypted = [
        format!("{ip} saddr @sealed drop"),
        format!("{ip} daddr @sealed drop"),
    ];
    [encrypted, mark_ingress_node(VXLAN_DEVICE)].concat()
}

/// Marks a connection with its ingress node if the route to the client does not lead through the tunnel, so
/// that replies return through that node. Every later packet updates the mark, because the same flow can move
/// to another node, as UDP does behind a load balancer.
fn mark_ingress_node(device: &str) -> [String; 2] {
    [
        format!("ct state new fib saddr oifname != \"{device}\" ct mark set ether saddr map @entries"),
        format!("ct direction original ct mark & {MARK_FLAG:#x} != 0 ct mark set ether saddr map @entries"),
    ]
}

/// Rules for the WireGuard device, which accepts only the encrypted tunnel, probes, pings and established
/// connections.
fn from_wireguard(family: IpFamily) -> Vec<String> {
    vec![
        format!("udp dport {{ {ENCRYPTED_PORT}, {PROBE_PORT} }} accept"),
        "ct state established,related accept".to_owned(),
        format!("{} type echo-request accept", icmp(family)),
        "drop".to_owned(),
    ]
}

/// Limits the destinations that a task may reach, before DNAT.
fn from_task(family: IpFamily) -> Vec<String> {
    let ip = family.nft_keyword();
    vec![
        format!("iifname . {ip} daddr @gateways accept"),
        format!("{ip} saddr @answering drop"),
        // A task reaches its own network directly, and the rest of the cluster only through published ports.
        format!("iifname . {ip} daddr @own accept"),
        format!("{ip} daddr @subnets drop"),
        "iifname @closed drop".to_owned(),
    ]
}

/// Redirects containers' DNS queries to the agent's DNS server, then load-balances all other traffic.
fn prerouting_nat(family: IpFamily) -> Vec<String> {
    let ip = family.nft_keyword();
    vec![
        format!("meta l4proto {{ tcp, udp }} th dport 53 iifname . {ip} daddr @gateways dnat to :{DNS_PORT}"),
        // A standalone container is not configured to use the gateway for DNS, so redirect its queries to let
        // it resolve service names.
        format!(
            "meta l4proto {{ tcp, udp }} th dport 53 {ip} daddr @resolvers iifname . {ip} saddr @by_hand redirect to :{DNS_PORT}"
        ),
        "jump balance".to_owned(),
    ]
}

/// Sends connections to virtual IPs and published ports to the DNAT chain that picks a ready task.
fn balance(family: IpFamily) -> Vec<String> {
    let ip = family.nft_keyword();
    let virtual_ips = [
        format!("{ip} daddr vmap @balanced"),
        format!("{ip} daddr @virtual return"),
    ];
    // A reply from another host cannot be routed back to ::1. Skip load balancing, so that the connection is
    // rejected at once and the client falls back to 127.0.0.1.
    let loopback = (family == IpFamily::V6).then(|| format!("{ip} daddr {} return", family.loopback()));
    let ports = [
        format!("fib daddr type local {ip} daddr . {TRANSPORT} vmap @open_at"),
        format!("fib daddr type local {TRANSPORT} vmap @open"),
    ];
    virtual_ips.into_iter().chain(loopback).chain(ports).collect()
}

/// Masquerades traffic that leaves the cluster, and connections whose replies would not return to this node.
fn postrouting_nat(family: IpFamily) -> Vec<String> {
    let ip = family.nft_keyword();
    vec![
        // Hairpin NAT: a task that is balanced to itself would reply directly and bypass the reverse
        // translation.
        format!("ct status dnat {ip} saddr . {ip} daddr @selves masquerade"),
        format!("{ip} saddr {} oifname \"shl*\" masquerade", family.loopback()),
        // The task may run on the client's own host, which would deliver the reply locally and bypass this
        // node.
        format!(
            "ct status dnat {ip} saddr @peer_sources oifname {{ \"{VXLAN_DEVICE}\", \"{ENCRYPTED_DEVICE}\" }} masquerade"
        ),
        // A task on an encrypted network connects to a published port of an unencrypted one. Keep its address
        // off the plain tunnel.
        format!("ct status dnat {ip} saddr @sealed oifname \"{VXLAN_DEVICE}\" masquerade"),
        format!("{ip} saddr @subnets oifname != \"shl*\" oifname != \"lo\" masquerade"),
    ]
}

/// Returns the rule that applies the short conntrack timeouts for closed connections to all TCP connections
/// to tasks.
pub(super) fn short_timeout_rule(family: IpFamily) -> NftRule {
    let ip = family.nft_keyword();
    NftRule(format!(
        "meta l4proto tcp {ip} daddr @subnets ct timeout set \"{CT_TIMEOUT_NAME}\""
    ))
}

/// Restricts the tunnel ports to their expected sources, and rejects new connections to services without a
/// ready task.
fn input_filter(view: &View, family: IpFamily) -> Vec<String> {
    let ip = family.nft_keyword();
    vec![
        // Accept DNS queries first, so that a published port with the same number does not shadow the DNS
        // server.
        format!("th dport {DNS_PORT} meta l4proto {{ tcp, udp }} iifname . {ip} daddr @gateways accept"),
        format!(
            "udp dport {{ {}, {WIREGUARD_PORT} }} {ip} saddr != @peers drop",
            view.overlay.port
        ),
        format!("udp dport {ENCRYPTED_PORT} iifname != \"{WIREGUARD_DEVICE}\" drop"),
        "ct state new goto unserved".to_owned(),
    ]
}

/// Rejects connections to virtual IPs and published ports that load balancing did not send to a task.
fn reject_unserved(family: IpFamily) -> Vec<String> {
    let ip = family.nft_keyword();
    vec![
        format!("{ip} daddr @virtual jump refusal"),
        format!("fib daddr type local {ip} daddr . {TRANSPORT} @claimed_at jump refusal"),
        format!("fib daddr type local {TRANSPORT} @claimed jump refusal"),
    ]
}

fn reject() -> Vec<String> {
    vec![
        "meta l4proto tcp reject with tcp reset".to_owned(),
        "meta l4proto { udp, sctp } reject".to_owned(),
    ]
}

/// Resets TCP connections to a lost task. Nothing else would, because its node does not respond. The task's own
/// connections are spared: if only its agent is down, it may still serve clients.
fn reset_lost(family: IpFamily) -> String {
    let ip = family.nft_keyword();
    format!("oifname \"shl*\" {ip} daddr @lost ct direction original meta l4proto tcp reject with tcp reset")
}

fn drop_redirects(family: IpFamily) -> String {
    let redirect = match family {
        IpFamily::V4 => "redirect",
        IpFamily::V6 => "nd-redirect",
    };
    // Drop ICMP redirects: containers on isolated bridge ports cannot use the direct path.
    format!("oifname \"shl*\" {} type {redirect} drop", icmp(family))
}

fn clamp_mss() -> String {
    // Clamp the MSS to the tunnel's MTU. The flags are tested before the interface because few packets are
    // SYNs.
    let is_syn = "tcp flags & (syn | rst) == syn";
    format!(
        "{is_syn} oifname {{ \"{VXLAN_DEVICE}\", \"{ENCRYPTED_DEVICE}\" }} tcp option maxseg size set rt mtu"
    )
}

/// Ensures that traffic of an encrypted network never leaves the node in cleartext, even if a route, a device
/// or the peer is missing.
fn encryption_guard(view: &View, addressing: FamilyAddressing) -> Vec<String> {
    let ip = addressing.family().nft_keyword();
    vec![
        format!("{ip} saddr @sealed jump from-sealed"),
        format!("{ip} daddr @sealed jump to-sealed"),
        format!(
            "udp dport {ENCRYPTED_PORT} {ip} daddr {} oifname != \"{WIREGUARD_DEVICE}\" drop",
            addressing.block(view.overlay.subnet)
        ),
        "oifname != \"shl*\" oifname != \"lo\" goto stray".to_owned(),
    ]
}

/// Rules for packets that leave the host. Those of an open connection to a task would follow the default route, in clear
/// text, once the task's own route is gone. All other traffic from the cluster's subnets is masqueraded by now.
fn drop_strays(family: IpFamily) -> Vec<String> {
    let ip = family.nft_keyword();
    vec![
        format!("{ip} saddr @subnets drop"),
        format!("{ip} daddr @subnets ct status dnat drop"),
    ]
}

/// Rules for packets with a source address in an encrypted network.
fn from_encrypted() -> Vec<String> {
    vec![
        format!("oifname \"{VXLAN_DEVICE}\" drop"),
        // Replies to a connection that entered at another node must use the encrypted tunnel.
        format!("ct direction reply ct mark & {MARK_FLAG:#x} != 0 oifname != \"{ENCRYPTED_DEVICE}\" drop"),
    ]
}

/// Rules for packets with a destination address in an encrypted network.
fn to_encrypted() -> Vec<String> {
    vec![
        format!("oifname \"{VXLAN_DEVICE}\" drop"),
        "oifname != \"shl*\" oifname != \"lo\" drop".to_owned(),
    ]
}
