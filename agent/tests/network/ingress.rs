//! The ingress proxy's traffic, on `packets::Bed`. Commands that run as `PROXY_UID` on the first node stand in for it.

use std::net::{IpAddr, TcpListener, TcpStream};

use shoal_agent::network::firewall::AllowRules;
use shoal_agent::network::kernel::linux::LinuxKernel;
use shoal_agent::network::kernel::{DnatFlows, Kernel as _, ProxyFlows, apply_all};
use shoal_agent::network::model::Bridging;
use shoal_agent::network::model::view::View;
use shoal_agent::network::reconciler::desired::desired;
use shoal_agent::network::reconciler::diff::diff;
use shoal_proto::spec::route::Route;

use crate::firewall::install_firewall;
use crate::fixture::{HOST, service};
use crate::packets::{Bed, address, cluster};
use crate::wireguard::{READY, encrypted_view, settle, start_wireguard};

const PROXY_UID: u32 = 64_123;

/// Gives the tasks' service a route to `port` on the first node.
fn route(bed: &Bed, mut view: View, port: u16) {
    view.services.get_mut(&service(1)).expect("the service").routes = vec![Route::new("a.test", port)];
    bed.nodes[0].within(async || {
        let kernel = LinuxKernel::open().expect("netlink");
        for is_settled in [false, true] {
            let mut observed = kernel.inspect(Some(HOST)).await.expect("inspect the kernel");
            observed.local.proxy_uid = Some(PROXY_UID);
            let ops = diff(&desired(&view, &observed.local), &observed);
            assert_eq!(ops.is_empty(), is_settled, "{ops:?}");
            let failed = apply_all(&kernel, &ops).await;
            assert!(failed.is_empty(), "{failed:?}");
        }
    });
}

fn as_proxy(bed: &Bed, command: &str) -> Result<String, String> {
    bed.nodes[0].try_run(&format!("setpriv --reuid={PROXY_UID} {command}"))
}

fn request(bed: &Bed, target: &str) -> Result<String, String> {
    as_proxy(bed, &format!("curl -sS -m 20 http://{target}/cgi-bin/who"))
}

#[test]
fn proxy_reaches_only_the_routed_ports_of_tasks() {
    let bed = Bed::new("proxy", Bridging::Plain);
    bed.settle(&READY);
    route(&bed, cluster(0, &READY), 80);
    assert_eq!(request(&bed, "10.128.16.101").unwrap(), "task1 10.128.24.0\n");
    assert_eq!(request(&bed, "10.128.16.102").unwrap(), "task2 10.255.0.1\n");
    for target in ["10.128.16.2", "127.0.0.1:8001", "10.99.0.12:8001"] {
        assert!(request(&bed, target).is_err(), "{target}");
    }
    for target in ["10.128.16.102/80", "127.0.0.1/53", "10.99.0.12/4788"] {
        assert!(
            as_proxy(&bed, &format!("bash -c 'echo >/dev/udp/{target}'")).is_err(),
            "{target}"
        );
    }
    route(&bed, cluster(0, &READY), 81);
    assert!(request(&bed, "10.128.16.102").is_err());
}

#[test]
fn proxy_reaches_an_encrypted_network_through_wireguard() {
    let bed = Bed::new("proxy-encrypted", Bridging::Plain);
    let _tunnels = [0, 1].map(|node| start_wireguard(&bed, node));
    settle(&bed, 0);
    settle(&bed, 1);
    route(&bed, encrypted_view(0), 80);
    assert_eq!(request(&bed, "10.128.16.102").unwrap(), "task2 10.255.128.1\n");
}

#[test]
fn drain_counts_proxies_but_not_other_tasks() {
    let bed = Bed::new("proxy-drain", Bridging::Plain);
    bed.settle(&READY);
    let task = IpAddr::V4(address(1, 102));
    let callers = [&bed.nodes[0], &bed.containers["caller1"]];
    let _open = callers.map(|caller| caller.within(async || TcpStream::connect((task, 80)).unwrap()));
    bed.nodes[1].within(async || {
        let kernel = LinuxKernel::open().unwrap();
        for (port, expected) in [(80, 1), (81, 0)] {
            let proxies = Some(ProxyFlows {
                sources: vec!["10.255.0.0/16".parse().unwrap()],
                ports: [port].into(),
            });
            let flows = DnatFlows {
                tasks: [task].into(),
                proxies,
                ..DnatFlows::default()
            };
            assert_eq!(kernel.count_connections(&flows).await.unwrap(), expected);
        }
    });
}

#[test]
fn host_firewall_admits_clients_only_while_the_proxy_has_the_port() {
    let bed = Bed::new("proxy-firewall", Bridging::Plain);
    install_firewall(&bed.nodes[0]);
    let _listener = bed.nodes[0].within(async || TcpListener::bind((HOST, 8_443)).unwrap());
    for (ports, seconds) in [(Some([8_080, 8_443]), 20), (None, 1)] {
        let rules = AllowRules::from_view(&cluster(0, &READY)).with_proxy(ports);
        bed.nodes[0].within(async || LinuxKernel::open().unwrap().sync_firewall(Some(&rules)).await);
        let connected = bed
            .client
            .try_run(&format!("timeout {seconds} bash -c ': >/dev/tcp/{HOST}/8443'"));
        assert_eq!(connected.is_ok(), ports.is_some());
    }
}
