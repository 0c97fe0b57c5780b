//! Tests of IPv6 on encrypted networks. IPv6 packets are encrypted like IPv4 packets, and are never sent in
//! plaintext when WireGuard is unavailable.
//!
//! They run on `packets::Bed`, a cluster of network namespaces. Node 1 (10.99.0.11) has the containers
//! `task1` and `caller1`, and node 2 (10.99.0.12) has `task2` and `caller2`. On their network,
//! 10.128.16.0/20, the addresses end in 101 and 102 for the tasks, 51 and 52 for the callers, and 2 for the
//! virtual IP of the tasks' service, which publishes port 8001. `outsider` is on a second network, and
//! `client` (10.99.0.99) is outside the cluster. `bed.nodes` is indexed from 0.
//!
//! `address(n, x)` is the IPv4 address that ends in `x` on network `n`, and `ipv6_host` gives its IPv6
//! counterpart. A host 10.99.0.X also has the address `fd99::X`. `Capture` records the packets on the first
//! node's link, and a view is the network state that the managers send to a node.

use shoal_agent::network::kernel::linux::LinuxKernel;
use shoal_agent::network::model::Bridging;
use shoal_agent::network::model::view::{TrafficEncryption, View};
use shoal_agent::network::wireguard::WireguardBackend;

use crate::dual_stack::{bracketed_set, dual_stack_view, enable_ipv6, ipv6_host, with_ipv6};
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
    for node_index in [0, 1] {
        settle(bed, node_index);
    }
    processes
}

/// Configures WireGuard and the encrypted dual-stack network on one node.
fn settle(bed: &Bed, node_index: usize) {
    let backend = settle_as(
        bed,
        (node_index, &with_ipv6(encrypted_view(node_index))),
        &wireguard_config(node_index),
    );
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

/// Asserts that the tasks are reachable over IPv6 from the other node, by address and by virtual IP.
fn assert_connectivity(bed: &Bed) {
    for (from, to) in [("caller1", 102), ("caller2", 101), ("task1", 102)] {
        let response = http_get(&bed.containers[from], &ipv6_host(address(1, to)));
        assert!(response.is_ok(), "{from} to {to}: {response:?}");
    }
    for from in ["caller1", "caller2", "task1", "task2"] {
        let responders = sample_backends(&bed.containers[from], &ipv6_host(address(1, 2))).0;
        assert_eq!(responders, both_tasks(), "{from}");
    }
}

#[test]
fn ipv6_traffic_is_encrypted_on_the_wire() {
    let bed = dual_stack_bed("encrypted6");
    bed.settle_as(&READY, dual_stack_view);
    let wire = Capture::start(&bed, "plaintext");
    assert_connectivity(&bed);
    assert!(
        contains_text(&wire.finish(), PLAINTEXT),
        "the capture does not contain the unencrypted traffic"
    );

    let _processes = start_encryption(&bed);
    let wire = Capture::start(&bed, "encrypted");
    assert_connectivity(&bed);
    let wire = wire.finish();
    assert!(
        !contains_text(&wire, PLAINTEXT) && !contains_text(&wire, "task2"),
        "the capture contains plaintext"
    );
    assert!(wire.len() > 20_000, "too little traffic was captured");

    // Tasks on both nodes see an external client's address, regardless of the node that it connects to.
    for target in ["[fd99::11]:8001", "[fd99::12]:8001"] {
        assert_eq!(
            sample_backends(&bed.client, target),
            (both_tasks(), bracketed_set(&["fd99::99"])),
            "{target}"
        );
    }
    let outsider = &bed.containers["outsider"];
    let seen = sample_backends(outsider, "[fd99::11]:8001").0;
    assert_eq!(seen, both_tasks(), "from an unencrypted network");
}

#[test]
fn no_ipv6_plaintext_is_sent_while_wireguard_is_down() {
    let bed = dual_stack_bed("wg-down6");
    let [first_process, _second_process] = start_encryption(&bed);
    assert_connectivity(&bed);
    // Kill WireGuard on the first node. The encrypted tunnel device `shlvxe` disappears with it.
    drop(first_process);
    let node = &bed.nodes[0];
    wait_until("the devices are gone", || {
        node.run("ip -br link").find("shlvxe").is_none()
    });
    // Add a default route, which packets could leak through.
    node.run("ip -6 route add default via fd99::12");
    let wire = Capture::start(&bed, "wg-down");
    let caller = &bed.containers["caller1"];
    // Generate traffic towards the other node. Only the capture matters, not the responses.
    for to in [address(1, 102), address(1, 2)] {
        for from in [caller, node] {
            for _ in 0..4 {
                http_get(from, &ipv6_host(to)).ok();
            }
        }
    }
    let reached = http_get(caller, &ipv6_host(address(1, 102)));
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
    // Restarting WireGuard restores connectivity.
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
    let view = unencrypted(with_ipv6(encrypted_view(1)));
    let host = wireguard_config(1).host;
    bed.nodes[1].within(async || {
        let kernel = LinuxKernel::open().expect("netlink");
        reconcile_host(&kernel, &view, host).await;
    });
    let wire = Capture::start(&bed, "forged");
    let result = http_get(&bed.containers["caller2"], &ipv6_host(address(1, 101)));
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
        let reached = http_get(from, &ipv6_host(address(1, 102)));
        assert!(reached.is_err(), "the task is reachable without encryption");
    }
    assert!(
        !contains_bytes(&wire.finish(), &ipv6_bytes(102)),
        "traffic was sent in plaintext"
    );
    let reached = http_get(&bed.containers["caller1"], "10.128.16.102");
    assert!(reached.is_ok(), "IPv4 is unaffected: {reached:?}");
}
