//! DNS tests against a real kernel. A container's UDP and TCP queries to port 53 of its gateway are
//! redirected to the agent's port, even if a resolver on the host has bound port 53 on all addresses.
//!
//! `host()` sets up the test's network namespace as node 1 (10.99.0.11) of three, with the bridge of one
//! network, 10.128.0.0/16, and its port `veth1`. A view is the network state that the managers send to one
//! node, and `reconcile` applies it to the kernel. `web` resolves to the service's virtual IP, and
//! `tasks.web` to its task.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::network::dns::{DnsServer, DnsServerConfig};
use shoal_agent::network::kernel::linux::LinuxKernel;
use shoal_agent::network::kernel::{Kernel as _, apply_all};
use shoal_agent::network::model::naming;
use shoal_agent::network::model::naming::DNS_PORT;
use shoal_agent::network::model::view::{ExternalAccess, View};
use shoal_agent::network::reconciler::desired::desired;
use shoal_agent::network::reconciler::diff::diff;
use shoal_proto::id::TaskId;
use shoal_proto::time::Timestamp;
use tokio::task::spawn_blocking;

use crate::fixture::{HOST, endpoint, host, network, node, published_service, reconcile, service, view};
use crate::netns::{NetNamespace, in_new_namespace, run, wait_until};

/// The gateway of the sample network on the first node.
pub(crate) const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 128, 128, 16);
const VIRTUAL_IP: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 7);
pub(crate) const TASK: Ipv4Addr = Ipv4Addr::new(10, 128, 8, 1);

/// Returns a view with the service `web` and its task at `TASK` on this node.
pub(crate) fn cluster() -> View {
    let mut view = view();
    let mut web = published_service(network(), VIRTUAL_IP, &[]);
    "web".clone_into(&mut web.name);
    web.aliases.insert(network(), vec!["www".to_owned()]);
    view.services.insert(service(1), web);
    let task = TaskId::new(Timestamp::from_ms(1), 1);
    let task_endpoint = endpoint(service(1), network(), TASK, node(1));
    view.endpoints.insert(task, task_endpoint);
    view
}

/// Creates a container that is attached to the sample network's bridge.
pub(crate) fn container(port: &str, address: Ipv4Addr) -> NetNamespace {
    let container = NetNamespace::new();
    let (bridge, pid) = (naming::bridge(network()), container.pid());
    run(&format!(
        "ip link add {port} type veth peer name eth0 netns {pid} && ip link set {port} master {bridge} up"
    ));
    container.run(&format!(
        "ip addr add {address}/16 dev eth0 && ip link set eth0 up && ip route add default via {GATEWAY}"
    ));
    container
}

/// Sends an A query for `name` over TCP and returns the raw response.
fn query_over_tcp(name: &str) -> Vec<u8> {
    // The header: id 7, recursion desired, one question.
    let mut query = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(u8::try_from(label.len()).expect("the label length fits in a byte"));
        query.extend(label.bytes());
    }
    // The end of the name, type A, class IN.
    query.extend([0, 0, 1, 0, 1]);
    let length = u16::try_from(query.len()).expect("short").to_be_bytes();
    let mut stream = TcpStream::connect((GATEWAY, 53)).expect("a connection");
    stream
        .set_read_timeout(Some(Duration::from_secs(10)))
        .expect("set the read timeout");
    stream.write_all(&[&length[..], &query].concat()).expect("sent");
    let mut length = [0; 2];
    stream.read_exact(&mut length).expect("read the response length");
    let mut response = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut response).expect("read the response");
    response
}

#[test]
fn redirects_gateway_port_53_only_for_containers() {
    in_new_namespace(async || {
        host();
        // Simulate a host resolver that binds port 53 exclusively, so the agent cannot share the port with
        // any socket option.
        let _datagrams = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 53)).expect("bind UDP port 53");
        let host_resolver = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 53)).expect("bind TCP port 53");
        let view = cluster();
        let container = Arc::new(container("task1", TASK));
        let kernel = LinuxKernel::open().expect("netlink");
        reconcile(&kernel, &view).await;
        let dns = DnsServer::start(DnsServerConfig::default());
        dns.set_view(Arc::new(view));
        let client = Arc::clone(&container);
        let queries = spawn_blocking(move || {
            let lookup = |name: &str| client.try_run(&format!("busybox nslookup -type=a {name} {GATEWAY}"));
            wait_until("a DNS response", || lookup("web").is_ok());
            for (name, address) in [("web", VIRTUAL_IP), ("WWW.", VIRTUAL_IP), ("tasks.web", TASK)] {
                let output = lookup(name).unwrap_or_else(|stderr| panic!("{name}: {stderr}"));
                assert!(
                    output.contains(&format!("Address: {address}")),
                    "{name}: {output}"
                );
            }
            let response = client.within(async || query_over_tcp("tasks.web"));
            assert!(response.ends_with(&TASK.octets()), "{response:?}");
        });
        queries.await.expect("the DNS queries succeed");
        assert_eq!(*dns.problems().borrow(), [].into());
        // The host's own connections to port 53 are not redirected. This one is the first that the host
        // resolver accepts, so no container query reached it.
        let host_connection = TcpStream::connect((GATEWAY, 53)).expect("the host's resolver");
        let (_, caller) = host_resolver
            .accept()
            .expect("the host's resolver receives the connection");
        assert_eq!(caller, host_connection.local_addr().expect("bound"));
        assert!(TcpStream::connect((GATEWAY, DNS_PORT)).is_ok());
    });
}

#[test]
fn standalone_container_resolves_services_via_the_host_resolver_address() {
    in_new_namespace(async || {
        host();
        let mut view = cluster();
        let network = view
            .networks
            .get_mut(&network())
            .expect("the fixture's network exists");
        network.external_access = ExternalAccess::Allowed;
        let (standalone, task) = (
            container("standalone", [10, 128, 128, 20].into()),
            container("task1", TASK),
        );
        let kernel = LinuxKernel::open().expect("netlink");
        let mut observed = kernel.inspect(Some(HOST)).await.expect("inspect the kernel");
        // A standalone container is one that Shoal did not start. It queries the host's resolver,
        // 198.51.100.53.
        observed.local.resolver = Some([198, 51, 100, 53].into());
        let ops = diff(&desired(&view, &observed.local), &observed);
        let failed = apply_all(&kernel, &ops).await;
        assert!(failed.is_empty(), "{failed:?}");
        let dns = DnsServer::start(DnsServerConfig::default());
        dns.set_view(Arc::new(view));
        let queries = spawn_blocking(move || {
            let lookup = |container: &NetNamespace, server: &str| {
                container.try_run(&format!("timeout 3 busybox nslookup -type=a web {server}"))
            };
            wait_until("a DNS response", || lookup(&standalone, "198.51.100.53").is_ok());
            let output = lookup(&standalone, "198.51.100.53").expect("a DNS response");
            assert!(output.contains(&format!("Address: {VIRTUAL_IP}")), "{output}");
            // Queries are not redirected if they go to another resolver, or if they are a task's fallback to
            // the host's resolver. Neither server exists here, so both lookups fail.
            assert!(lookup(&standalone, "198.51.100.54").is_err());
            assert!(lookup(&task, "198.51.100.53").is_err());
        });
        queries.await.expect("the DNS queries succeed");
    });
}

#[test]
fn listener_binds_before_the_bridge_exists_and_survives_its_recreation() {
    in_new_namespace(async || {
        let dns = DnsServer::start(DnsServerConfig::default());
        let view = cluster();
        dns.set_view(Arc::new(view.clone()));
        // The server binds `GATEWAY` and `DNS_PORT`, although no interface has that address yet.
        spawn_blocking(|| {
            wait_until("the DNS listener", || {
                run("ss -Hlnut").contains("10.128.128.16:4753")
            })
        })
        .await
        .expect("the DNS listener is bound");
        host();
        let container = Arc::new(container("task1", TASK));
        let kernel = LinuxKernel::open().expect("netlink");
        reconcile(&kernel, &view).await;
        let lookup =
            |container: &NetNamespace| container.try_run(&format!("busybox nslookup -type=a web {GATEWAY}"));
        let client = Arc::clone(&container);
        spawn_blocking(move || wait_until("a DNS response", || lookup(&client).is_ok()))
            .await
            .expect("the DNS query succeeds");
        // The Engine may recreate the bridge.
        let bridge = naming::bridge(network());
        run(&format!(
            "ip link del {bridge} && ip link add {bridge} type bridge && ip addr add {GATEWAY}/16 dev {bridge}
             ip link set {bridge} up && ip link set task1 master {bridge}"
        ));
        container.run("ip neigh flush all");
        reconcile(&kernel, &view).await;
        spawn_blocking(move || {
            wait_until("a DNS response on the recreated bridge", || {
                lookup(&container).is_ok()
            })
        })
        .await
        .expect("the DNS query succeeds");
    });
}
