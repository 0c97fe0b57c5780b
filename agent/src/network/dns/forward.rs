//! Forwards queries for external names to upstream resolvers and relays the raw responses.
//!
//! There is no cache; caching is left to the host's resolver. Queries are never forwarded to the agent's own
//! gateways.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::limits::{ClientLimiter, ClientPermit};
use super::message::{DnsTransport, MESSAGE_MAX, is_refusal, matches_query};
use super::resolvers::{HostResolvers, RESOLVERS_MAX};
use crate::network::util::{join, lock};

/// Time to wait for a resolver before also querying the next one.
const ATTEMPT_DELAY: Duration = Duration::from_millis(1_300);
/// Overall timeout of a forwarded query. It is below the clients' timeouts: 4 s for Docker's embedded
/// resolver, 5 s for musl and glibc.
const TIMEOUT: Duration = Duration::from_millis(3_900);
/// Maximum number of upstream attempts per query.
const ATTEMPTS_MAX: usize = RESOLVERS_MAX;
/// Maximum number of in-flight queries.
const IN_FLIGHT_MAX: usize = 1_024;
/// Maximum number of in-flight queries per container.
const IN_FLIGHT_PER_CLIENT_MAX: usize = 128;
/// How long an unresponsive resolver stays at the end of the list.
const DEMOTION_S: u64 = 30;

/// Failure to get a response from an upstream resolver.
#[derive(Debug, thiserror::Error)]
pub(super) enum ForwardError {
    /// The per-container or the total limit on in-flight queries is reached.
    #[error("too many forwarded DNS queries in flight")]
    Busy,
    #[error("cannot read the host's resolvers: {0}")]
    ResolvConf(#[source] io::Error),
    #[error("neither the task nor the host has an upstream resolver other than this agent")]
    NoResolver,
    /// None of these resolvers responded in time.
    #[error("no response from {}", join(.0, ", "))]
    NoResponse(Vec<SocketAddr>),
}

/// Client for the upstream resolvers, with failover and a limit on in-flight queries.
#[derive(Debug)]
pub(super) struct Forwarder {
    resolvers: HostResolvers,
    limiter: Arc<ClientLimiter>,
    /// Recently unresponsive resolvers, each with the time at which it regains its position in the list.
    unresponsive: Mutex<BTreeMap<SocketAddr, Instant>>,
}

impl Forwarder {
    /// Creates a forwarder for the resolvers in `resolv_conf`. `port` is 53 except in tests.
    pub(super) fn new(resolv_conf: PathBuf, port: u16) -> Self {
        Self {
            resolvers: HostResolvers::new(resolv_conf, port),
            limiter: ClientLimiter::new(IN_FLIGHT_MAX, IN_FLIGHT_PER_CLIENT_MAX),
            unresponsive: Mutex::default(),
        }
    }

    /// Acquires a permit for one more in-flight query from a container.
    ///
    /// Returns `Busy` if a limit is reached.
    pub(super) fn acquire(&self, client: Ipv4Addr) -> Result<ClientPermit, ForwardError> {
        self.limiter.try_acquire(client).ok_or(ForwardError::Busy)
    }

    /// Forwards `query`, a complete and already validated message, and returns the resolver's response.
    ///
    /// The query goes out over the transport it arrived on, so that the response has a size that the client
    /// accepts. It goes to the container's `custom` resolvers, or to the host's if there are none. Addresses
    /// in `gateways` are skipped.
    ///
    /// Fails if no resolver is usable or none responds in time.
    pub(super) async fn forward(
        &self,
        query: &[u8],
        transport: DnsTransport,
        custom: &[IpAddr],
        gateways: &BTreeSet<Ipv4Addr>,
    ) -> Result<Vec<u8>, ForwardError> {
        let list = if custom.is_empty() {
            self.resolvers.list(Instant::now(), gateways)
        } else {
            Ok(self.resolvers.filter_custom(custom, gateways))
        };
        let list = list.map_err(ForwardError::ResolvConf)?;
        if list.is_empty() {
            return Err(ForwardError::NoResolver);
        }
        let order = self.prioritize(list.clone());

        let response = timeout(TIMEOUT, self.first_response(query, transport, &order)).await;
        response.ok().flatten().ok_or(ForwardError::NoResponse(list))
    }

    /// Queries the resolvers in staggered order and returns the first useful response. SERVFAIL, NOTIMP or
    /// REFUSED is returned only if no resolver does better.
    async fn first_response(
        &self,
        query: &[u8],
        transport: DnsTransport,
        order: &[SocketAddr],
    ) -> Option<Vec<u8>> {
        let mut candidates = order.iter().copied().cycle().take(ATTEMPTS_MAX);
        let mut in_flight = FuturesUnordered::new();
        let mut failed = BTreeSet::new();
        let mut refusal = None;
        loop {
            let next = candidates.find(|resolver| !failed.contains(resolver));
            in_flight.extend(next.map(|resolver| attempt(resolver, query, transport)));

            let (resolver, response) = match timeout(ATTEMPT_DELAY, in_flight.next()).await {
                Ok(Some(finished)) => finished,
                // Every attempt has finished.
                Ok(None) => return refusal,
                // No resolver is left to try, so stop waiting for a better response.
                Err(_) if next.is_none() && refusal.is_some() => return refusal,
                // No response within `ATTEMPT_DELAY`. Keep waiting, and also query the next resolver.
                Err(_) => {
                    if let Some(resolver) = next {
                        self.mark_unresponsive(resolver);
                    }
                    continue;
                }
            };
            match response {
                Ok(response) if !is_refusal(&response) => {
                    lock(&self.unresponsive).remove(&resolver);
                    return Some(response);
                }
                Ok(response) => refusal = Some(response),
                // For example, connection refused.
                Err(_) => self.mark_unresponsive(resolver),
            }
            failed.insert(resolver);
        }
    }

    /// Moves recently unresponsive resolvers to the end of the list.
    fn prioritize(&self, mut list: Vec<SocketAddr>) -> Vec<SocketAddr> {
        let now = Instant::now();
        let mut unresponsive = lock(&self.unresponsive);
        unresponsive.retain(|_, until| *until > now);
        list.sort_by_key(|resolver| unresponsive.contains_key(resolver));
        list
    }

    fn mark_unresponsive(&self, resolver: SocketAddr) {
        let until = Instant::now() + Duration::from_secs(DEMOTION_S);
        lock(&self.unresponsive).insert(resolver, until);
    }
}

/// Queries one resolver, with a random transaction id and source port to prevent spoofing.
async fn attempt(
    resolver: SocketAddr,
    query: &[u8],
    transport: DnsTransport,
) -> (SocketAddr, io::Result<Vec<u8>>) {
    let mut query = query.to_vec();
    let client_id = [query[0], query[1]];
    query[..2].copy_from_slice(&rand::random::<[u8; 2]>());
    let response = match transport {
        DnsTransport::Udp => query_udp(resolver, &query).await,
        DnsTransport::Tcp => query_tcp(resolver, &query).await,
    };
    let response = response.map(|mut response| {
        response[..2].copy_from_slice(&client_id);
        response
    });
    (resolver, response)
}

async fn query_udp(resolver: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let local: SocketAddr = match resolver {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(local).await?;
    socket.connect(resolver).await?;
    socket.send(query).await?;
    let mut buffer = vec![0; MESSAGE_MAX];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if matches_query(query, &buffer[..length]) {
            return Ok(buffer[..length].to_vec());
        }
    }
}

async fn query_tcp(resolver: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(resolver).await?;
    write_framed(&mut stream, query).await?;
    let response = read_framed(&mut stream).await?;
    if !matches_query(query, &response) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(response)
}

/// Reads one DNS message from a TCP stream, where it has a two-byte length prefix.
pub(super) async fn read_framed(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let length = stream.read_u16().await?;
    let mut message = vec![0; length.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

/// Writes one DNS message to a TCP stream, with its two-byte length prefix.
pub(super) async fn write_framed(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    let framed = [&length.to_be_bytes(), message].concat();
    stream.write_all(&framed).await
}
