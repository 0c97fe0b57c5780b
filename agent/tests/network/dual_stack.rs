//! Tests that IPv6 traffic behaves like IPv4 traffic on two nodes with dual-stack networks.
//!
//! They run on `packets::Bed`, a cluster of network namespaces. Node 1 (10.99.0.11) has the containers
//! `task1` and `caller1`, and node 2 (10.99.0.12) has `task2` and `caller2`. On their network,
//! 10.128.16.0/20, the addresses end in 101 and 102 for the tasks, 51 and 52 for the callers, and 2 for the
//! virtual IP of the tasks' service, which publishes port 8001. `outsider` is on a second network, and
//! `client` (10.99.0.99) is outside the cluster. `bed.nodes` is indexed from 0.
//!
//! `address(n, x)` is the IPv4 address that ends in `x` on network `n`, and `ipv6_host` gives its IPv6
//! counterpart. A host 10.99.0.X also has the address `fd99::X`. `settle_as` configures both nodes from a
//! view, the network state that the managers send to a node, in which the listed tasks are ready.
//! `sample_backends` makes many requests, and returns the tasks that responded and the client addresses that
//! they saw.

mod firewall;
mod wireguard;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use shoal_agent::network::kernel::linux::LinuxKernel;
use shoal_agent::network::kernel::{Kernel as _, apply_all};
use shoal_agent::network::model::naming;
use shoal_agent::network::model::view::{ExternalAccess, Isolation, View};
use shoal_agent::network::model::{Bridging, DesiredNetworkState};
use shoal_agent::network::reconciler::diff::diff;
use shoal_proto::net::ipv6_prefix::Ipv6Prefix;

use crate::fixture::{self, HOST, add_service, assert_foreign_objects_exist, host, reconcile};
use crate::netns::{NetNamespace, in_new_namespace, run, wait_until};
use crate::packets::{
    Bed, address, block, both_tasks, cluster, http_get, network, sample_backends, with_either_bridging,
};

/// The test bed's containers: name, network number and last byte of the address. A name that ends in `2` is
/// on the second node.
const MEMBERS: [(&str, u8, u8); 5] = [
    ("task1", 1, 101),
    ("task2", 1, 102),
    ("caller1", 1, 51),
    ("caller2", 1, 52),
    ("outsider", 2, 61),
];

fn prefix() -> Ipv6Prefix {
    "fd12:3456:789a::/96".parse().expect("a prefix")
}

/// Returns the IPv6 counterpart of a cluster address: the /96 prefix followed by the IPv4 address.
pub(crate) fn to_ipv6(ipv4: Ipv4Addr) -> Ipv6Addr {
    prefix().address(ipv4)
}

/// Returns the IPv6 counterpart of an address in brackets, as written before a port.
pub(crate) fn ipv6_host(ipv4: Ipv4Addr) -> String {
    format!("[{}]", to_ipv6(ipv4))
}

/// Returns the view with IPv6 enabled on the overlay, all networks and all peers.
pub(crate) fn with_ipv6(mut view: View) -> View {
    view.overlay.prefix = Some(prefix());
    for network in view.networks.values_mut() {
        network.prefix = Some(prefix());
    }
    for id in view.peers.clone().keys() {
        let peer = &mut view.peers[id];
        let [.., last] = peer.host.octets();
        let peer_address = format!("fd99::{last}").parse().expect("an address");
        peer.ipv6 = Some([peer_address].into());
    }
    view
}

pub(crate) fn dual_stack_view(node_index: usize, ready: &[&str]) -> View {
    with_ipv6(cluster(node_index, ready))
}

/// Adds IPv6 addresses to all hosts, bridges and containers of a test bed, as the operator and the Engine
/// would.
pub(crate) fn enable_ipv6(bed: &mut Bed) {
    let bridge_filtering =
        |namespace: &NetNamespace| namespace.run("sysctl -n net.bridge.bridge-nf-call-iptables");
    for (index, node) in bed.nodes.iter().enumerate() {
        let setting = bridge_filtering(node);
        node.run(&format!(
            "sysctl -qw net.bridge.bridge-nf-call-ip6tables={}; ip addr add fd99::{}/64 dev eth0 nodad",
            setting.trim(),
            11 + index
        ));
        for n in [1, 2] {
            let gateway = to_ipv6(block(n, index).first());
            let bridge = naming::bridge(network(n));
            node.run(&format!("ip addr add {gateway}/116 dev {bridge} nodad"));
        }
    }
    bed.client.run("ip addr add fd99::99/64 dev eth0 nodad");
    for (name, n, last) in MEMBERS {
        let node_index = usize::from(name.ends_with('2'));
        let gateway = to_ipv6(block(n, node_index).first());
        bed.containers[name].run(&format!(
            "ip addr add {}/116 dev eth0 nodad && ip -6 route add default via {gateway}",
            to_ipv6(address(n, last))
        ));
    }
    for task in ["task1", "task2"] {
        let root = bed.dir.join(task);
        let container = &bed.containers[task];
        container.run("sysctl -qw net.ipv6.bindv6only=1");
        let serving = container.start(&format!("busybox httpd -f -p [::]:80 -h {}", root.display()));
        wait_until("the task listens", || http_get(container, "[::1]").is_ok());
        bed.tasks.push(serving);
    }
}

/// Runs a scenario on dual-stack nodes, with bridge netfilter off and on.
pub(crate) fn with_dual_stack(name: &str, scenario: impl Fn(Bed)) {
    with_either_bridging(name, |mut bed| {
        enable_ipv6(&mut bed);
        scenario(bed);
    });
}

/// Returns IPv6 addresses in brackets, as the tasks report their clients.
pub(crate) fn bracketed_set(addresses: &[&str]) -> BTreeSet<String> {
    addresses.iter().map(|address| format!("[{address}]")).collect()
}

#[test]
fn virtual_ip_balances_over_ipv6() {
    with_dual_stack("vip6", |bed| {
        bed.settle_as(&["task1", "task2"], dual_stack_view);
        let virtual_ip = ipv6_host(address(1, 2));
        for (from, host) in [("caller1", 51), ("caller2", 52)] {
            let caller_address = to_ipv6(address(1, host)).to_string();
            let seen = sample_backends(&bed.containers[from], &virtual_ip);
            assert_eq!(seen, (both_tasks(), bracketed_set(&[&caller_address])), "{from}");
        }
        for from in ["task1", "task2"] {
            let responders = sample_backends(&bed.containers[from], &virtual_ip).0;
            assert_eq!(responders, both_tasks(), "{from} reaches its own service");
        }
        for node in &bed.nodes {
            assert_eq!(sample_backends(node, &virtual_ip).0, both_tasks(), "from a node");
        }
        for (from, to) in [
            ("caller1", 101),
            ("caller1", 102),
            ("caller2", 101),
            ("caller2", 102),
        ] {
            let response = http_get(&bed.containers[from], &ipv6_host(address(1, to)));
            assert!(response.is_ok(), "{from} to {to}: {response:?}");
        }
        // IPv4 is unaffected.
        assert_eq!(
            sample_backends(&bed.containers["caller1"], "10.128.16.2").0,
            both_tasks()
        );
    });
}

#[test]
fn published_port_works_over_ipv6_and_preserves_the_client_address() {
    with_dual_stack("mesh6", |bed| {
        bed.settle_as(&["task1", "task2"], dual_stack_view);
        for target in ["[fd99::11]:8001", "[fd99::12]:8001"] {
            let seen = sample_backends(&bed.client, target);
            assert_eq!(seen, (both_tasks(), bracketed_set(&["fd99::99"])), "{target}");
        }
        for node in &bed.nodes {
            for target in ["[fd99::11]:8001", "[fd99::12]:8001"] {
                assert_eq!(
                    sample_backends(node, target).0,
                    both_tasks(),
                    "from a node: {target}"
                );
            }
            let stderr = http_get(node, "[::1]:8001").expect_err("published ports are not reachable on ::1");
            assert!(
                stderr.contains("refused"),
                "the connection must be refused, so that clients fall back to 127.0.0.1: {stderr}"
            );
        }
        let outsider = &bed.containers["outsider"];
        assert_eq!(
            sample_backends(outsider, "[fd99::11]:8001").0,
            both_tasks(),
            "from another network"
        );
        bed.settle_as(&["task2"], dual_stack_view);
        for target in ["[fd99::11]:8001", "[fd99::12]:8001"] {
            assert_eq!(
                sample_backends(&bed.client, target).0,
                ["task2".to_owned()].into(),
                "{target}"
            );
        }
    });
}

/// Returns a view with the same tasks on the cluster's built-in network, where they are isolated from each
/// other, have no virtual IPs and are reachable only through published ports.
fn isolated_view(node_index: usize, ready: &[&str]) -> View {
    let mut view = dual_stack_view(node_index, ready);
    let local_node = view.node;
    view.networks.remove(&network(2));
    let builtin = view.networks.get_mut(&network(1)).expect("the network exists");
    (builtin.isolation, builtin.attachable) = (Isolation::Isolated, false);
    builtin.blocks.retain(|node, _| *node == local_node);
    for service in view.services.values_mut() {
        service.addresses.clear();
    }
    view
}

#[test]
fn published_port_of_isolated_tasks_works_over_ipv6() {
    with_dual_stack("isolated6", |bed| {
        bed.settle_as(&["task1", "task2"], isolated_view);
        for target in ["[fd99::11]:8001", "[fd99::12]:8001"] {
            let seen = sample_backends(&bed.client, target);
            assert_eq!(seen, (both_tasks(), bracketed_set(&["fd99::99"])), "{target}");
        }
        for (from, to) in [("caller1", 101), ("caller1", 102), ("task1", 102)] {
            let stderr = http_get(&bed.containers[from], &ipv6_host(address(1, to)))
                .expect_err("the tasks are isolated");
            assert!(!stderr.contains("refused"), "{from} to {to}: {stderr}");
        }
        let from = &bed.containers["caller1"];
        assert_eq!(
            sample_backends(from, "[fd99::12]:8001").0,
            both_tasks(),
            "through the published port"
        );
        bed.settle_as(&["task2"], isolated_view);
        for target in ["[fd99::11]:8001", "[fd99::12]:8001"] {
            assert_eq!(
                sample_backends(&bed.client, target).0,
                ["task2".to_owned()].into(),
                "{target}"
            );
        }
    });
}

#[test]
fn service_without_ready_tasks_refuses_ipv6_connections() {
    with_dual_stack("refuse6", |bed| {
        bed.settle_as(&[], dual_stack_view);
        // The address that ends in 3 and port 8003 belong to a service without any tasks.
        let calls = [
            (&bed.containers["caller1"], ipv6_host(address(1, 2))),
            (&bed.containers["caller2"], ipv6_host(address(1, 3))),
            (&bed.nodes[0], ipv6_host(address(1, 2))),
            (&bed.nodes[0], "[::1]:8001".to_owned()),
            (&bed.client, "[fd99::11]:8001".to_owned()),
            (&bed.client, "[fd99::12]:8003".to_owned()),
        ];
        for (from, target) in calls {
            let stderr = http_get(from, &target).expect_err("the service has no ready task");
            assert!(stderr.contains("refused"), "{target}: {stderr}");
        }
    });
}

#[test]
fn task_ipv6_addresses_are_unreachable_from_outside_their_network() {
    with_dual_stack("isolation6", |bed| {
        bed.settle_as(&["task1", "task2"], dual_stack_view);
        bed.client.run("ip -6 route add fd12:3456:789a::/48 via fd99::11");
        for from in [&bed.containers["outsider"], &bed.client] {
            for host in [101, 102, 2] {
                let stderr =
                    http_get(from, &ipv6_host(address(1, host))).expect_err("the network is isolated");
                assert!(!stderr.contains("refused"), "{host}: {stderr}");
            }
        }
        assert!(http_get(&bed.containers["caller1"], &ipv6_host(address(1, 101))).is_ok());
    });
}

#[test]
fn egress_is_masqueraded_and_blocked_on_internal_networks() {
    with_dual_stack("egress6", |bed| {
        // Run the tasks' server on the external client, so that it reports the source address of a request.
        let scripts = bed.dir.join("task1");
        bed.client.run("sysctl -qw net.ipv6.bindv6only=1");
        let _serving = bed
            .client
            .start(&format!("busybox httpd -f -p [::]:80 -h {}", scripts.display()));
        wait_until("the client listens", || http_get(&bed.client, "[::1]").is_ok());
        bed.settle_as(&["task1", "task2"], dual_stack_view);
        let seen = sample_backends(&bed.containers["outsider"], "[fd99::99]").1;
        assert_eq!(seen, bracketed_set(&["fd99::11"]));
        // Make the outsider's network internal.
        bed.settle_as(&["task1", "task2"], |node_index, ready| {
            let mut view = dual_stack_view(node_index, ready);
            let internal = view.networks.get_mut(&network(2)).expect("the network exists");
            internal.external_access = ExternalAccess::Blocked;
            view
        });
        let outsider = &bed.containers["outsider"];
        outsider.run("ip -6 neigh flush dev eth0");
        assert!(
            http_get(outsider, "[fd99::99]").is_err(),
            "an internal network has no egress"
        );
        // Neighbour discovery still works: the connection is refused by the node instead of timing out.
        let gateway = ipv6_host(block(2, 0).first());
        let stderr = http_get(outsider, &gateway).expect_err("the gateway has no listener");
        assert!(stderr.contains("refused"), "{stderr}");
    });
}

#[test]
fn repairs_ipv6_drift_in_one_pass() {
    in_new_namespace(async || {
        host();
        let bridge = naming::bridge(fixture::network());
        run(&format!(
            "ip addr add {}/112 dev {bridge} nodad",
            to_ipv6([10, 128, 128, 16].into())
        ));
        let kernel = LinuxKernel::open().expect("netlink");
        let mut service_view = fixture::view();
        add_service(&mut service_view, 1, 6);
        let service_view = with_ipv6(service_view);
        assert!(!reconcile(&kernel, &service_view).await.is_empty());
        // `shlvx` is the tunnel device. Shoal's routes have protocol 171, and its rules have priorities from
        // 5171.
        for fault in [
            "ip -6 route flush proto 171".to_owned(),
            format!(
                "ip -6 route del local {} table local",
                to_ipv6([10, 128, 0, 1].into())
            ),
            "ip -6 rule del pref 5175".to_owned(),
            format!("ip neigh del {} dev shlvx", to_ipv6([10, 255, 0, 2].into())),
            format!("ip addr del {}/112 dev shlvx", to_ipv6([10, 255, 0, 1].into())),
            "ip addr add fd12:3456:789a::bad/128 dev shlvx".to_owned(),
            format!(
                "ip -6 neigh del proxy {} dev {bridge}",
                to_ipv6([10, 128, 8, 17].into())
            ),
            format!("ip addr del fe80::5348/64 dev {bridge}"),
            format!("ip -6 neigh add proxy fd12::bad dev {bridge}"),
            "ip link set shlvx down".to_owned(),
            "ip link set shlvx mtu 1200".to_owned(),
            "ip link del shlvx".to_owned(),
            format!("sysctl -qw net.ipv6.conf.{bridge}.proxy_ndp=0"),
            "sysctl -qw net.ipv6.conf.all.forwarding=0".to_owned(),
            "nft flush chain ip6 shoal guard".to_owned(),
            "nft flush map ip6 shoal balanced".to_owned(),
            "nft delete table ip6 shoal".to_owned(),
        ] {
            run(&fault);
            assert!(
                !reconcile(&kernel, &service_view).await.is_empty(),
                "drift not detected: {fault}"
            );
            assert_foreign_objects_exist();
        }
        // Switching a network back to IPv4 only removes all its IPv6 state.
        let mut ipv4_only = service_view.clone();
        ipv4_only
            .networks
            .values_mut()
            .for_each(|network| network.prefix = None);
        reconcile(&kernel, &ipv4_only).await;
        let remaining =
            run("ip -6 route show proto 171; ip -6 rule; nft list tables; ip -6 neigh show proxy");
        assert!(
            !remaining.contains("179") && !remaining.contains("ip6 shoal") && !remaining.contains("fd12"),
            "{remaining}"
        );
    });
}

#[test]
fn leaving_removes_all_ipv6_state() {
    in_new_namespace(async || {
        host();
        let dump =
            "ip -6 route show table all proto 171; ip -6 rule; nft list ruleset; ip -6 neigh show proxy";
        let before = run(dump);
        let kernel = LinuxKernel::open().expect("netlink");
        let mut service_view = fixture::view();
        add_service(&mut service_view, 1, 6);
        reconcile(&kernel, &with_ipv6(service_view)).await;
        assert_ne!(run(dump), before);
        let observed = kernel.inspect(Some(HOST)).await.expect("inspect the kernel");
        let ops = diff(&DesiredNetworkState::default(), &observed);
        let failed = apply_all(&kernel, &ops).await;
        assert!(failed.is_empty(), "{failed:?}");
        assert_eq!(run(dump), before);
    });
}

#[test]
fn adds_a_link_local_address_to_the_bridge_immediately() {
    // Neighbour solicitations need a link-local address on the bridge, and the kernel takes seconds to create
    // one itself.
    in_new_namespace(async || {
        host();
        let bridge = naming::bridge(fixture::network());
        run(&format!(
            "sysctl -qw net.ipv6.conf.{bridge}.addr_gen_mode=1; ip -6 addr flush dev {bridge}"
        ));
        let kernel = LinuxKernel::open().expect("netlink");
        reconcile(&kernel, &with_ipv6(fixture::view())).await;
        let observed = run(&format!("ip -6 addr show dev {bridge} scope link -tentative"));
        assert!(observed.contains("fe80::"), "{observed}");
    });
}

#[test]
fn recreated_container_is_reachable() {
    let mut bed = Bed::new("recreate6", Bridging::Plain);
    enable_ipv6(&mut bed);
    bed.settle_as(&["task1", "task2"], dual_stack_view);
    let target = ipv6_host(address(1, 102));
    assert!(http_get(&bed.containers["caller1"], &target).is_ok());
    assert!(http_get(&bed.containers["caller2"], &target).is_ok());
    // The Engine derives the MAC address from the IP address, so a recreated container gets the same one.
    let task = &bed.containers["task2"];
    let mac = task.run("ip -o link show eth0 | sed 's/.*ether //; s/ .*//'");
    let (bridge, task_address) = (naming::bridge(network(1)), to_ipv6(address(1, 102)));
    bed.nodes[1].run(&format!(
        "ip link del v102 && ip link add v102 mtu 1450 type veth peer name eth0 mtu 1450 address {} netns {}
         ip link set v102 master {bridge} up",
        mac.trim(),
        task.pid()
    ));
    task.run(&format!(
        "ip addr add {task_address}/116 dev eth0 nodad && ip link set eth0 up && ip -6 route add default via {}",
        to_ipv6(block(1, 1).first())
    ));
    bed.settle_as(&["task1", "task2"], dual_stack_view);
    for from in ["caller1", "caller2"] {
        wait_until("the recreated container is reachable", || {
            http_get(&bed.containers[from], &target).is_ok()
        });
    }
}
