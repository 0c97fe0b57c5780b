//! Tests of the network reconciler against a real kernel. It restores deleted objects, isolates a new bridge
//! port before its task can send, and deletes the conntrack entries of removed tasks.
//!
//! `host()` sets up the test's network namespace as node 1 (10.99.0.11) of three, with the bridge of one
//! network, 10.128.0.0/16, and its port `veth1`. A view is the network state that the managers send to one
//! node. `add_service(view, 1, 6)` adds service 1 with six tasks, from 10.128.8.16 on, spread over the nodes.
//! An isolated bridge port cannot reach the other ports directly, so its packets pass through Shoal's
//! nftables rules.

use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_agent::network::kernel::linux::LinuxKernel;
use shoal_agent::network::kernel::{DnatFlows, Kernel as _, StaleFlows};
use shoal_agent::network::model::naming;
use shoal_agent::network::model::view::View;
use shoal_agent::network::reconciler::desired::desired;
use shoal_agent::network::reconciler::diff::diff;
use shoal_agent::network::reconciler::{NetworkReconciler, NetworkTarget, ReconcileTiming};

use crate::fixture::{HOST, add_service, assert_foreign_objects_exist, host, network, view};
use crate::netns::{in_new_namespace, run};

/// Timings with an hour between periodic resyncs, so that only events trigger a pass.
pub(crate) const TIMINGS: ReconcileTiming = ReconcileTiming {
    resync_ms: 3_600_000,
    resync_min_ms: 100,
    retry_ms: 50,
    retry_max_ms: 400,
};

/// Opens the kernel for a reconciler. It ignores the test machine's resolvers, which may lie in a subnet of the view.
pub(crate) fn kernel_without_resolvers() -> Arc<LinuxKernel> {
    let kernel = LinuxKernel::open().expect("netlink");
    Arc::new(kernel.with_resolv_conf("/nonexistent/etc/resolv.conf".into()))
}

/// Starts a reconciler and waits until it has applied `view`.
async fn start_reconciler(kernel: &Arc<LinuxKernel>, view: &View) -> NetworkReconciler {
    let (reconciler, _task) = NetworkReconciler::start(kernel.clone(), TIMINGS);
    apply_view(&reconciler, view, 1).await;
    reconciler
}

/// Submits `view` with this index and waits until the reconciler has applied it.
pub(crate) async fn apply_view(reconciler: &NetworkReconciler, view: &View, index: u64) {
    reconciler.set_target(NetworkTarget::Apply {
        view: Arc::new(view.clone()),
        index,
        spared: Arc::default(),
    });
    let mut status = reconciler.status();
    let applied = status.wait_for(|status| status.applied == index);
    let in_time = tokio::time::timeout(Duration::from_secs(60), applied)
        .await
        .is_ok();
    assert!(in_time, "{:?}", reconciler.status().borrow());
}

/// Waits until the kernel matches `view`, and returns the elapsed time.
async fn wait_for_repair(kernel: &LinuxKernel, view: &View, fault: &str) -> Duration {
    let start = Instant::now();
    loop {
        let observed = kernel.inspect(Some(HOST)).await.expect("inspect the kernel");
        let remaining = diff(&desired(view, &observed.local), &observed);
        if remaining.is_empty() {
            return start.elapsed();
        }
        assert!(
            start.elapsed() < Duration::from_secs(20),
            "{fault}: {remaining:?}"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[test]
fn repairs_drift_automatically() {
    in_new_namespace(async || {
        host();
        let kernel = kernel_without_resolvers();
        let mut service_view = view();
        add_service(&mut service_view, 1, 6);
        let _reconciler = start_reconciler(&kernel, &service_view).await;
        // `shlvx` is the tunnel device, and Shoal's routing rules have priorities from 5171.
        for fault in [
            "ip route del 10.128.8.17",
            "ip rule del pref 5176",
            "ip neigh del 10.255.0.2 dev shlvx",
            "bridge fdb del 02:5e:00:00:00:03 dev shlvx",
            "ip addr del 10.255.0.1/16 dev shlvx",
            "ip link set shlvx down",
            "ip link del shlvx",
            "bridge link set dev veth1 isolated off",
            "nft flush chain ip shoal guard",
            "nft flush map ip shoal balanced",
            "nft flush ruleset; nft 'add table ip others'",
        ] {
            run(fault);
            let elapsed = wait_for_repair(&kernel, &service_view, fault).await;
            println!("{fault}: repaired after {} ms", elapsed.as_millis());
            assert_foreign_objects_exist();
        }
    });
}

#[test]
fn restores_sysctls_automatically() {
    in_new_namespace(async || {
        host();
        let kernel = kernel_without_resolvers();
        let _reconciler = start_reconciler(&kernel, &view()).await;
        for setting in [
            "ip_forward=0",
            "conf.shlvx.forwarding=0",
            "conf.shlvx.rp_filter=1",
        ] {
            // Let the passes that earlier events have caused finish.
            tokio::time::sleep(Duration::from_millis(500)).await;
            run(&format!("sysctl -qw net.ipv4.{setting}"));
            wait_for_repair(&kernel, &view(), setting).await;
        }
    });
}

#[test]
fn isolates_a_new_bridge_port_promptly() {
    in_new_namespace(async || {
        host();
        let kernel = kernel_without_resolvers();
        let _reconciler = start_reconciler(&kernel, &view()).await;
        let bridge = naming::bridge(network());
        for n in 2..6 {
            run(&format!("ip link add veth{n} type veth peer name inner{n}"));
            run(&format!("ip link set veth{n} master {bridge} up"));
            let start = Instant::now();
            while !run(&format!("bridge -d link show dev veth{n}")).contains("isolated on") {
                assert!(
                    start.elapsed() < Duration::from_secs(20),
                    "veth{n} is not isolated"
                );
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            println!("veth{n}: isolated within {} ms", start.elapsed().as_millis());
        }
    });
}

#[test]
fn deletes_conntrack_entries_of_a_removed_task() {
    in_new_namespace(async || {
        let kernel = LinuxKernel::open().expect("netlink");
        // Add two task addresses. A rule that uses `ct` turns on connection tracking in this namespace.
        run(
            "ip addr add 10.128.8.17/32 dev lo; ip addr add 10.128.8.18/32 dev lo
             nft 'add table ip track; add chain ip track out { type filter hook output priority 0; }'
             nft 'add rule ip track out ct state new counter'",
        );
        let socket = std::net::UdpSocket::bind("0.0.0.0:0").expect("a socket");
        let addresses = [[10, 128, 8, 17], [10, 128, 8, 18]];
        for address in addresses {
            let task =
                std::net::UdpSocket::bind((std::net::Ipv4Addr::from(address), 5_353)).expect("a socket");
            let _sent = socket
                .send_to(b"x", task.local_addr().expect("bound"))
                .expect("send a datagram");
        }
        // There is one UDP entry for each task. `delete_connections` returns how many it deleted.
        let removed_flows = StaleFlows {
            removed: [std::net::Ipv4Addr::from(addresses[0]).into()].into(),
            ..StaleFlows::default()
        };
        assert_eq!(
            kernel
                .delete_connections(&removed_flows)
                .await
                .expect("delete conntrack entries"),
            1
        );
        assert_eq!(
            kernel
                .delete_connections(&removed_flows)
                .await
                .expect("delete conntrack entries"),
            0,
            "the entry is already deleted"
        );
        // A draining task loses its UDP entries too, so that those flows move to other tasks.
        let draining_flows = StaleFlows {
            draining: [std::net::Ipv4Addr::from(addresses[1]).into()].into(),
            ..StaleFlows::default()
        };
        assert_eq!(
            kernel
                .delete_connections(&draining_flows)
                .await
                .expect("delete conntrack entries"),
            1
        );
    });
}

#[test]
fn skips_conntrack_entries_of_closed_connections() {
    in_new_namespace(async || {
        let kernel = LinuxKernel::open().expect("netlink");
        // Add two task addresses. A rule that uses `ct` turns on connection tracking in this namespace.
        run(
            "ip link set lo up; ip addr add 10.128.8.17/32 dev lo; ip addr add 10.128.8.18/32 dev lo
             nft 'add table ip track; add chain ip track out { type filter hook output priority 0; }'
             nft 'add rule ip track out ct state new counter'",
        );
        let task = std::net::Ipv4Addr::from([10, 128, 8, 17]);
        let listener = std::net::TcpListener::bind((task, 9_000)).expect("a socket");
        let address = listener.local_addr().expect("bound");
        let flows = DnatFlows {
            tasks: [task, std::net::Ipv4Addr::from([10, 128, 8, 18])]
                .map(Into::into)
                .into(),
            ..DnatFlows::default()
        };
        // Open two connections and close the first.
        let closed = std::net::TcpStream::connect(address).expect("connect to the listener");
        let (server, _) = listener.accept().expect("accept the connection");
        let open = std::net::TcpStream::connect(address).expect("connect to the listener");
        assert_eq!(
            kernel
                .count_connections(&flows)
                .await
                .expect("count conntrack entries"),
            2
        );
        drop(closed);
        drop(server);
        let one_closed = async {
            while kernel
                .count_connections(&flows)
                .await
                .expect("count conntrack entries")
                > 1
            {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let in_time = tokio::time::timeout(Duration::from_secs(20), one_closed).await;
        in_time.expect("conntrack records the closed connection");
        let mut removed_flows = StaleFlows::default();
        removed_flows.removed.extend(&flows.tasks);
        assert_eq!(
            kernel
                .delete_connections(&removed_flows)
                .await
                .expect("delete conntrack entries"),
            1,
            "a closed connection is skipped: a new one may reuse its tuple before the delete request \
             arrives"
        );
        // Repeat with many addresses in one request.
        let more = (1..=8).map(|host| std::net::Ipv4Addr::new(10, 128, 9, host));
        removed_flows.removed.extend(more.map(std::net::IpAddr::from));
        let new_connection = std::net::TcpStream::connect(address).expect("connect to the listener");
        assert_eq!(
            kernel
                .delete_connections(&removed_flows)
                .await
                .expect("delete conntrack entries"),
            1
        );
        drop((open, new_connection));
    });
}
