//! Tests of unusual hosts: behind NAT, with a VPN's routing rules, upgraded in place, with leftover bridges, or
//! with addresses inside a cluster network.
//!
//! Most run on `packets::Bed`, a cluster of network namespaces. Node 1 (`nodes[0]`, 10.99.0.11) has the
//! containers `caller1` and `task1` (10.128.16.101), and node 2 (10.99.0.12) has `caller2` and `task2`
//! (.102). A view is the network state that the managers send to a node.
//!
//! A connection to a published port may enter at one node and reach a task on another. The task's node gives
//! it a firewall mark with the entry node's number, and a routing rule sends the replies back through that
//! node.

use std::time::Duration;

use shoal_agent::network::kernel::linux::LinuxKernel;
use shoal_agent::network::model::view::View;
use shoal_agent::network::model::{Bridging, naming};
use shoal_agent::network::reconciler::{NetworkReconciler, NetworkTarget};
use shoal_proto::net::overlay::OverlayNumber;

use crate::fixture::{host, node, reconcile_host, view};
use crate::netns::{in_new_namespace, run, wait_until};
use crate::packets::{Bed, cluster, http_get, network};
use crate::reconciler::{TIMINGS, apply_view, kernel_without_resolvers};

/// Only the task on the second node is ready, so a request to `PUBLISHED` crosses the tunnel.
const READY: [&str; 1] = ["task2"];
const PUBLISHED: &str = "10.99.0.11:8001";
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn node_behind_one_to_one_nat_joins_the_overlay() {
    let bed = Bed::new("nat", Bridging::Plain);
    // The switch translates between the second node's address and this public address.
    let public = [10, 99, 0, 112].into();
    bed.switch.run(
        "sysctl -qw net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=0
         sysctl -qw net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.switch.send_redirects=0
         ip addr add 10.99.0.1/24 dev switch && ip addr add 10.99.0.112/32 dev switch
         nft 'table ip cloud {
             chain inbound { type nat hook prerouting priority -100; ip daddr 10.99.0.112 dnat to 10.99.0.12; }
             chain outbound { type nat hook postrouting priority 100; ip saddr 10.99.0.12 snat to 10.99.0.112; }
         }'",
    );
    bed.nodes[1].run(
        "ip link set eth0 mtu 1460 && ip route add default via 10.99.0.1 && ip route add 10.99.0.11 via 10.99.0.1",
    );
    for (index, namespace) in bed.nodes.iter().enumerate() {
        // A network card completes the inner checksum. A veth leaves it open, and the switch's NAT then breaks the outer one.
        namespace.run("ethtool --offload eth0 tx off");
        let mut view = cluster(index, &READY);
        view.peers.get_mut(&node(2)).expect("a peer").host = public;
        let host = view.local_peer().expect("the local node is in the view").host;
        namespace.within(async || reconcile_host(&LinuxKernel::open().expect("netlink"), &view, host).await);
    }
    http_get(&bed.containers["caller1"], "10.128.16.102").expect("to the node behind NAT");
    http_get(&bed.containers["caller2"], "10.128.16.101").expect("from the node behind NAT");
    let tunnel = bed.nodes[1].run("ip link show shlvx");
    // The link's MTU of 1460, minus 50 bytes for VXLAN.
    assert!(tunnel.contains("mtu 1410"), "{tunnel}");
}

/// Tailscale's mark is 0x80000, and its last rule looks up every packet in table 52, which has a route to each of the
/// tailnet's clients.
#[test]
fn replies_to_node_8_bypass_the_routing_rules_of_tailscale() {
    let bed = Bed::new("tailscale", Bridging::Plain);
    bed.nodes[1].run(
        "ip rule add pref 5210 fwmark 0x80000/0xff0000 lookup main
         ip rule add pref 5250 fwmark 0x80000/0xff0000 unreachable
         ip rule add pref 5270 lookup 52 && ip route add 10.99.0.99 dev eth0 table 52",
    );
    bed.settle_as(&READY, |index, ready| -> View {
        let mut view = cluster(index, ready);
        view.peers.get_mut(&node(1)).expect("a peer").number = OverlayNumber::new(8).expect("in range");
        view
    });
    http_get(&bed.client, PUBLISHED).expect("the reply returns through node 8");
}

#[test]
fn deletes_a_leftover_bridge_on_subnet_reuse_or_leave() {
    in_new_namespace(async || {
        // Shoal's device names start with `shl`. `shlstale` has the subnet of the view's network, and
        // `shlidle` has an unused one.
        for (bridge, gateway) in [("shlstale", "10.128.128.16/16"), ("shlidle", "10.129.0.1/16")] {
            run(&format!(
                "ip link add {bridge} type bridge && ip addr add {gateway} dev {bridge} && ip link set {bridge} up"
            ));
        }
        host();
        let (reconciler, _task) = NetworkReconciler::start(kernel_without_resolvers(), TIMINGS);
        apply_view(&reconciler, &view(), 1).await;
        let links = run("ip -br link");
        assert!(
            !links.contains("shlstale") && links.contains("shlidle"),
            "{links}"
        );
        reconciler.set_target(NetworkTarget::Clear);
        let mut status = reconciler.status();
        let cleared = tokio::time::timeout(TIMEOUT, status.wait_for(|status| status.cleared));
        cleared
            .await
            .expect("the cleanup finishes before the timeout")
            .expect("the reconciler runs");
        let links = run("ip -br link");
        assert_eq!(
            links.matches("shl").count(),
            1,
            "only the bridge with a port stays: {links}"
        );
    });
}

#[test]
fn host_inside_a_network_recovers_and_keeps_its_other_networks() {
    let bed = Bed::new("inside", Bridging::Plain);
    bed.settle(&READY);
    // As in a cloud, the host has a /32 and an on-link gateway. Both are in network 2, which is 10.128.32.0/20.
    bed.client
        .run("ip addr add 10.128.32.1/20 dev eth0 && ip addr add 192.0.2.1/32 dev lo");
    bed.nodes[0]
        .run("ip addr add 10.128.32.2/32 dev eth0 && ip route add 192.0.2.1 via 10.128.32.1 dev eth0 onlink");
    let ping_host = || {
        bed.client
            .try_run("busybox ping -c 1 -W 1 -I 192.0.2.1 10.128.32.2")
    };
    ping_host().expect_err("the installed network cuts the host off");

    let bridges = [1, 2].map(|n| [naming::bridge(network(n))].into());
    // Starts a reconciler, and returns the conflict of each network.
    let conflicts = || {
        bed.nodes[0].within(async || {
            let (reconciler, _task) = NetworkReconciler::start(kernel_without_resolvers(), TIMINGS);
            apply_view(&reconciler, &cluster(0, &READY), 1).await;
            let first = reconciler.network_conflict(&bridges[0]).await;
            (first, reconciler.network_conflict(&bridges[1]).await)
        })
    };
    let (first, second) = conflicts();
    assert_eq!(first, None);
    let second = second.expect("network 2 is disabled");
    assert!(second.contains("10.128.32.1, a gateway of the host"), "{second}");
    wait_until("the host to respond", || ping_host().is_ok());
    http_get(&bed.client, PUBLISHED).expect("network 1 works");

    bed.nodes[0].run("ip route del 192.0.2.1");
    let second = conflicts().1.expect("network 2 stays disabled");
    assert!(
        second.contains("10.128.32.2, the host's address on eth0"),
        "{second}"
    );
    bed.nodes[0].run("ip addr del 10.128.32.2/32 dev eth0");
    assert_eq!(conflicts(), (None, None));
    wait_until("network 2 to work again", || {
        http_get(&bed.containers["outsider"], PUBLISHED).is_ok()
    });
}

#[test]
fn restores_forwarding_on_each_device_of_a_published_port() {
    let bed = Bed::new("forwarding", Bridging::Plain);
    bed.settle(&READY);
    let bridge = naming::bridge(network(1));
    for (index, device) in [(0, "eth0"), (0, "shlvx"), (1, bridge.as_str())] {
        bed.nodes[index].run(&format!("sysctl -qw net.ipv4.conf.{device}.forwarding=0"));
    }
    bed.settle(&READY);
    http_get(&bed.client, PUBLISHED).expect("the port works");
}

#[test]
fn second_address_of_a_node_reaches_its_own_task_through_another_node() {
    let bed = Bed::new("second-address", Bridging::Plain);
    // Neither node advertises its address in 198.51.100.0/24, and both have 192.0.2.9.
    for (namespace, last) in bed.nodes.iter().zip([11, 12]) {
        namespace.run(&format!(
            "ip addr add 198.51.100.{last}/24 dev eth0 && ip addr add 192.0.2.9/32 dev eth0"
        ));
    }
    bed.settle_as(&READY, |index, ready| -> View {
        let mut view = cluster(index, ready);
        for n in [1, 2] {
            view.peers[&node(n)].ipv4 = vec![[192, 0, 2, 9].into(), [198, 51, 100, 10 + n].into()];
        }
        view
    });
    let response = bed.nodes[1].run(&format!(
        "curl -sS -m 2 --interface 198.51.100.12 http://{PUBLISHED}/cgi-bin/who"
    ));
    assert!(response.starts_with("task2 "), "{response}");
    http_get(&bed.nodes[1], "198.51.100.11:8001").expect("from the node to an unadvertised address");
    http_get(&bed.containers["caller2"], "198.51.100.11:8001").expect("from its container");
    http_get(&bed.nodes[0], "192.0.2.9:8001").expect("from an address that the task's node has too");
    let response = http_get(&bed.client, PUBLISHED).expect("from a client");
    assert!(response.contains("10.99.0.99"), "{response}");
}
