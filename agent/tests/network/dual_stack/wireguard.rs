//! Tests of IPv6 on encrypted networks. IPv6 packets are encrypted like IPv4 packets, and are never sent in
//! plaintext when WireGuard is unavailable.

use shoal_agent::network::kernel::linux::LinuxKernel;
use shoal_agent::network::model::Bridging;
use shoal_agent::network::model::view::{TrafficEncryption, View};
use shoal_agent::network::wireguard::WireguardBackend;

use crate::dual_stack::{at, bracketed_set, dual_stack_view, enable_ipv6, with_ipv6};
use crate::fixture::reconcile_host;
use crate::netns::{ChildGuard, wait_until};
use crate::packets::{Bed, address, both_tasks, http_get, network, sample_backends};
use crate::wireguard::{
    Capture, READY, contains_text, encrypted_view, settle_as, socket, start_wireguard, wireguard_config,
};

/// Text that every HTTP request of the tests contains.
const PLAINTEXT: &str = "cgi-bin/who";

fn dual_stack_bed(name: &str) -> Bed {
    let mut bed = Bed::new(name, Bridging::Plain);
    enable_ipv6(&mut bed);
    bed
}

/// Starts WireGuard on both nodes and configures the encrypted dual-stack network.
fn start_encryption(bed: &Bed) -> [ChildGuard; 2] {
    let processes = [start_wireguard(bed, 0), start_wireguard(bed, 1)];
    for at in [0, 1] {
        settle(bed, at);
    }
    processes
}

fn settle(bed: &Bed, at: usize) {
    let backend = settle_as(bed, (at, &with_ipv6(encrypted_view(at))), &wireguard_config(at));
    assert_eq!(backend, Some(WireguardBackend::Userspace));
}

/// Returns the view with encryption disabled on its first network.
fn unencrypted(mut view: View) -> View {
    view.networks
        .get_mut(&network(1))
        .expect("the network exists")
        .encryption = TrafficEncryption::Plaintext;
    view
}

fn assert_connectivity(bed: &Bed) {
    for (from, to) in [("caller1", 102), ("caller2", 101), ("task1", 102)] {
        let response = http_get(&bed.containers[from], &at(address(1, to)));
        assert!(response.is_ok(), "{from} to {to}: {response:?}");
    }
    for from in ["caller1", "caller2", "task1", "task2"] {
        let responders = sample_backends(&bed.containers[from], &at(address(1, 2))).0;
        assert_eq!(responders, both_tasks(), "{from}");
    }
}

#[test]
fn ipv6_traffic_is_encrypted_on_the_wire() {
    let bed = dual_stack_bed("sealed6");
    bed.settle_as(&READY, dual_stack_view);
    let wire = Capture::start(&bed, "open");
    assert_connectivity(&bed);
    assert!(
        contains_text(&wire.finish(), PLAINTEXT),
        "the capture does not contain the unencrypted traffic"
    );

    let _processes = start_encryption(&bed);
    let wire = Capture::start(&bed, "sealed");
    assert_connectivity(&bed);
    let wire = wire.finish();
    assert!(
        !contains_text(&wire, PLAINTEXT) && !contains_text(&wire, "task2"),
        "the capture contains plaintext"
    );
    assert!(wire.len() > 20_000, "too little traffic was captured");

    // Tasks on both nodes see an external client's address, regardless of the node that it connects to.
    for at in ["[fd99::11]:8001", "[fd99::12]:8001"] {
        assert_eq!(
            sample_backends(&bed.client, at),
            (both_tasks(), bracketed_set(&["fd99::99"])),
            "{at}"
        );
    }
    let outsider = &bed.containers["stranger"];
    let seen = sample_backends(outsider, "[fd99::11]:8001").0;
    assert_eq!(seen, both_tasks(), "from an unencrypted network");
}

#[test]
fn no_ipv6_plaintext_is_sent_while_wireguard_is_down() {
    let bed = dual_stack_bed("unsealed6");
    let [first, _second] = start_encryption(&bed);
    assert_connectivity(&bed);
    drop(first);
    let node = &bed.nodes[0];
    wait_until("the devices are gone", || {
        node.run("ip -br link").find("shlvxe").is_none()
    });
    // Add a default route, which packets could leak through.
    node.run("ip -6 route add default via fd99::12");
    let wire = Capture::start(&bed, "gone");
    let caller = &bed.containers["caller1"];
    for to in [address(1, 102), address(1, 2)] {
        for from in [caller, node] {
            for _ in 0..4 {
                http_get(from, &at(to)).ok();
            }
        }
    }
    let reached = http_get(caller, &at(address(1, 102)));
    assert!(reached.is_err(), "the task is reachable without encryption");
    for _ in 0..4 {
        // The request enters at the second node, so a reply from the first node's task would have to cross
        // the wire.
        http_get(&bed.client, "[fd99::12]:8001").ok();
        http_get(caller, "[fd99::12]:8001").ok();
    }
    let wire = wire.finish();
    let task_address = ipv6_bytes(102);
    assert!(
        !contains_bytes(&wire, &task_address),
        "traffic was sent in plaintext"
    );
    std::fs::remove_file(socket(&bed, 0)).ok();
    let _process = start_wireguard(&bed, 0);
    settle(&bed, 0);
    assert_connectivity(&bed);
}

/// Returns the IPv6 address of a task on the encrypted network, as it appears in a packet.
fn ipv6_bytes(host: u8) -> Vec<u8> {
    crate::dual_stack::to_ipv6(address(1, host)).octets().to_vec()
}

fn contains_bytes(wire: &[u8], bytes: &[u8]) -> bool {
    wire.windows(bytes.len()).any(|part| part == bytes)
}

#[test]
fn drops_plaintext_ipv6_for_an_encrypted_network() {
    let bed = dual_stack_bed("forged6");
    let _processes = start_encryption(&bed);
    assert_connectivity(&bed);
    // Make the second node send as if the network were unencrypted.
    let (view, host) = (
        unencrypted(with_ipv6(encrypted_view(1))),
        wireguard_config(1).host,
    );
    bed.nodes[1].within(async || {
        let kernel = LinuxKernel::open().expect("netlink");
        reconcile_host(&kernel, &view, host).await;
    });
    let wire = Capture::start(&bed, "forged");
    let result = http_get(&bed.containers["caller2"], &at(address(1, 101)));
    assert!(result.is_err(), "plaintext traffic was accepted");
    assert!(
        contains_bytes(&wire.finish(), &ipv6_bytes(101)),
        "no plaintext packet was sent"
    );
}

#[test]
fn no_ipv6_plaintext_is_sent_if_the_tunnel_mtu_is_too_small() {
    let bed = dual_stack_bed("small6");
    for node in &bed.nodes {
        // Large enough for the plain tunnel. The encrypted tunnel's MTU is 110 bytes below the link's, which
        // is under IPv6's minimum of 1,280.
        node.run("ip link set eth0 mtu 1350");
    }
    let _processes = start_encryption(&bed);
    let node = &bed.nodes[0];
    node.run("ip -6 route add default via fd99::12");
    let wire = Capture::start(&bed, "small");
    for from in [&bed.containers["caller1"], node] {
        let reached = http_get(from, &at(address(1, 102)));
        assert!(reached.is_err(), "the task is reachable without encryption");
    }
    assert!(
        !contains_bytes(&wire.finish(), &ipv6_bytes(102)),
        "traffic was sent in plaintext"
    );
    let reached = http_get(&bed.containers["caller1"], "10.128.16.102");
    assert!(reached.is_ok(), "IPv4 is unaffected: {reached:?}");
}
