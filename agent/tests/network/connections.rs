//! Tests that a TCP connection to a task either works or is reset.
//!
//! They run on `packets::Bed`, and listen in a task themselves to hold connections open. `task2` is 10.128.16.102, on
//! node 2.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use shoal_agent::network::kernel::linux::LinuxKernel;
use shoal_agent::network::kernel::{Kernel as _, StaleFlows};
use shoal_agent::network::model::view::View;
use shoal_agent::network::reconciler::NetworkReconciler;
use tokio::net::TcpSocket;

use crate::fixture::{node, reconcile_host, view};
use crate::netns::NetNamespace;
use crate::packets::{Bed, address, cluster, with_either_bridging};
use crate::reconciler::{TIMINGS, apply_view, kernel_without_resolvers};

const READY: [&str; 1] = ["task2"];
const TIMEOUT: Duration = Duration::from_secs(20);
/// The time in which a client sends its SYN twice.
const RETRANSMISSION: Duration = Duration::from_millis(1_500);
/// Enough connections for some to go to each of two tasks.
const CONNECTIONS: usize = 40;

/// Both ends of a connection to a task.
struct Connection {
    client: TcpStream,
    server: TcpStream,
}

impl Connection {
    /// Connects from `port`, or from any port if it is zero.
    fn open(listener: &TcpListener, from: &NetNamespace, port: u16, to: &str) -> Self {
        let to: SocketAddr = to.parse().expect("an address");
        let client = from.within(async || {
            let socket = TcpSocket::new_v4().expect("a socket");
            socket.set_reuseaddr(true).expect("an option");
            socket.bind((Ipv4Addr::UNSPECIFIED, port).into()).expect("a port");
            let connected = tokio::time::timeout(TIMEOUT, socket.connect(to)).await;
            let stream = connected.expect("a response").expect("a connection");
            stream.into_std().expect("a stream")
        });
        let (server, _) = listener.accept().expect("a connection");
        for end in [&client, &server] {
            end.set_nonblocking(false).expect("an option");
            end.set_read_timeout(Some(TIMEOUT)).expect("an option");
        }
        Self { client, server }
    }

    #[track_caller]
    fn assert_works(&self) {
        for (mut from, mut to) in [(&self.client, &self.server), (&self.server, &self.client)] {
            from.write_all(b"x").expect("sent");
            to.read_exact(&mut [0]).expect("received");
        }
    }
}

fn listen(bed: &mut Bed, task: &str) -> TcpListener {
    bed.tasks.clear();
    bed.containers[task].within(async || TcpListener::bind("0.0.0.0:80").expect("a free port"))
}

/// Gives node 1 a view in which the tasks of node 2 are lost.
fn lose_second_node(bed: &Bed) {
    let mut replaced = cluster(0, &["task1"]);
    for endpoint in replaced.endpoints.values_mut() {
        endpoint.is_lost = endpoint.node == node(2);
    }
    bed.nodes[0].within(async || {
        let (reconciler, _task) = NetworkReconciler::start(kernel_without_resolvers(), TIMINGS);
        apply_view(&reconciler, &cluster(0, &READY), 1).await;
        apply_view(&reconciler, &replaced, 2).await;
    });
}

/// Returns a node's view of the test bed with a third node, which has no tasks.
fn with_third_node(node_index: usize, ready: &[&str]) -> View {
    let mut cluster = cluster(node_index, ready);
    cluster.peers.insert(node(3), view().peers[&node(3)].clone());
    cluster
}

#[test]
fn one_source_port_reaches_a_task_through_every_node() {
    with_either_bridging("same-port", |mut bed| {
        let listener = listen(&mut bed, "task2");
        bed.nodes.push(NetNamespace::new());
        bed.connect_host(&bed.nodes[2], 13);
        bed.settle_as(&READY, with_third_node);
        for (port, nodes) in [(5_000, [11, 13, 12]), (5_001, [12, 13, 11])] {
            let open = |node| Connection::open(&listener, &bed.client, port, &format!("10.99.0.{node}:8001"));
            let connections = nodes.map(open);
            for connection in &connections {
                connection.assert_works();
                let client = connection.server.peer_addr().expect("a peer");
                assert_eq!(client.ip(), Ipv4Addr::new(10, 99, 0, 99));
            }
        }
        // The agent can delete the entries in every zone.
        let stale = StaleFlows {
            removed: [address(1, 102).into()].into(),
            ..StaleFlows::default()
        };
        let _held = ["10.99.0.11:8001", "10.99.0.13:8001"]
            .map(|to| Connection::open(&listener, &bed.client, 5_002, to));
        bed.nodes[1].within(async || {
            let kernel = LinuxKernel::open().expect("netlink");
            let changes = reconcile_host(&kernel, &with_third_node(1, &READY), [10, 99, 0, 12].into()).await;
            assert_eq!(changes, [], "the elements that rules added are no drift");
            assert!(kernel.delete_connections(&stale).await.expect("conntrack") > 0);
        });
        let entries = bed.nodes[1].run("cat /proc/net/nf_conntrack");
        assert!(!entries.contains("ESTABLISHED"), "{entries}");
    });
}

#[test]
fn connection_survives_a_downgrade_and_an_upgrade() {
    with_either_bridging("unzoned", |mut bed| {
        let listener = listen(&mut bed, "task2");
        bed.settle(&READY);
        let connection = Connection::open(&listener, &bed.client, 0, "10.99.0.11:8001");
        // Older releases have no zones.
        bed.nodes[1].run("nft flush chain ip shoal zone && nft flush chain ip shoal clash");
        connection.assert_works();
        bed.settle(&READY);
        connection.assert_works();
    });
}

#[test]
fn connection_that_a_crashed_task_refuses_reaches_the_other_task_of_its_slot() {
    with_either_bridging("overlap", |mut bed| {
        let listener = listen(&mut bed, "task2");
        let with_slots = |slot_of: fn(u64) -> u64| {
            bed.settle_as(&["task1", "task2"], |node_index, ready| {
                let mut view = cluster(node_index, ready);
                for (number, task) in (0..).zip(view.endpoints.values_mut()) {
                    task.slot = Some(slot_of(number));
                }
                view
            });
        };
        let paths = [
            (&bed.client, "10.99.0.11:8001"),
            (&bed.client, "10.99.0.12:8001"),
            (&bed.containers["caller1"], "10.128.16.2:80"),
            (&bed.nodes[1], "127.0.0.1:8001"),
        ];
        // Opens many connections at once, and counts those that are open and refused after one retransmission.
        let connect = |(from, to): (&NetNamespace, &str)| {
            from.within(async || {
                let attempt = |_| tokio::time::timeout(RETRANSMISSION, tokio::net::TcpStream::connect(to));
                let results = futures::future::join_all((0..CONNECTIONS).map(attempt)).await;
                let (open, refused): (Vec<_>, Vec<_>) = results.iter().flatten().partition(|it| it.is_ok());
                open.iter().for_each(|_| drop(listener.accept()));
                (open.len(), refused.len())
            })
        };
        with_slots(|number| number);
        for path in paths {
            assert!(connect(path).1 > 0, "a replica refuses at once: {}", path.1);
        }
        with_slots(|_| 1);
        for path in paths {
            let (open, refused) = connect(path);
            assert!(
                open > 0 && refused == 0,
                "{}: {open} open, {refused} refused",
                path.1
            );
        }
    });
}

#[test]
fn lost_task_that_still_runs_keeps_its_own_connections() {
    with_either_bridging("spared", |mut bed| {
        let listener = listen(&mut bed, "task1");
        bed.settle(&READY);
        let connection = Connection::open(&listener, &bed.containers["caller2"], 0, "10.128.16.101:80");
        lose_second_node(&bed);
        connection.assert_works();
    });
}

#[test]
fn connections_to_a_lost_task_are_reset() {
    with_either_bridging("lost", |mut bed| {
        let listener = listen(&mut bed, "task2");
        bed.settle(&READY);
        // A task and the host connect to the task's address and to the virtual IP, and a client to the port.
        let mut paths = vec![(&bed.client, "10.99.0.11:8001")];
        for from in [&bed.containers["caller1"], &bed.nodes[0]] {
            paths.extend([(from, "10.128.16.102:80"), (from, "10.128.16.2:80")]);
        }
        let open = |(from, to): &(&NetNamespace, &str)| Connection::open(&listener, from, 0, to);
        let connections: Vec<_> = paths.iter().map(open).collect();
        connections.iter().for_each(Connection::assert_works);

        bed.switch.run("ip link set p12 down");
        lose_second_node(&bed);
        for (index, mut connection) in connections.into_iter().enumerate() {
            let sent = connection.client.write_all(b"x");
            let result = sent.and_then(|()| connection.client.read_exact(&mut [0]));
            let error = result.expect_err("the task is unreachable");
            assert_eq!(error.kind(), ErrorKind::ConnectionReset, "path {index}");
        }
    });
}
