//! Test traffic over UDP and TCP: an echo server that identifies itself and its client, a single client, and
//! a load generator that counts failed requests. See `USAGE` for the command line.
//!
//! Uses only the standard library, so that the bed can compile this file to a static executable for the test
//! images.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs as _, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Maximum size of a UDP payload.
const DATAGRAM_MAX: usize = 65_507;
/// Default response timeout (`--wait`).
const TIMEOUT_MS: u64 = 2_000;

/// Default lifetime of a persistent connection of `load` (`--keep`).
const CONNECTION_LIFETIME_MS: u64 = 500;
/// Maximum number of failures that `load` prints in full. The rest are only counted.
const MAX_PRINTED_FAILURES: usize = 20;

const USAGE: &str = "usage: traffic serve [--udp PORT]... [--tcp PORT]... [--delay MS]\n       traffic ask (--udp ADDR | \
     --tcp ADDR) [--ipv6 yes] [--count N] [--pause MS] [--wait MS] [--until FILE] [--fresh \
     yes]\n                   [--from PORT] [--size BYTES]\n       traffic load --tcp ADDR [--ipv6 yes] --until FILE \
     [--clients N] [--rate PER_SECOND] [--keep MS] [--wait MS]\n\
     serve: responds with `NAME version VERSION from CLIENT REQUEST` after the delay\n\
     ask:   sends requests in sequence from one socket, or each from a new one; prints each response or \
     `lost N: ERROR`;\n       --from sets the UDP source port, and --size pads each request with spaces\n\
     load:  half of the clients connect for each request, half reuse a connection for --keep; requests are \
     not retried;\n       prints `asked N failed M`\n\
     With `--http yes`, the requests over TCP are HTTP requests, and a response is its body";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let result = match args.split_first() {
        Some((verb, rest)) if verb == "serve" => parse_options(rest).and_then(|flags| serve(&flags)),
        Some((verb, rest)) if verb == "ask" => parse_options(rest).and_then(|flags| run_client(&flags)),
        Some((verb, rest)) if verb == "load" => parse_options(rest).and_then(|flags| load(&flags)),
        _ => Err(USAGE.to_owned()),
    };
    match result {
        Ok(code) => code,
        Err(text) => {
            eprintln!("traffic: {text}");
            ExitCode::from(2)
        }
    }
}

/// The values of each command-line option, by name.
type Options = BTreeMap<String, Vec<String>>;

fn parse_options(args: &[String]) -> Result<Options, String> {
    let mut flags = Options::new();
    for pair in args.chunks(2) {
        let [name, value] = pair else {
            return Err(USAGE.to_owned());
        };
        let known = [
            "udp", "tcp", "ipv6", "count", "pause", "wait", "until", "fresh", "delay", "clients", "rate",
            "keep", "from", "http", "size",
        ];
        let name = name.strip_prefix("--").filter(|name| known.contains(name));
        let name = name.ok_or_else(|| USAGE.to_owned())?;
        flags.entry(name.to_owned()).or_default().push(value.clone());
    }
    Ok(flags)
}

/// Returns all values given for the option `name`.
fn values<'a>(flags: &'a Options, name: &str) -> &'a [String] {
    flags.get(name).map_or(&[], Vec::as_slice)
}

/// Returns the last value of a numeric option, or `default`.
fn number(flags: &Options, name: &str, default: u64) -> Result<u64, String> {
    match values(flags, name).last() {
        Some(text) => text.parse().map_err(|_| format!("--{name} {text}: not a number")),
        None => Ok(default),
    }
}

/// Returns the hostname and the image version, in the same format as `shoal/web`.
fn identity() -> String {
    let name = std::fs::read_to_string("/etc/hostname").unwrap_or_default();
    let version = std::env::var("VERSION").unwrap_or_default();
    format!("{} version {version}", name.trim())
}

fn serve(flags: &Options) -> Result<ExitCode, String> {
    let delay = Duration::from_millis(number(flags, "delay", 0)?);
    let mut servers = Vec::new();
    for port in values(flags, "udp") {
        let socket =
            UdpSocket::bind(&bind_addresses(port)?[..]).map_err(|e| format!("udp port {port}: {e}"))?;
        servers.push(thread::spawn(move || serve_udp(&socket)));
    }
    for port in values(flags, "tcp") {
        let listener =
            TcpListener::bind(&bind_addresses(port)?[..]).map_err(|e| format!("tcp port {port}: {e}"))?;
        servers.push(thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                thread::spawn(move || serve_tcp(stream, delay));
            }
        }));
    }
    if servers.is_empty() {
        return Err(USAGE.to_owned());
    }
    for server in servers {
        server.join().map_err(|_| "a server has panicked".to_owned())?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the addresses to try binding, in order: dual-stack, then IPv4 for hosts without IPv6.
fn bind_addresses(port: &str) -> Result<[SocketAddr; 2], String> {
    let port: u16 = port.parse().map_err(|_| format!("{port}: not a port"))?;
    Ok([
        (Ipv6Addr::UNSPECIFIED, port).into(),
        (Ipv4Addr::UNSPECIFIED, port).into(),
    ])
}

fn serve_udp(socket: &UdpSocket) {
    let (identity, mut buffer) = (identity(), vec![0; DATAGRAM_MAX]);
    loop {
        // A receive error concerns an earlier response and does not affect the next datagram.
        let Ok((length, client)) = socket.recv_from(&mut buffer) else {
            continue;
        };
        let text = String::from_utf8_lossy(&buffer[..length]);
        let response = format!("{identity} from {} {text}", client.ip().to_canonical());
        if let Err(error) = socket.send_to(response.as_bytes(), client) {
            eprintln!("traffic: cannot respond to {client}: {error}");
        }
    }
}

fn serve_tcp(stream: TcpStream, delay: Duration) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let identity = identity();
    let client = stream.peer_addr()?.ip().to_canonical();
    let mut out = stream.try_clone()?;
    for line in BufReader::new(stream).lines() {
        let line = line?;
        thread::sleep(delay);
        // Use a single write, so that a client never receives only part of a response.
        out.write_all(format!("{identity} from {client} {line}\n").as_bytes())?;
    }
    Ok(())
}

/// Runs `traffic ask`. Exits with a failure code if any request is lost.
fn run_client(flags: &Options) -> Result<ExitCode, String> {
    let count = number(
        flags,
        "count",
        if flags.contains_key("until") { u64::MAX } else { 1 },
    )?;
    let pause = Duration::from_millis(number(flags, "pause", 0)?);
    let wait = Duration::from_millis(number(flags, "wait", TIMEOUT_MS)?);
    let until = values(flags, "until").last().map(Path::new);
    let family = Family::from_flags(flags);
    let from = number(flags, "from", 0)?;
    let from = u16::try_from(from).map_err(|_| format!("--from {from}: not a port"))?;
    let size = usize::try_from(number(flags, "size", 0)?).map_err(|error| error.to_string())?;
    let open = || match (values(flags, "udp"), values(flags, "tcp")) {
        ([address], []) => Client::udp(family.resolve(address)?, from, wait),
        ([], [address]) => Client::tcp(family.resolve(address)?, wait, flags.contains_key("http")),
        _ => Err(io::Error::other(USAGE)),
    };
    let mut persistent = match values(flags, "fresh") {
        [] => Some(open().map_err(|e| e.to_string())?),
        _ => None,
    };
    let mut code = ExitCode::SUCCESS;
    for sequence in 1..=count {
        if until.is_some_and(Path::exists) {
            break;
        }
        let response = match &mut persistent {
            Some(client) => client.request(sequence, size),
            None => open().and_then(|mut client| client.request(sequence, size)),
        };
        match response {
            Ok(response) => println!("{response}"),
            Err(error) => {
                println!("lost {sequence}: {error}");
                code = ExitCode::FAILURE;
            }
        }
        thread::sleep(pause);
    }
    Ok(code)
}

/// A socket that sends numbered requests and reads their responses.
enum Client {
    Udp(UdpSocket),
    Tcp(BufReader<TcpStream>),
    Http(BufReader<TcpStream>),
}

impl Client {
    fn udp(address: SocketAddr, from: u16, wait: Duration) -> io::Result<Self> {
        let local: SocketAddr = match address {
            SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, from).into(),
            SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, from).into(),
        };
        let socket = UdpSocket::bind(local)?;
        socket.connect(address)?;
        socket.set_read_timeout(Some(wait))?;
        Ok(Self::Udp(socket))
    }

    fn tcp(address: SocketAddr, wait: Duration, is_http: bool) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&address, wait)?;
        stream.set_read_timeout(Some(wait))?;
        stream.set_nodelay(true)?;
        let stream = BufReader::new(stream);
        Ok(if is_http {
            Self::Http(stream)
        } else {
            Self::Tcp(stream)
        })
    }

    fn request(&mut self, sequence: u64, size: usize) -> io::Result<String> {
        match self {
            Self::Udp(socket) => {
                socket.send(format!("{}{sequence}", " ".repeat(size)).as_bytes())?;
                let mut buffer = vec![0; DATAGRAM_MAX];
                loop {
                    let length = socket.recv(&mut buffer)?;
                    let response = String::from_utf8_lossy(&buffer[..length]).into_owned();
                    // Skip late responses to requests that have already timed out.
                    if response.split(' ').next_back() == Some(&sequence.to_string()) {
                        return Ok(response);
                    }
                }
            }
            Self::Tcp(stream) => {
                stream
                    .get_mut()
                    .write_all(format!("{}{sequence}\n", " ".repeat(size)).as_bytes())?;
                let mut response = String::new();
                stream.read_line(&mut response)?;
                if !response.ends_with(&format!(" {sequence}\n")) {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                Ok(response.trim_end().to_owned())
            }
            Self::Http(stream) => http_get(stream),
        }
    }
}

/// Requests `/` and returns the body. Fails unless the response has status 200 and a `Content-Length`.
fn http_get(stream: &mut BufReader<TcpStream>) -> io::Result<String> {
    stream
        .get_mut()
        .write_all(b"GET / HTTP/1.1\r\nHost: traffic\r\n\r\n")?;
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    let head = head.to_lowercase();
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let length = length.filter(|_| head.starts_with("http/1.1 200"));
    let mut body = vec![0; length.ok_or_else(|| io::Error::other(head))?];
    stream.read_exact(&mut body)?;
    Ok(String::from_utf8_lossy(&body).trim_end().to_owned())
}

/// Selects one of the addresses that a name resolves to.
#[derive(Clone, Copy)]
enum Family {
    /// The first IPv4 address, or else the first IPv6 address.
    Any,
    /// The first IPv6 address, with no fallback.
    Ipv6,
}

impl Family {
    fn from_flags(flags: &Options) -> Self {
        if flags.contains_key("ipv6") {
            Self::Ipv6
        } else {
            Self::Any
        }
    }

    fn resolve(self, address: &str) -> io::Result<SocketAddr> {
        let addresses: Vec<SocketAddr> = address.to_socket_addrs()?.collect();
        let first = |wanted: fn(&SocketAddr) -> bool| addresses.iter().copied().find(wanted);
        let addresses = match self {
            Self::Any => first(SocketAddr::is_ipv4).or_else(|| first(SocketAddr::is_ipv6)),
            Self::Ipv6 => first(SocketAddr::is_ipv6),
        };
        addresses.ok_or_else(|| io::ErrorKind::AddrNotAvailable.into())
    }
}

/// Settings and counters shared by all clients of `load`.
struct Load {
    address: String,
    family: Family,
    is_http: bool,
    wait: Duration,
    /// Interval between the requests of one client.
    pause: Duration,
    /// Lifetime of a reused connection.
    keep: Duration,
    /// The clients stop once this file exists.
    until: PathBuf,
    requests: AtomicU64,
    failed: Mutex<Vec<String>>,
}

/// A connection of `load`, with diagnostics to print if it fails.
struct Connection {
    client: Client,
    /// The local port.
    port: u16,
    /// Time just before the first packet, which is when the load balancer picks the backend.
    opened_at: Instant,
    opened_at_ms: u128,
    connect_time: Duration,
    responses: u32,
    last_response: String,
}

/// Runs `traffic load` until the `--until` file exists. Exits with a failure code if any request failed.
fn load(flags: &Options) -> Result<ExitCode, String> {
    let ([address], [until]) = (values(flags, "tcp"), values(flags, "until")) else {
        return Err(USAGE.to_owned());
    };
    let clients = number(flags, "clients", 8)?.max(2);
    let rate = number(flags, "rate", 100)?.max(1);
    let load = Load {
        address: address.clone(),
        family: Family::from_flags(flags),
        is_http: flags.contains_key("http"),
        wait: Duration::from_millis(number(flags, "wait", TIMEOUT_MS)?),
        pause: Duration::from_micros(1_000_000 * clients / rate),
        keep: Duration::from_millis(number(flags, "keep", CONNECTION_LIFETIME_MS)?),
        until: until.into(),
        requests: AtomicU64::new(0),
        failed: Mutex::default(),
    };
    thread::scope(|scope| {
        for client in 0..clients {
            let load = &load;
            scope.spawn(move || {
                // Stagger the clients. Otherwise they would stay in step and leave gaps with no request in
                // flight.
                thread::sleep(Duration::from_micros(1_000_000 * client / rate));
                load.run(if client % 2 == 0 {
                    Duration::ZERO
                } else {
                    load.keep
                })
            });
        }
    });
    let failed = load
        .failed
        .into_inner()
        .map_err(|_| "a client has panicked".to_owned())?;
    for failure in failed.iter().take(MAX_PRINTED_FAILURES) {
        println!("failed: {failure}");
    }
    println!("asked {} failed {}", load.requests.into_inner(), failed.len());
    Ok(if failed.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

impl Load {
    /// Runs one client, which sends requests at a fixed rate and reconnects once its connection is older than
    /// `keep`.
    fn run(&self, keep: Duration) {
        let mut connection: Option<Connection> = None;
        let mut due = Instant::now();
        while !self.until.exists() {
            // Close the connection if it is too old.
            connection.take_if(|connection| connection.opened_at.elapsed() >= keep);
            let sequence = self.requests.fetch_add(1, Ordering::Relaxed);
            let (started, started_ms) = (Instant::now(), now_ms());
            if let Err(error) = self.request(&mut connection, sequence) {
                let took = started.elapsed();
                let failure = format!(
                    "request at {started_ms} {}, failed after {took:?}: {error}",
                    describe_connection(connection)
                );
                self.failed.lock().map(|mut failed| failed.push(failure)).ok();
                connection = None;
            }
            due = (due + self.pause).max(Instant::now());
            thread::sleep(due.saturating_duration_since(Instant::now()));
        }
    }

    fn request(&self, connection: &mut Option<Connection>, sequence: u64) -> io::Result<()> {
        let connection = match connection {
            Some(connection) => connection,
            None => connection.insert(Connection::open(
                self.family.resolve(&self.address)?,
                self.wait,
                self.is_http,
            )?),
        };
        connection.last_response = connection.client.request(sequence, 0)?;
        connection.responses += 1;
        Ok(())
    }
}

impl Connection {
    fn open(address: SocketAddr, wait: Duration, is_http: bool) -> io::Result<Self> {
        let (opened_at, opened_at_ms) = (Instant::now(), now_ms());
        let client = Client::tcp(address, wait, is_http)?;
        let port = match &client {
            Client::Tcp(stream) | Client::Http(stream) => stream.get_ref().local_addr()?.port(),
            Client::Udp(socket) => socket.local_addr()?.port(),
        };
        Ok(Self {
            client,
            port,
            opened_at,
            opened_at_ms,
            connect_time: opened_at.elapsed(),
            responses: 0,
            last_response: "nobody".to_owned(),
        })
    }
}

fn describe_connection(connection: Option<Connection>) -> String {
    let Some(connection) = connection else {
        return "while connecting".to_owned();
    };
    format!(
        "from port {}, opened at {} in {:?}, {:?} old at the failure, {} responses, the last: {}",
        connection.port,
        connection.opened_at_ms,
        connection.connect_time,
        connection.opened_at.elapsed(),
        connection.responses,
        connection.last_response
    )
}

/// Returns Unix time in milliseconds, for correlating failures with logs.
#[expect(
    clippy::disallowed_methods,
    reason = "a failure is looked up in the logs of the daemons"
)]
fn now_ms() -> u128 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH);
    elapsed.map_or(0, |elapsed| elapsed.as_millis())
}
