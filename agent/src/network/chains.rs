//! The static chains of Shoal's nftables table. They match against sets and maps that `ruleset` fills, so
//! they do not change as tasks come and go. They open only published ports.
//!
//! | hook | chain | purpose |
//! | --- | --- | --- |
//! | prerouting | `guard` | network isolation, and marks for the return path |
//! | prerouting (NAT) | `arrive` | DNS redirection, then load balancing |
//! | output (NAT) | `call` | load balancing for local processes |
//! | input | `refuse` | protects the tunnel ports, and rejects connections without a ready task |
//! | output | `answer` | drops ICMP redirects |
//! | forward | `pass` | clamps the TCP MSS |
//! | postrouting (NAT) | `leave` | masquerading |
//! | postrouting | `seal` | drops cleartext traffic of encrypted networks |

use std::collections::BTreeMap;

use shoal_proto::overlay::{SEALED_PORT, WIREGUARD_PORT};
use shoal_proto::reach::PROBE_PORT;

use super::dns::PORT as NAMES;
use super::ours::{BRIEF, DEVICE, MARK_FLAG, MARK_MASK, SEALED_DEVICE, WIREGUARD_DEVICE};
use super::side::{Family, Side};
use super::table::{Base, Chain, Rule};
use super::view::View;

/// Chain priorities. Shoal's chains run after conntrack, and before those of Docker and `kube-proxy` at the
/// same hook.
const EARLY: i32 = -155;
const NAT_BEFORE: i32 = -105;
const NAT_AFTER: i32 = 95;
const FILTER: i32 = -5;
/// Runs after source NAT, when a packet has its final addresses.
const LAST: i32 = 105;

const TRANSPORT: &str = "meta l4proto . th dport";

/// Returns all static chains by name.
pub(super) fn fixed(view: &View, side: Side) -> BTreeMap<String, Chain> {
    let family = side.family();
    let filter = |hook, priority| base("filter", hook, priority);
    let chains = [
        ("guard", Chain::base(filter("prerouting", EARLY), guard(family))),
        ("outside", Chain::plain(outside(family))),
        ("tunnel", Chain::plain(tunnel(family))),
        ("sealed-tunnel", Chain::plain(entered(SEALED_DEVICE))),
        ("sealing", Chain::plain(sealing(family))),
        ("own-network", Chain::plain(own_network(family))),
        (
            "arrive",
            Chain::base(base("nat", "prerouting", NAT_BEFORE), arrive(family)),
        ),
        (
            "call",
            Chain::base(base("nat", "output", NAT_BEFORE), ["jump balance".to_owned()]),
        ),
        ("balance", Chain::plain(balance(family))),
        (
            "leave",
            Chain::base(base("nat", "postrouting", NAT_AFTER), leave(family)),
        ),
        (
            "refuse",
            Chain::base(filter("input", FILTER), refuse(view, family)),
        ),
        ("unserved", Chain::plain(unserved(family))),
        ("refusal", Chain::plain(refusal())),
        ("answer", Chain::base(filter("output", FILTER), answer(family))),
        ("pass", Chain::base(filter("forward", FILTER), pass())),
        ("seal", Chain::base(filter("postrouting", LAST), seal(view, side))),
        ("from-sealed", Chain::plain(from_sealed())),
        ("to-sealed", Chain::plain(to_sealed())),
    ];
    let chains = chains.into_iter();
    chains.map(|(name, chain)| (name.to_owned(), chain)).collect()
}

const fn base(kind: &'static str, hook: &'static str, priority: i32) -> Base {
    Base { kind, hook, priority }
}

const fn icmp(family: Family) -> &'static str {
    match family {
        Family::V4 => "icmp",
        Family::V6 => "icmpv6",
    }
}

/// Sets marks and enforces network isolation before routing. Every incoming packet of the host traverses this
/// chain, so it dispatches on the input interface to short chains.
fn guard(family: Family) -> Vec<String> {
    let ip = family.word();
    // Neighbour discovery is the IPv6 equivalent of ARP. Its packets are never routed, so they are safe to
    // accept.
    let neighbours =
        "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert, nd-router-solicit } ip6 hoplimit 255 accept";
    let neighbours = (family == Family::V6).then(|| neighbours.to_owned());
    let first = ["iifname != \"shl*\" goto outside".to_owned()];
    let rest = [
        // Local processes may send from 127.0.0.1 to Shoal's devices, but packets from those devices must not
        // reach loopback addresses.
        format!("{ip} daddr {} drop", family.loopback()),
        format!(
            "iifname vmap {{ \"{DEVICE}\" : goto tunnel, \"{SEALED_DEVICE}\" : goto sealed-tunnel, \"{WIREGUARD_DEVICE}\" : \
             goto sealing }}"
        ),
        format!("ct direction reply ct mark & {MARK_FLAG:#x} != 0 meta mark set ct mark & {MARK_MASK:#x}"),
        "ct direction reply accept".to_owned(),
        "goto own-network".to_owned(),
    ];
    first.into_iter().chain(neighbours).chain(rest).collect()
}

/// Rules for packets from outside the cluster, which may reach tasks only through published ports.
fn outside(family: Family) -> Vec<String> {
    vec![
        "ct direction reply accept".to_owned(),
        "iifname \"lo\" accept".to_owned(),
        format!("{} daddr @subnets drop", family.word()),
    ]
}

/// Rules for the plain tunnel. Traffic of encrypted networks is accepted only from the encrypted tunnel.
fn tunnel(family: Family) -> Vec<String> {
    let ip = family.word();
    let sealed = [
        format!("{ip} saddr @sealed drop"),
        format!("{ip} daddr @sealed drop"),
    ];
    sealed.into_iter().chain(entered(DEVICE)).collect()
}

/// Marks a connection with its ingress node if the route to the client does not lead through the tunnel, so
/// that replies return through that node. Every later packet updates the mark, because the same flow can move
/// to another node, as UDP does behind a load balancer.
fn entered(device: &str) -> [String; 2] {
    [
        format!("ct state new fib saddr oifname != \"{device}\" ct mark set ether saddr map @entries"),
        format!("ct direction original ct mark & {MARK_FLAG:#x} != 0 ct mark set ether saddr map @entries"),
    ]
}

/// Rules for the WireGuard device, which accepts only the encrypted tunnel, probes, pings and established
/// connections.
fn sealing(family: Family) -> Vec<String> {
    vec![
        format!("udp dport {{ {SEALED_PORT}, {PROBE_PORT} }} accept"),
        "ct state established,related accept".to_owned(),
        format!("{} type echo-request accept", icmp(family)),
        "drop".to_owned(),
    ]
}

/// Limits the destinations that a task may reach, before DNAT.
fn own_network(family: Family) -> Vec<String> {
    let ip = family.word();
    vec![
        format!("iifname . {ip} daddr @gateways accept"),
        format!("{ip} saddr @answering drop"),
        // A task reaches its own network directly, and the rest of the cluster only through published ports.
        format!("iifname . {ip} daddr @own accept"),
        format!("{ip} daddr @subnets drop"),
        "iifname @closed drop".to_owned(),
    ]
}

fn arrive(family: Family) -> Vec<String> {
    let ip = family.word();
    vec![
        format!("meta l4proto {{ tcp, udp }} th dport 53 iifname . {ip} daddr @gateways dnat to :{NAMES}"),
        // A standalone container is not configured to use the gateway for DNS, so redirect its queries to let
        // it resolve service names.
        format!(
            "meta l4proto {{ tcp, udp }} th dport 53 {ip} daddr @resolvers iifname . {ip} saddr @by_hand redirect to :{NAMES}"
        ),
        "jump balance".to_owned(),
    ]
}

fn balance(family: Family) -> Vec<String> {
    let ip = family.word();
    let called = [
        format!("{ip} daddr vmap @balanced"),
        format!("{ip} daddr @virtual return"),
    ];
    // A reply from another host cannot be routed back to ::1. Skip load balancing, so that the connection is
    // rejected at once and the client falls back to 127.0.0.1.
    let own = (family == Family::V6).then(|| format!("{ip} daddr {} return", family.loopback()));
    let ports = [
        format!("fib daddr type local {ip} daddr . {TRANSPORT} vmap @open_at"),
        format!("fib daddr type local {TRANSPORT} vmap @open"),
    ];
    called.into_iter().chain(own).chain(ports).collect()
}

fn leave(family: Family) -> Vec<String> {
    let ip = family.word();
    vec![
        // Hairpin NAT: a task that is balanced to itself would reply directly and bypass the reverse
        // translation.
        format!("ct status dnat {ip} saddr . {ip} daddr @selves masquerade"),
        format!("{ip} saddr {} oifname \"shl*\" masquerade", family.loopback()),
        // The task may run on the client's own host, which would deliver the reply locally and bypass this
        // node.
        format!(
            "ct status dnat {ip} saddr @peers oifname {{ \"{DEVICE}\", \"{SEALED_DEVICE}\" }} masquerade"
        ),
        // A task on an encrypted network connects to a published port of an unencrypted one. Keep its address
        // off the plain tunnel.
        format!("ct status dnat {ip} saddr @sealed oifname \"{DEVICE}\" masquerade"),
        format!("{ip} saddr @subnets oifname != \"shl*\" oifname != \"lo\" masquerade"),
    ]
}

/// Returns the rule that applies the short conntrack timeouts for closed connections to all TCP connections
/// to tasks.
pub(super) fn forget_soon(family: Family) -> Rule {
    let ip = family.word();
    Rule::new(format!(
        "meta l4proto tcp {ip} daddr @subnets ct timeout set \"{BRIEF}\""
    ))
}

/// Restricts the tunnel ports to their expected sources, and rejects new connections to services without a
/// ready task.
fn refuse(view: &View, family: Family) -> Vec<String> {
    let ip = family.word();
    vec![
        // Accept DNS queries first, so that a published port with the same number does not shadow the DNS
        // server.
        format!("th dport {NAMES} meta l4proto {{ tcp, udp }} iifname . {ip} daddr @gateways accept"),
        format!(
            "udp dport {{ {}, {WIREGUARD_PORT} }} {ip} saddr != @peers drop",
            view.overlay.port
        ),
        format!("udp dport {SEALED_PORT} iifname != \"{WIREGUARD_DEVICE}\" drop"),
        "ct state new goto unserved".to_owned(),
    ]
}

/// Rejects connections to virtual IPs and published ports that load balancing did not send to a task.
fn unserved(family: Family) -> Vec<String> {
    let ip = family.word();
    vec![
        format!("{ip} daddr @virtual jump refusal"),
        format!("fib daddr type local {ip} daddr . {TRANSPORT} @claimed_at jump refusal"),
        format!("fib daddr type local {TRANSPORT} @claimed jump refusal"),
    ]
}

fn refusal() -> Vec<String> {
    vec![
        "meta l4proto tcp reject with tcp reset".to_owned(),
        "meta l4proto { udp, sctp } reject".to_owned(),
    ]
}

fn answer(family: Family) -> Vec<String> {
    let redirect = match family {
        Family::V4 => "redirect",
        Family::V6 => "nd-redirect",
    };
    // Drop ICMP redirects: containers on isolated bridge ports cannot use the direct path.
    vec![format!("oifname \"shl*\" {} type {redirect} drop", icmp(family))]
}

fn pass() -> Vec<String> {
    // Clamp the MSS to the tunnel's MTU. The flags are tested before the interface because few packets are
    // SYNs.
    let opening = "tcp flags & (syn | rst) == syn";
    vec![format!(
        "{opening} oifname {{ \"{DEVICE}\", \"{SEALED_DEVICE}\" }} tcp option maxseg size set rt mtu"
    )]
}

/// Ensures that traffic of an encrypted network never leaves the node in cleartext, even if a route, a device
/// or the peer is missing.
fn seal(view: &View, side: Side) -> Vec<String> {
    let ip = side.family().word();
    vec![
        format!("{ip} saddr @sealed jump from-sealed"),
        format!("{ip} daddr @sealed jump to-sealed"),
        format!(
            "udp dport {SEALED_PORT} {ip} daddr {} oifname != \"{WIREGUARD_DEVICE}\" drop",
            side.block(view.overlay.subnet)
        ),
    ]
}

fn from_sealed() -> Vec<String> {
    vec![
        format!("oifname \"{DEVICE}\" drop"),
        // Replies to a connection that entered at another node must use the encrypted tunnel.
        format!("ct direction reply ct mark & {MARK_FLAG:#x} != 0 oifname != \"{SEALED_DEVICE}\" drop"),
    ]
}

fn to_sealed() -> Vec<String> {
    vec![
        format!("oifname \"{DEVICE}\" drop"),
        "oifname != \"shl*\" oifname != \"lo\" drop".to_owned(),
    ]
}
