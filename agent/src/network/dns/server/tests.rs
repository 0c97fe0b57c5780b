//! Tests of the DNS server over real loopback sockets, with mock upstream resolvers.
//!
//! Network `n` is `127.n.0.0/16`, and `address(n, host)` is `127.n.0.host`. The server listens on
//! `gateway(n)`, which is `127.n.128.0`. Queries come from task 1 of the service `web`, at `address(n, 1)`.
//! The virtual IP of `web` is `address(n, 201)`, and mock resolvers use the hosts from 51 up.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hickory_proto::op::{Edns, Message, Query, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket as Socket};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

use super::super::forward::{read_framed, write_framed};
use super::super::testing::{add_network, add_service, add_task, address, gateway, use_round_robin};
use super::{DnsServer, DnsServerConfig};
use crate::network::model::view::View;

/// Timeout for operations that normally finish at once.
const DEADLINE: Duration = Duration::from_secs(20);
/// Slightly longer than the server caches `resolv.conf`.
const RESOLV_CONF_EXPIRY: Duration = Duration::from_millis(1_100);

/// A DNS server under test. Each test uses a different network, so that parallel tests bind different
/// gateways.
struct TestServer {
    dns: DnsServer,
    /// The number of the network, which is `127.n.0.0/16`.
    n: u8,
    port: u16,
    resolv_conf: PathBuf,
    _folder: tempfile::TempDir,
}

impl TestServer {
    /// Starts a server on network `n`. It queries upstream resolvers on `resolver_port`, by default its own
    /// port.
    async fn new(n: u8, resolver_port: Option<u16>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let resolv_conf = folder.path().join("resolv.conf");
        let port = free_port(gateway(n));
        let dns = DnsServer::start(DnsServerConfig {
            port,
            resolv_conf: resolv_conf.clone(),
            resolver_port: resolver_port.unwrap_or(port),
        });
        let server = Self {
            dns,
            n,
            port,
            resolv_conf,
            _folder: folder,
        };
        server.dns.set_view(Arc::new(cluster(n)));
        server.wait_for("web.", 1).await;
        server
    }

    fn set_resolvers(&self, addresses: &[Ipv4Addr]) {
        let lines = addresses.iter().map(|address| format!("nameserver {address}\n"));
        fs::write(&self.resolv_conf, lines.collect::<String>()).unwrap();
    }

    /// Sends a UDP query from the address of task 1. Returns `None` if no response arrives.
    async fn query_udp(&self, message: Message) -> Option<Message> {
        let (to, from) = ((gateway(self.n), self.port), address(self.n, 1));
        let exchange = spawn_blocking(move || {
            let socket = UdpSocket::bind((from, 0)).unwrap();
            socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
            socket.connect(to).unwrap();
            socket.send(&message.to_vec().unwrap()).unwrap();
            let mut buffer = [0; 4_096];
            let length = socket.recv(&mut buffer).ok()?;
            Some(Message::from_vec(&buffer[..length]).unwrap())
        });
        exchange.await.unwrap()
    }

    async fn resolve(&self, name: &str) -> Option<Message> {
        self.query_udp(query(name)).await
    }

    /// Sends all queries from the address of task 1 over one TCP connection.
    async fn query_tcp(&self, messages: Vec<Message>) -> Vec<Message> {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((address(self.n, 1), 0).into()).unwrap();
        let to = (gateway(self.n), self.port).into();
        let mut stream = socket.connect(to).await.unwrap();
        for message in &messages {
            write_framed(&mut stream, &message.to_vec().unwrap())
                .await
                .unwrap();
        }
        let mut answers = Vec::new();
        for _ in &messages {
            let answer = timeout(DEADLINE, read_framed(&mut stream)).await.unwrap();
            answers.push(Message::from_vec(&answer.unwrap()).unwrap());
        }
        answers
    }

    /// Waits until the response for `name` has `count` records.
    async fn wait_for(&self, name: &str, count: usize) {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let response = self.resolve(name).await;
            if response
                .as_ref()
                .is_some_and(|response| response.answers.len() == count)
            {
                return;
            }
            assert!(Instant::now() < deadline, "{name}: {response:?}");
            sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Returns a view with two services on network `n`: service 1 is `web`, with a virtual IP and task 1, and
/// service 2 is `many`, with 1,000 tasks in DNS round-robin mode.
fn cluster(n: u8) -> View {
    let mut view = super::super::testing::view();
    add_network(&mut view, n, "net");
    add_service(&mut view, 1, "web", &[(n, &[])]);
    add_task(&mut view, 1, 1, Some(1));
    add_service(&mut view, 2, "many", &[(n, &[])]);
    use_round_robin(&mut view, 2);
    for t in 1_000..2_000 {
        add_task(&mut view, t, 2, Some(t.into()));
    }
    view
}

/// Returns a port that is free for UDP on `address`. The tests assume that it is also free for TCP.
fn free_port(address: Ipv4Addr) -> u16 {
    let socket = UdpSocket::bind((address, 0)).unwrap();
    socket.local_addr().unwrap().port()
}

fn query(name: &str) -> Message {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    let name = Name::from_ascii(name).unwrap();
    message.queries.push(Query::query(name, RecordType::A));
    message
}

fn addresses_in(message: &Message) -> BTreeSet<Ipv4Addr> {
    let addresses = message.answers.iter().map(|record| match &record.data {
        RData::A(address) => address.0,
        other => panic!("{other:?}"),
    });
    addresses.collect()
}

/// Behaviour of a mock upstream resolver.
#[derive(Clone, Copy)]
enum ResolverBehaviour {
    /// Returns this address.
    Responds(Ipv4Addr),
    /// Returns this many addresses over TCP, and a truncated response over UDP.
    LargeResponse(u16),
    /// Returns SERVFAIL.
    Fails,
    Unresponsive,
    /// Sends messages that do not match the query before the real response.
    MismatchedFirst(Ipv4Addr),
}

/// A mock upstream resolver that serves UDP and TCP until it is dropped.
struct MockResolver {
    /// Number of UDP queries received.
    query_count: Arc<AtomicUsize>,
    jobs: [JoinHandle<()>; 2],
}

impl MockResolver {
    async fn new(address: Ipv4Addr, port: u16, behaviour: ResolverBehaviour) -> Self {
        let socket = Socket::bind((address, port)).await.unwrap();
        let listener = TcpListener::bind((address, port)).await.unwrap();
        let query_count = Arc::new(AtomicUsize::new(0));
        let datagrams = tokio::spawn(serve_udp(socket, behaviour, Arc::clone(&query_count)));
        let streams = tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                serve_tcp(stream, behaviour).await;
            }
        });
        Self {
            query_count,
            jobs: [datagrams, streams],
        }
    }

    fn query_count(&self) -> usize {
        self.query_count.load(Ordering::Relaxed)
    }
}

async fn serve_udp(socket: Socket, behaviour: ResolverBehaviour, query_count: Arc<AtomicUsize>) {
    let mut buffer = [0; 4_096];
    loop {
        let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
        query_count.fetch_add(1, Ordering::Relaxed);
        for reply in replies(&buffer[..length], behaviour, true) {
            socket.send_to(&reply, from).await.unwrap();
        }
    }
}

async fn serve_tcp(mut stream: TcpStream, behaviour: ResolverBehaviour) {
    while let Ok(message) = read_framed(&mut stream).await {
        for reply in replies(&message, behaviour, false) {
            write_framed(&mut stream, &reply).await.unwrap();
        }
    }
}

impl Drop for MockResolver {
    fn drop(&mut self) {
        self.jobs.iter().for_each(JoinHandle::abort);
    }
}

/// Returns the messages that a mock resolver sends for one query, in order.
fn replies(message: &[u8], behaviour: ResolverBehaviour, over_udp: bool) -> Vec<Vec<u8>> {
    let request = Message::from_vec(message).unwrap();
    let mut reply = Message::response(request.metadata.id, request.metadata.op_code);
    reply.queries = request.queries.clone();
    let name = request.queries[0].name().clone();
    let mut add = |address: Ipv4Addr| {
        let data = RData::A(A(address));
        reply.answers.push(Record::from_rdata(name.clone(), 60, data));
    };
    match behaviour {
        ResolverBehaviour::Unresponsive => return Vec::new(),
        ResolverBehaviour::Responds(address) | ResolverBehaviour::MismatchedFirst(address) => add(address),
        ResolverBehaviour::LargeResponse(_) if over_udp => reply.metadata.truncation = true,
        ResolverBehaviour::LargeResponse(count) => {
            (0..count).for_each(|n| add(Ipv4Addr::from_bits(0xc000_0200 + u32::from(n))))
        }
        ResolverBehaviour::Fails => reply.metadata.response_code = ResponseCode::ServFail,
    }
    let reply = reply.to_vec().unwrap();
    let mut wrong_id = reply.clone();
    wrong_id[0] ^= 0xff;
    // The first letter of the question is at offset 13.
    let mut wrong_name = reply.clone();
    wrong_name[13] ^= 1;
    match behaviour {
        ResolverBehaviour::MismatchedFirst(_) => vec![wrong_id, wrong_name, message.to_vec(), reply],
        _ => vec![reply],
    }
}

#[tokio::test]
async fn names_are_answered_by_udp_and_tcp() {
    let server = TestServer::new(31, None).await;
    let over_udp = server.resolve("web.").await.unwrap();
    assert_eq!(addresses_in(&over_udp), BTreeSet::from([address(31, 201)]));
    let over_tcp = server.query_tcp(vec![query("WEB."), query("tasks.web.")]).await;
    assert_eq!(addresses_in(&over_tcp[0]), BTreeSet::from([address(31, 201)]));
    assert_eq!(addresses_in(&over_tcp[1]), BTreeSet::from([address(31, 1)]));
}

#[tokio::test]
async fn large_answer_is_truncated_over_udp_only() {
    let server = TestServer::new(32, None).await;
    // An A record takes 16 bytes, so about 30 fit the default 512 bytes, and about 75 fit 1,232 bytes.
    let plain = server.resolve("many.").await.unwrap();
    assert!(plain.metadata.truncation && (20..40).contains(&plain.answers.len()));
    let mut large = query("tasks.many.");
    let mut edns = Edns::new();
    edns.set_max_payload(1_232);
    large.edns = Some(edns);
    let large = server.query_udp(large).await.unwrap();
    assert!(large.metadata.truncation && (60..80).contains(&large.answers.len()));
    assert_ne!(addresses_in(&plain), addresses_in(&large));
    let all = server.query_tcp(vec![query("tasks.many.")]).await;
    assert!(!all[0].metadata.truncation);
    assert_eq!(addresses_in(&all[0]).len(), 1_000);
}

#[tokio::test]
async fn records_and_listeners_follow_the_view() {
    let server = TestServer::new(33, None).await;
    let mut view = cluster(33);
    // `web` gets a second task.
    add_task(&mut view, 2, 1, Some(2));
    server.dns.set_view(Arc::new(view.clone()));
    server.wait_for("tasks.web.", 2).await;

    // A new network gets a listener, which occupies the port on its gateway.
    add_network(&mut view, 34, "another");
    server.dns.set_view(Arc::new(view.clone()));
    let bind_new_gateway = || UdpSocket::bind((gateway(34), server.port));
    let deadline = Instant::now() + DEADLINE;
    while bind_new_gateway().is_ok() {
        assert!(Instant::now() < deadline);
        sleep(Duration::from_millis(10)).await;
    }

    // Removing the network frees the port.
    server.dns.set_view(Arc::new(cluster(33)));
    while bind_new_gateway().is_err() {
        assert!(Instant::now() < deadline);
        sleep(Duration::from_millis(10)).await;
    }
    server.wait_for("web.", 1).await;
}

#[tokio::test]
async fn reports_a_busy_port_and_binds_it_once_free() {
    let server = TestServer::new(35, None).await;
    let occupant = UdpSocket::bind((gateway(36), server.port)).unwrap();
    let mut view = cluster(35);
    add_network(&mut view, 36, "another");
    server.dns.set_view(Arc::new(view));
    let mut problems = server.dns.problems();
    let reported = timeout(DEADLINE, problems.wait_for(|problems| !problems.is_empty()));
    let message = reported.await.unwrap().unwrap()[&gateway(36)].clone();
    assert!(
        message.contains(&format!(
            "cannot serve DNS on 127.36.128.0: port {} (udp) is in use by",
            server.port
        )),
        "{message}"
    );
    server.wait_for("web.", 1).await;
    drop(occupant);
    let cleared = timeout(DEADLINE, problems.wait_for(|problems| problems.is_empty()));
    cleared.await.unwrap().unwrap();
}

#[tokio::test]
async fn forwards_external_names_to_host_resolvers() {
    let (a, b) = (address(37, 51), address(37, 52));
    let port = free_port(a);
    let server = TestServer::new(37, Some(port)).await;
    let _first = MockResolver::new(a, port, ResolverBehaviour::Responds([192, 0, 2, 1].into())).await;
    let _second = MockResolver::new(b, port, ResolverBehaviour::MismatchedFirst([192, 0, 2, 2].into())).await;
    // No resolver is configured yet. The server picks up a new `resolv.conf` without a restart.
    let unresolved = server.resolve("example.org.").await.unwrap();
    assert_eq!(unresolved.metadata.response_code, ResponseCode::ServFail);
    server.set_resolvers(&[a]);
    server.wait_for("example.org.", 1).await;
    let request = query("Example.ORG.");
    let answer = server.query_udp(request.clone()).await.unwrap();
    assert_eq!(answer.metadata.id, request.metadata.id);
    assert_eq!(addresses_in(&answer), BTreeSet::from([[192, 0, 2, 1].into()]));
    let over_tcp = server.query_tcp(vec![request]).await;
    assert_eq!(
        addresses_in(&over_tcp[0]),
        BTreeSet::from([[192, 0, 2, 1].into()])
    );

    // The second resolver first sends mismatched messages, which the server must skip.
    server.set_resolvers(&[b]);
    let deadline = Instant::now() + DEADLINE;
    while addresses_in(&server.resolve("example.org.").await.unwrap())
        != BTreeSet::from([[192, 0, 2, 2].into()])
    {
        assert!(Instant::now() < deadline);
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn custom_resolvers_apply_to_external_names_only() {
    let (host, custom) = (address(43, 51), address(43, 52));
    let port = free_port(host);
    let server = TestServer::new(43, Some(port)).await;
    let _first = MockResolver::new(host, port, ResolverBehaviour::Responds([192, 0, 2, 1].into())).await;
    let _second = MockResolver::new(custom, port, ResolverBehaviour::Responds([192, 0, 2, 2].into())).await;
    server.set_resolvers(&[host]);
    server
        .dns
        .set_custom_resolvers(BTreeMap::from([(address(43, 1), vec![custom.into()])]));
    let answer = server.resolve("example.org.").await.unwrap();
    assert_eq!(addresses_in(&answer), BTreeSet::from([[192, 0, 2, 2].into()]));
    assert_eq!(server.resolve("web.").await.unwrap().answers.len(), 1);
    server.dns.set_custom_resolvers(BTreeMap::new());
    server.wait_for("example.org.", 1).await;
    let answer = server.resolve("example.org.").await.unwrap();
    assert_eq!(addresses_in(&answer), BTreeSet::from([[192, 0, 2, 1].into()]));
}

#[tokio::test]
async fn truncated_upstream_response_is_complete_over_tcp() {
    let resolver = address(38, 51);
    let port = free_port(resolver);
    let server = TestServer::new(38, Some(port)).await;
    let _resolver = MockResolver::new(resolver, port, ResolverBehaviour::LargeResponse(500)).await;
    server.set_resolvers(&[resolver]);
    let truncated = server.resolve("example.org.").await.unwrap();
    assert!(truncated.metadata.truncation && truncated.answers.is_empty());
    let all = server.query_tcp(vec![query("example.org.")]).await;
    assert_eq!(all[0].answers.len(), 500);
}

#[tokio::test]
async fn skips_dead_failing_and_hanging_resolvers() {
    // No socket listens on `dead`.
    let [dead, failing, unresponsive, good] = [51, 52, 53, 54].map(|host| address(39, host));
    let port = free_port(dead);
    let server = TestServer::new(39, Some(port)).await;
    let _failing = MockResolver::new(failing, port, ResolverBehaviour::Fails).await;
    let hanging = MockResolver::new(unresponsive, port, ResolverBehaviour::Unresponsive).await;
    let _good = MockResolver::new(good, port, ResolverBehaviour::Responds([192, 0, 2, 1].into())).await;
    server.set_resolvers(&[dead, failing, good]);
    assert_eq!(server.resolve("example.org.").await.unwrap().answers.len(), 1);
    server.set_resolvers(&[unresponsive, good]);
    sleep(RESOLV_CONF_EXPIRY).await;
    assert_eq!(server.resolve("example.org.").await.unwrap().answers.len(), 1);
    // The unresponsive resolver moves to the end of the list, so the next query does not wait for it.
    assert_eq!(hanging.query_count(), 1);
    assert_eq!(server.resolve("example.org.").await.unwrap().answers.len(), 1);
    assert_eq!(hanging.query_count(), 1);
}

#[tokio::test]
async fn returns_servfail_before_the_client_times_out() {
    let [failing, unresponsive] = [51, 52].map(|host| address(40, host));
    let port = free_port(failing);
    let server = TestServer::new(40, Some(port)).await;
    let _failing = MockResolver::new(failing, port, ResolverBehaviour::Fails).await;
    let _unresponsive = MockResolver::new(unresponsive, port, ResolverBehaviour::Unresponsive).await;
    server.set_resolvers(&[failing, unresponsive]);
    let refusal = server.resolve("example.org.").await.unwrap();
    assert_eq!(refusal.metadata.response_code, ResponseCode::ServFail);
    server.set_resolvers(&[unresponsive]);
    sleep(RESOLV_CONF_EXPIRY).await;
    // The client times out after 5 s.
    let timed_out = server.resolve("example.org.").await.unwrap();
    assert_eq!(timed_out.metadata.response_code, ResponseCode::ServFail);
    // Cluster names still resolve.
    server.wait_for("web.", 1).await;
}

#[tokio::test]
async fn never_forwards_to_itself() {
    let server_address = gateway(41);
    let server = TestServer::new(41, None).await;
    server.set_resolvers(&[server_address]);
    let answer = server.resolve("example.org.").await.unwrap();
    // A query forwarded to the server itself would return REFUSED, because its source is not a container.
    assert_eq!(answer.metadata.response_code, ResponseCode::ServFail);
}

#[tokio::test]
async fn limits_in_flight_queries_per_container() {
    let unresponsive = address(42, 51);
    let port = free_port(unresponsive);
    let server = TestServer::new(42, Some(port)).await;
    let _unresponsive = MockResolver::new(unresponsive, port, ResolverBehaviour::Unresponsive).await;
    server.set_resolvers(&[unresponsive]);
    let socket = UdpSocket::bind((address(42, 1), 0)).unwrap();
    socket.set_nonblocking(true).unwrap();
    socket.connect((gateway(42), server.port)).unwrap();
    let mut refused = 0;
    let deadline = Instant::now() + Duration::from_secs(3);
    // The first 128 queries wait for the resolver. The rest fail immediately.
    for _ in 0..140 {
        socket.send(&query("example.org.").to_vec().unwrap()).unwrap();
    }
    while refused < 12 {
        assert!(Instant::now() < deadline, "{refused}");
        sleep(Duration::from_millis(10)).await;
        let mut buffer = [0; 512];
        while socket.recv(&mut buffer).is_ok() {
            refused += 1;
        }
    }
    server.wait_for("web.", 1).await;
}
