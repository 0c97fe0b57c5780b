//! End-to-end traffic tests on two nodes that are configured from their network views. Hosts and containers
//! are network namespaces.
//!
//! A view is the network state that the managers send to one node: its peers, networks, services and
//! endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::PathBuf;

use shoal_agent::network::kernel::linux::LinuxKernel;
use shoal_agent::network::model::Bridging;
use shoal_agent::network::model::naming;
use shoal_agent::network::model::view::{
    EndpointState, ExternalAccess, Isolation, TrafficEncryption, View, ViewNetwork,
};
use shoal_proto::id::{NetworkId, TaskId};
use shoal_proto::net::subnet::Subnet;
use shoal_proto::time::Timestamp;

use crate::firewall::{allow_cluster_traffic, install_firewall};
use crate::fixture::{endpoint, node, published_service, reconcile_host, service, subnet, view};
use crate::netns::{ChildGuard, NetNamespace, wait_until};

pub(crate) fn network(n: u8) -> NetworkId {
    NetworkId::new(Timestamp::from_ms(7), n.into())
}

/// Returns the address with the last octet `host` on network `n`. Network 1 is 10.128.16.0/20.
pub(crate) fn address(n: u8, host: u8) -> Ipv4Addr {
    [10, 128, n * 16, host].into()
}

/// A test bed of two nodes and an external client on one switch. On network 1, each node has a task of
/// service 1 and a plain container. On network 2, the first node has a plain container.
///
/// ```text
/// client (10.99.0.99) --- switch --+-- node 1 (10.99.0.11): task1, caller1, outsider (network 2)
///                                  +-- node 2 (10.99.0.12): task2, caller2
/// ```
///
/// On network 1, the addresses end in 101 and 102 for the tasks, 51 and 52 for the callers, and 2 for the
/// virtual IP of service 1, which publishes port 8001. `nodes` is indexed from 0.
pub(crate) struct Bed {
    pub(crate) switch: NetNamespace,
    pub(crate) nodes: Vec<NetNamespace>,
    pub(crate) client: NetNamespace,
    pub(crate) containers: BTreeMap<&'static str, NetNamespace>,
    /// The tasks' HTTP servers.
    pub(crate) tasks: Vec<ChildGuard>,
    pub(crate) dir: PathBuf,
}

impl Drop for Bed {
    fn drop(&mut self) {
        let _gone = std::fs::remove_dir_all(&self.dir);
    }
}

impl Bed {
    /// Builds the test bed. `name` only makes its temporary directory unique.
    pub(crate) fn new(name: &str, bridging: Bridging) -> Self {
        let switch = NetNamespace::new();
        switch.run("ip link add switch type bridge && ip link set switch up");
        let mut bed = Self {
            switch,
            nodes: vec![NetNamespace::new(), NetNamespace::new()],
            client: NetNamespace::new(),
            containers: BTreeMap::new(),
            tasks: Vec::new(),
            dir: std::env::temp_dir().join(format!("shoal-packets-{}-{name}", std::process::id())),
        };
        for (node_index, last_octet) in [(0, 11), (1, 12)] {
            let filtered = u8::from(bridging == Bridging::Filtered);
            bed.nodes[node_index].run(&format!(
                "sysctl -qw net.bridge.bridge-nf-call-iptables={filtered}"
            ));
            bed.connect_host(&bed.nodes[node_index], last_octet);
            bed.create_bridges(node_index);
        }
        bed.connect_host(&bed.client, 99);
        bed.add_container("task1", 0, 1, 101);
        bed.add_container("task2", 1, 1, 102);
        bed.add_container("caller1", 0, 1, 51);
        bed.add_container("caller2", 1, 1, 52);
        bed.add_container("outsider", 0, 2, 61);
        for task in ["task1", "task2"] {
            bed.serve(task);
        }
        bed
    }

    /// Connects a host to the switch.
    pub(crate) fn connect_host(&self, host: &NetNamespace, last_octet: u8) {
        let host_pid = host.pid();
        self.switch.run(&format!(
            "ip link add p{last_octet} type veth peer name eth0 netns {host_pid} && ip link set p{last_octet} master switch up"
        ));
        host.run(&format!(
            "ip addr add 10.99.0.{last_octet}/24 dev eth0 && ip link set eth0 up"
        ));
    }

    /// Creates the networks' bridges on a node, as the Engine would.
    fn create_bridges(&self, node_index: usize) {
        for n in [1, 2] {
            let bridge = naming::bridge(network(n));
            let gateway = block(n, node_index).first();
            // Set a fixed MAC address. Without one, a bridge changes its address as ports come and go.
            let link = format!("02:42:0a:80:0{n}:0{node_index}");
            self.nodes[node_index].run(&format!(
                "ip link add {bridge} address {link} type bridge && ip addr add {gateway}/20 dev {bridge} && ip link set {bridge} up"
            ));
        }
    }

    /// Creates a container on a node, with the address that ends in `host` on network `n`.
    fn add_container(&mut self, name: &'static str, node_index: usize, n: u8, host: u8) {
        let container = NetNamespace::new();
        let bridge = naming::bridge(network(n));
        let gateway = block(n, node_index).first();
        self.nodes[node_index].run(&format!(
            "ip link add v{host} mtu 1450 type veth peer name eth0 mtu 1450 netns {} && ip link set v{host} master {bridge} up",
            container.pid()
        ));
        container.run(&format!(
            "ip addr add {}/20 dev eth0 && ip link set eth0 up && ip route add default via {gateway}",
            address(n, host)
        ));
        self.containers.insert(name, container);
    }

    /// Starts an HTTP server in a task that responds with the task's name and the client's address.
    fn serve(&mut self, task: &'static str) {
        let scripts = self.dir.join(task).join("cgi-bin");
        std::fs::create_dir_all(&scripts).expect("directory");
        let script_path = scripts.join("who");
        let script =
            format!("#!/bin/sh\nprintf 'Content-Type: text/plain\\n\\n{task} %s\\n' \"$REMOTE_ADDR\"\n");
        std::fs::write(&script_path, script).expect("script");
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        std::fs::set_permissions(&script_path, mode).expect("mode");
        let root = self.dir.join(task);
        let container = &self.containers[task];
        let running = container.start(&format!("busybox httpd -f -p 0.0.0.0:80 -h {}", root.display()));
        self.tasks.push(running);
        wait_until("the task listens", || {
            http_get(&self.containers[task], "127.0.0.1").is_ok()
        });
    }

    /// Configures both nodes for a cluster in which the given tasks are ready.
    pub(crate) fn settle(&self, ready: &[&str]) {
        self.settle_as(ready, cluster);
    }

    /// Like `settle`, but builds each node's view with `make_view`.
    pub(crate) fn settle_as(&self, ready: &[&str], make_view: impl Fn(usize, &[&str]) -> View) {
        for (node_index, namespace) in self.nodes.iter().enumerate() {
            let view = make_view(node_index, ready);
            let host = Ipv4Addr::new(10, 99, 0, 11 + u8::try_from(node_index).expect("small"));
            namespace.within(async || {
                let kernel = LinuxKernel::open().expect("netlink");
                reconcile_host(&kernel, &view, host).await;
            });
        }
    }
}

/// Returns a node's address block on network `n`. Its first address is the node's gateway.
pub(crate) fn block(n: u8, node_index: usize) -> Subnet {
    let node_index = u8::try_from(node_index).expect("small");
    subnet([10, 128, n * 16 + 8, node_index * 16], 28)
}

/// Returns a node's view of the test bed. Only the containers named in `ready` receive balanced traffic.
pub(crate) fn cluster(node_index: usize, ready: &[&str]) -> View {
    let mut view = view();
    view.node = node(u8::try_from(node_index).expect("small") + 1);
    view.peers.remove(&node(3));
    let make_network = |n: u8| ViewNetwork {
        name: format!("net{n}"),
        subnet: subnet(address(n, 0), 20),
        blocks: [(node(1), block(n, 0)), (node(2), block(n, 1))].into(),
        external_access: ExternalAccess::Allowed,
        isolation: Isolation::Connected,
        attachable: true,
        encryption: TrafficEncryption::Plaintext,
        prefix: None,
    };
    view.networks = [1, 2].map(|n| (network(n), make_network(n))).into();
    // Service N publishes port 8000 + N. Service 3 has no tasks.
    for (number, last_octet) in [(1, 2), (3, 3)] {
        let published = published_service(network(1), address(1, last_octet), &[(8_000 + number, None)]);
        view.services.insert(service(number), published);
    }
    // The name, last octet, node number and service number of each container. The callers' service, 9, is
    // not in the view.
    let placements = [
        ("task1", 101, 1, 1),
        ("task2", 102, 2, 1),
        ("caller1", 51, 1, 9),
        ("caller2", 52, 2, 9),
    ];
    for (name, host, node_number, service_number) in placements {
        let mut task_endpoint = endpoint(
            service(service_number),
            network(1),
            address(1, host),
            node(node_number),
        );
        if !ready.contains(&name) {
            task_endpoint.state = EndpointState::NotReady;
        }
        let id = TaskId::new(Timestamp::from_ms(1), host.into());
        view.endpoints.insert(id, task_endpoint);
    }
    view
}

/// Makes one request, and returns the task's name and the client address that it saw. The error contains
/// `refused` if the connection failed at once (curl's exit code 7) instead of timing out.
pub(crate) fn http_get(from: &NetNamespace, target: &str) -> Result<String, String> {
    let call = format!("curl -gsS -m 2 http://{target}/cgi-bin/who");
    from.try_run(&format!(
        "{call} || {{ [ $? = 7 ] && echo refused >&2; exit 1; }}"
    ))
}

/// Makes 24 requests, all of which must succeed. Returns the tasks that responded and the client addresses
/// that they saw.
#[track_caller]
pub(crate) fn sample_backends(from: &NetNamespace, target: &str) -> (BTreeSet<String>, BTreeSet<String>) {
    let (mut responders, mut client_addresses) = (BTreeSet::new(), BTreeSet::new());
    // The server closes each connection, so one curl process makes 24 of them.
    let url = format!("http://{target}/cgi-bin/who");
    let responses = from.run(&format!(
        "curl -gsS -m 2 --fail-early {}",
        [url.as_str(); 24].join(" ")
    ));
    assert_eq!(responses.lines().count(), 24, "{target}: {responses}");
    for response in responses.lines() {
        let (task, caller) = response
            .trim()
            .split_once(' ')
            .expect("a task name and a client address");
        responders.insert(task.to_owned());
        client_addresses.insert(caller.to_owned());
    }
    (responders, client_addresses)
}

pub(crate) fn both_tasks() -> BTreeSet<String> {
    ["task1", "task2"].map(str::to_owned).into()
}

/// Runs a scenario twice, with bridge netfilter (`bridge-nf-call-iptables`) off and on.
pub(crate) fn with_either_bridging(name: &str, scenario: impl Fn(Bed)) {
    for bridging in [Bridging::Plain, Bridging::Filtered] {
        println!("{bridging:?}");
        scenario(Bed::new(name, bridging));
    }
}

#[test]
fn virtual_ip_balances_across_all_tasks() {
    with_either_bridging("vip", |bed| {
        bed.settle(&["task1", "task2"]);
        for (from, caller_address) in [("caller1", address(1, 51)), ("caller2", address(1, 52))] {
            let (responders, client_addresses) = sample_backends(&bed.containers[from], "10.128.16.2");
            assert_eq!(
                (responders, client_addresses),
                (both_tasks(), [caller_address.to_string()].into()),
                "{from}"
            );
        }
        for from in ["task1", "task2"] {
            assert_eq!(
                sample_backends(&bed.containers[from], "10.128.16.2").0,
                both_tasks(),
                "{from} reaches its own service"
            );
        }
        for node in &bed.nodes {
            assert_eq!(
                sample_backends(node, "10.128.16.2").0,
                both_tasks(),
                "from a node"
            );
        }
        assert!(
            http_get(&bed.containers["caller1"], "10.128.16.101").is_ok(),
            "a neighbour on the same node"
        );
        assert!(
            http_get(&bed.containers["caller1"], "10.128.16.102").is_ok(),
            "a task on another node"
        );
    });
}

#[test]
fn published_port_works_on_every_node_and_preserves_the_client_address() {
    with_either_bridging("mesh", |bed| {
        bed.settle(&["task1", "task2"]);
        for target in ["10.99.0.11:8001", "10.99.0.12:8001"] {
            let seen = sample_backends(&bed.client, target);
            assert_eq!(seen, (both_tasks(), ["10.99.0.99".to_owned()].into()), "{target}");
        }
        for node in &bed.nodes {
            for target in ["127.0.0.1:8001", "10.99.0.11:8001", "10.99.0.12:8001"] {
                assert_eq!(
                    sample_backends(node, target).0,
                    both_tasks(),
                    "from a node: {target}"
                );
            }
        }
        let outsider = &bed.containers["outsider"];
        assert_eq!(
            sample_backends(outsider, "10.99.0.11:8001").0,
            both_tasks(),
            "from another network"
        );
        // With one ready task, both nodes forward to it.
        bed.settle(&["task2"]);
        for target in ["10.99.0.11:8001", "10.99.0.12:8001"] {
            assert_eq!(
                sample_backends(&bed.client, target).0,
                ["task2".to_owned()].into(),
                "{target}"
            );
        }
    });
}

#[test]
fn conntrack_entry_expires_soon_after_close() {
    with_either_bridging("conntrack", |bed| {
        bed.settle(&["task1", "task2"]);
        sample_backends(&bed.client, "10.99.0.11:8001");
        sample_backends(&bed.nodes[1], "127.0.0.1:8001");
        for node in &bed.nodes {
            // The kernel's default `TIME_WAIT` timeout is two minutes.
            wait_until("the last conntrack entry to expire", || {
                !node.run("cat /proc/net/nf_conntrack").contains("TIME_WAIT")
            });
        }
    });
}

#[test]
fn service_without_ready_tasks_refuses_connections() {
    with_either_bridging("refuse", |bed| {
        bed.settle(&[]);
        // 10.128.16.3 and port 8003 belong to service 3, which has no tasks at all.
        let calls = [
            (&bed.containers["caller1"], "10.128.16.2"),
            (&bed.containers["caller2"], "10.128.16.3"),
            (&bed.nodes[0], "10.128.16.2"),
            (&bed.nodes[0], "127.0.0.1:8001"),
            (&bed.client, "10.99.0.11:8001"),
            (&bed.client, "10.99.0.12:8003"),
        ];
        for (from, target) in calls {
            let stderr = http_get(from, target).expect_err("the service has no ready task");
            assert!(stderr.contains("refused"), "{target}: {stderr}");
        }
    });
}

#[test]
fn task_addresses_are_unreachable_from_outside_their_network() {
    with_either_bridging("isolation", |bed| {
        bed.settle(&["task1", "task2"]);
        bed.client.run("ip route add 10.128.0.0/9 via 10.99.0.11");
        for from in [&bed.containers["outsider"], &bed.client] {
            for target in ["10.128.16.101", "10.128.16.102", "10.128.16.2"] {
                let stderr = http_get(from, target).expect_err("the network is isolated");
                assert!(!stderr.contains("refused"), "{target}: {stderr}");
            }
        }
        assert!(http_get(&bed.containers["caller1"], "10.128.16.101").is_ok());
    });
}

#[test]
fn host_firewalls_pass_only_cluster_traffic() {
    with_either_bridging("firewalls", |bed| {
        bed.settle(&["task1", "task2"]);
        bed.nodes.iter().for_each(install_firewall);
        assert!(
            http_get(&bed.client, "10.99.0.11:8001").is_err(),
            "the firewall blocks traffic without the allow rules"
        );
        for (node_index, node) in bed.nodes.iter().enumerate() {
            allow_cluster_traffic(node, &cluster(node_index, &["task1", "task2"]), "DOCKER-USER");
        }
        for from in ["caller1", "caller2", "task1", "task2"] {
            assert_eq!(
                sample_backends(&bed.containers[from], "10.128.16.2").0,
                both_tasks(),
                "{from}"
            );
        }
        for target in ["10.99.0.11:8001", "10.99.0.12:8001"] {
            let seen = sample_backends(&bed.client, target);
            assert_eq!(seen, (both_tasks(), ["10.99.0.99".to_owned()].into()), "{target}");
        }
        let outsider = &bed.containers["outsider"];
        assert_eq!(
            sample_backends(outsider, "10.99.0.11:8001").0,
            both_tasks(),
            "from another network"
        );
        bed.client.run("ip route add 10.128.0.0/9 via 10.99.0.11");
        for from in [outsider, &bed.client] {
            assert!(
                http_get(from, "10.128.16.101").is_err(),
                "a task address is unreachable from outside its network"
            );
        }
    });
}
