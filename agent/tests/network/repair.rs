//! Tests that one reconcile pass brings the kernel to the desired state after any drift, without touching
//! objects that belong to other software.
//!
//! `host()` sets up the test's network namespace as node 1 (10.99.0.11) of three, with the bridge of one
//! network, 10.128.0.0/16, and its port `veth1`. A view is the network state that the managers send to one
//! node, and `add_service(view, n, tasks)` adds service `n` with that many tasks. `reconcile` applies a view,
//! asserts that a second pass finds nothing to do, and returns the operations of the first.

use shoal_agent::network::kernel::linux::LinuxKernel;
use shoal_agent::network::kernel::{Kernel as _, apply_all};
use shoal_agent::network::model::{DesiredNetworkState, NetworkOp, TunnelKind};
use shoal_agent::network::reconciler::diff::diff;

use crate::fixture::{HOST, add_service, assert_foreign_objects_exist, host, reconcile, view};
use crate::netns::{in_new_namespace, run};

#[test]
fn repairs_drift_in_one_pass() {
    in_new_namespace(async || {
        host();
        let kernel = LinuxKernel::open().expect("netlink");
        let mut service_view = view();
        add_service(&mut service_view, 1, 6);
        add_service(&mut service_view, 2, 0);
        assert!(!reconcile(&kernel, &service_view).await.is_empty());
        // 10.128.0.1 is the virtual IP of service 1, and 10.128.8.17 is its task on node 2. Node N has the
        // tunnel address 10.255.0.N and the MAC address 02:5e:00:00:00:0N.
        // `shlvx` is the tunnel device, Shoal's routing rules have priorities from 5171, and table
        // 1397227522 routes replies to node 2.
        for fault in [
            "ip route del 10.128.8.17",
            "ip route del local 10.128.0.1 table local",
            "ip route flush table 1397227522",
            "ip rule del pref 5176",
            "ip rule del pref 5175",
            "ip rule add pref 17908 nop protocol 171",
            "ip neigh del 10.255.0.2 dev shlvx",
            "bridge fdb del 02:5e:00:00:00:03 dev shlvx",
            "bridge fdb append 02:5e:00:00:00:09 dev shlvx dst 10.99.0.66",
            "ip addr add 10.255.9.9/32 dev shlvx",
            "ip link set shlvx down",
            "ip link set shlvx mtu 1200",
            "ip link del shlvx",
            "ip link del shlvx; ip link add shlvx type bridge",
            "bridge link set dev veth1 isolated off",
            "sysctl -qw net.ipv4.conf.shlvx.rp_filter=1",
            "nft flush chain ip shoal guard",
            "nft flush table ip shoal",
            "nft flush map ip shoal balanced",
            "nft delete table ip shoal",
            "nft add element ip shoal peers '{ 192.0.2.66 }'",
            "nft add chain ip shoal stranger; nft add rule ip shoal stranger accept",
            "nft add set ip shoal strange '{ type ipv4_addr; }'",
            "nft add map ip shoal strange '{ type ipv4_addr : mark; }'",
            "nft delete table ip shoal; nft add table ip shoal; nft add set ip shoal own '{ type mark; }'",
        ] {
            run(fault);
            assert!(
                !reconcile(&kernel, &service_view).await.is_empty(),
                "drift not detected: {fault}"
            );
            assert_foreign_objects_exist();
        }
    });
}

/// Deleting the underlying device also deletes the tunnel, which can happen between reading the kernel's
/// state and applying an operation.
#[test]
fn removing_a_missing_tunnel_succeeds() {
    in_new_namespace(async || {
        host();
        let kernel = LinuxKernel::open().expect("netlink");
        reconcile(&kernel, &view()).await;
        run("ip link del shlvx");
        let op = NetworkOp::RemoveDevice(TunnelKind::Plain);
        // The first attempt uses the cached interface index, and the second uses the name.
        for _ in 0..2 {
            kernel
                .apply(&op)
                .await
                .expect("removing a missing device succeeds");
        }
        assert_foreign_objects_exist();
    });
}

#[test]
fn adds_and_removes_services() {
    in_new_namespace(async || {
        host();
        let kernel = LinuxKernel::open().expect("netlink");
        for tasks in [3, 6, 1, 0, 4] {
            let mut service_view = view();
            add_service(&mut service_view, 1, tasks);
            add_service(&mut service_view, 2, 6 - tasks);
            reconcile(&kernel, &service_view).await;
            // `numgen` is the nftables expression that balances connections.
            assert!(run("nft list table ip shoal").contains("numgen"), "{tasks}");
        }
        reconcile(&kernel, &view()).await;
        let ruleset = run("nft list table ip shoal");
        assert!(!ruleset.contains("numgen"), "{ruleset}");
        assert_foreign_objects_exist();
    });
}

#[test]
fn leaving_removes_all_kernel_state() {
    in_new_namespace(async || {
        host();
        let before =
            run("ip -4 route show table all; ip rule; nft list ruleset; ip -br link | cut -d' ' -f1");
        let kernel = LinuxKernel::open().expect("netlink");
        let mut service_view = view();
        add_service(&mut service_view, 1, 6);
        reconcile(&kernel, &service_view).await;
        let observed = kernel.inspect(Some(HOST)).await.expect("inspect the kernel");
        let ops = diff(&DesiredNetworkState::default(), &observed);
        let failed = apply_all(&kernel, &ops).await;
        assert!(failed.is_empty(), "{failed:?}");
        let after = run("ip -4 route show table all; ip rule; nft list ruleset; ip -br link | cut -d' ' -f1");
        assert_eq!(after, before);
    });
}
