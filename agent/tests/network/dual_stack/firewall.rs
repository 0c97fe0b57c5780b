//! Tests of host firewalls that drop IPv6 packets. Shoal's own allow rules suffice for the traffic of
//! dual-stack networks, and all other traffic is still dropped.
//!
//! They run on `packets::Bed`, a cluster of network namespaces. Node 1 (10.99.0.11) has the containers
//! `task1` and `caller1`, and node 2 (10.99.0.12) has `task2` and `caller2`. On their network,
//! 10.128.16.0/20, the addresses end in 101 and 102 for the tasks, 51 and 52 for the callers, and 2 for the
//! virtual IP of the tasks' service, which publishes port 8001. `outsider` is on a second network, and
//! `client` (10.99.0.99) is outside the cluster. `bed.nodes` is indexed from 0.
//!
//! `address(n, x)` is the IPv4 address that ends in `x` on network `n`, and `ipv6_host` gives its IPv6
//! counterpart. A host 10.99.0.X also has the address `fd99::X`. `sample_backends` makes many requests, and
//! returns the tasks that responded and the client addresses that they saw.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::network::kernel::linux::LinuxKernel;
use shoal_agent::network::model::naming;
use shoal_agent::network::probe::Probes;
use shoal_agent::network::reconciler::FirewallReconciler;

use crate::dual_stack::{bracketed_set, dual_stack_view, ipv6_host, with_dual_stack};
use crate::firewall::{DOCKER, FIREWALLD, allow_cluster_traffic};
use crate::netns::NetNamespace;
use crate::packets::{Bed, address, both_tasks, http_get, network, sample_backends};

const READY: [&str; 2] = ["task1", "task2"];

/// The IPv6 rules of ufw 0.36 after `ufw enable`, except that neighbour discovery is allowed only on `eth0`.
const UFW6: &str = "*filter
:INPUT DROP [0:0]
:FORWARD DROP [0:0]
:OUTPUT ACCEPT [0:0]
:ufw6-before-input - [0:0]
:ufw6-before-forward - [0:0]
-A INPUT -j ufw6-before-input
-A FORWARD -j ufw6-before-forward
-A ufw6-before-input -i lo -j ACCEPT
-A ufw6-before-input -i eth0 -p icmpv6 -m icmp6 --icmpv6-type 135 -m hl --hl-eq 255 -j ACCEPT
-A ufw6-before-input -i eth0 -p icmpv6 -m icmp6 --icmpv6-type 136 -m hl --hl-eq 255 -j ACCEPT
-A ufw6-before-input -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A ufw6-before-input -m conntrack --ctstate INVALID -j DROP
-A ufw6-before-forward -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
COMMIT
";

/// A host firewall: the commands that load and list its rules, and the chain that Shoal is expected to report
/// for it.
struct Ipv6Firewall {
    load: String,
    list: &'static str,
    expected_chain: &'static str,
}

/// Returns a firewall with the rules of ufw and the Engine, loaded through `program`.
fn ip6tables(program: &str, list: &'static str, expected_chain: &'static str) -> Ipv6Firewall {
    let load = [UFW6, DOCKER].map(|rules| format!("{program}-restore --noflush <<'X'\n{rules}X\n"));
    Ipv6Firewall {
        load: load.concat(),
        list,
        expected_chain,
    }
}

/// Lists the firewall's rules without comments and counters.
fn rules(node: &NetNamespace, firewall: &Ipv6Firewall) -> Vec<String> {
    let text = node.run(firewall.list);
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let lines = lines.map(|line| line.split(" [").next().unwrap_or_default().to_owned());
    lines.collect()
}

/// Flushes the neighbour caches, so that neighbour discovery has to pass the firewall.
fn flush_neighbours(bed: &Bed) {
    for container in bed.containers.values() {
        container.run("ip -6 neigh flush dev eth0");
    }
    for node in &bed.nodes {
        for n in [1, 2] {
            let bridge = naming::bridge(network(n));
            node.run(&format!("ip -6 neigh flush dev {bridge}"));
        }
    }
}

/// Runs on the topology of `Bed`, in four phases: the firewall blocks cluster traffic; the allow rules let it pass;
/// networks stay isolated; and clearing the rules restores the firewall.
fn assert_cluster_traffic_passes(name: &str, firewall: &Ipv6Firewall) {
    with_dual_stack(name, |bed| {
        bed.settle_as(&READY, dual_stack_view);
        for node in &bed.nodes {
            node.run(&firewall.load);
        }
        let before = rules(&bed.nodes[0], firewall);
        let [virtual_ip, task1, task2] = [2, 101, 102].map(|host| ipv6_host(address(1, host)));
        assert!(
            http_get(&bed.containers["caller1"], &task2).is_err(),
            "the firewall blocks traffic without the allow rules"
        );
        // The allow rules let cluster traffic pass.
        for (index, node) in bed.nodes.iter().enumerate() {
            allow_cluster_traffic(node, &dual_stack_view(index, &READY), firewall.expected_chain);
        }
        flush_neighbours(&bed);
        let response = http_get(&bed.containers["caller1"], &task2);
        assert!(
            response.is_ok(),
            "a task is reachable by address on the same network: {response:?}"
        );
        for from in ["caller1", "caller2", "task1", "task2"] {
            assert_eq!(
                sample_backends(&bed.containers[from], &virtual_ip).0,
                both_tasks(),
                "{from}"
            );
        }
        for entry in ["[fd99::11]:8001", "[fd99::12]:8001"] {
            let (backends, client_addresses) = sample_backends(&bed.client, entry);
            assert_eq!(backends, both_tasks(), "{entry}");
            assert_eq!(
                client_addresses,
                bracketed_set(&["fd99::99"]),
                "the client's own address is preserved"
            );
        }
        let outsider = &bed.containers["outsider"];
        assert_eq!(
            sample_backends(outsider, "[fd99::11]:8001").0,
            both_tasks(),
            "through the published port"
        );
        // Networks stay isolated.
        bed.client.run("ip -6 route add fd12:3456:789a::/48 via fd99::11");
        for from in [outsider, &bed.client] {
            assert!(
                http_get(from, &task1).is_err(),
                "a task address is unreachable from outside its network"
            );
        }
        // Clearing the rules restores the firewall.
        bed.nodes[0].within(async || {
            let reconciler = FirewallReconciler::start(
                Arc::new(LinuxKernel::open().expect("netlink")),
                Probes::default(),
                PathBuf::new(),
            );
            reconciler.clear();
            let mut state = reconciler.status();
            let cleared =
                tokio::time::timeout(Duration::from_secs(20), state.wait_for(|state| state.cleared));
            cleared
                .await
                .expect("the rules are removed before the timeout")
                .expect("the reconciler is running");
        });
        assert_eq!(
            rules(&bed.nodes[0], firewall),
            before,
            "all managed rules are removed"
        );
    });
}

#[test]
fn works_with_ip6tables_nft() {
    let list = "ip6tables-nft-save -t filter";
    let firewall = ip6tables("ip6tables-nft", list, "ip6tables (nft) DOCKER-USER");
    assert_cluster_traffic_passes("ip6-nft", &firewall);
}

#[test]
fn works_with_ip6tables_legacy() {
    let list = "ip6tables-legacy-save -t filter";
    let firewall = ip6tables("ip6tables-legacy", list, "ip6tables (legacy) DOCKER-USER");
    assert_cluster_traffic_passes("ip6-legacy", &firewall);
}

#[test]
fn works_with_firewalld_over_ipv6() {
    // Like the real firewalld, accept neighbour discovery, which IPv6 cannot work without.
    let accept_ndp =
        "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept\n        ct state invalid drop";
    let rules = FIREWALLD.replace("ct state invalid drop", accept_ndp);
    let firewall = Ipv6Firewall {
        load: format!("nft -f - <<'X'\n{rules}X\n"),
        list: "nft list table inet firewalld",
        expected_chain: "inet firewalld filter_FORWARD",
    };
    assert_cluster_traffic_passes("ip6-zones", &firewall);
}
