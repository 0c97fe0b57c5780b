//! Forwards queries for external names to upstream resolvers and relays the raw responses.
//!
//! There is no cache; caching is left to the host's resolver. Queries are never forwarded to the agent's own
//! gateways.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::limits::{Place, Places};
use super::message::{MESSAGE_MAX, Way, answers, is_refusal};
use super::resolvers::{RESOLVERS_MAX, Resolvers};

/// Time to wait for a resolver before also querying the next one.
const STEP_MS: u64 = 1_300;
/// Overall timeout of a forwarded query. It is below the clients' timeouts: 4 s for Docker's embedded
/// resolver, 5 s for musl and glibc.
const PATIENCE_MS: u64 = 3_900;
/// Maximum number of upstream attempts per query.
const ATTEMPTS_MAX: usize = RESOLVERS_MAX;
/// Maximum number of in-flight queries.
const UNDER_WAY_MAX: usize = 1_024;
/// Maximum number of in-flight queries per container.
const UNDER_WAY_EACH_MAX: usize = 128;
/// How long an unresponsive resolver stays at the end of the list.
const SILENT_S: u64 = 30;

/// Failure to get a response from an upstream resolver.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unanswered {
    /// The per-container or the total limit on in-flight queries is reached.
    #[error("too many questions about outside names are under way")]
    Busy,
    #[error("cannot read the host's resolvers: {0}")]
    List(#[source] io::Error),
    #[error("neither the task nor the host names a resolver that is not this agent")]
    Nobody,
    /// None of these resolvers responded in time.
    #[error("no answer from {}", listed(.0))]
    Silent(Vec<SocketAddr>),
}

fn listed(resolvers: &[SocketAddr]) -> String {
    let all: Vec<_> = resolvers.iter().map(ToString::to_string).collect();
    all.join(", ")
}

/// Client for the upstream resolvers, with failover and a limit on in-flight queries.
#[derive(Debug)]
pub(super) struct Forwarder {
    resolvers: Resolvers,
    places: Arc<Places>,
    /// Recently unresponsive resolvers, each with the time at which it regains its position in the list.
    silent: Mutex<BTreeMap<SocketAddr, Instant>>,
}

/// An in-flight query to one resolver.
type Attempt<'a> = BoxFuture<'a, (SocketAddr, io::Result<Vec<u8>>)>;

impl Forwarder {
    /// Creates a forwarder for the resolvers in `resolv_conf`. `port` is 53 except in tests.
    pub(super) fn new(resolv_conf: PathBuf, port: u16) -> Self {
        Self {
            resolvers: Resolvers::new(resolv_conf, port),
            places: Places::new(UNDER_WAY_MAX, UNDER_WAY_EACH_MAX),
            silent: Mutex::default(),
        }
    }

    /// Acquires a permit for one more in-flight query from a container.
    ///
    /// # Errors
    /// Returns `Busy` if a limit is reached.
    pub(super) fn place(&self, asker: Ipv4Addr) -> Result<Place, Unanswered> {
        self.places.take(asker).ok_or(Unanswered::Busy)
    }

    /// Forwards `query`, a complete and already validated message, and returns the resolver's response.
    ///
    /// The query goes out over the transport it arrived on, so that the response has a size that the client
    /// accepts. It goes to the container's `own` resolvers, or to the host's if there are none. Addresses in
    /// `ours` are skipped.
    ///
    /// # Errors
    /// Fails if no resolver is usable or none responds in time.
    pub(super) async fn ask(
        &self,
        query: &[u8],
        way: Way,
        (own, ours): (&[IpAddr], &BTreeSet<Ipv4Addr>),
    ) -> Result<Vec<u8>, Unanswered> {
        let list = if own.is_empty() {
            self.resolvers.list(Instant::now(), ours)
        } else {
            Ok(self.resolvers.these(own, ours))
        };
        let list = list.map_err(Unanswered::List)?;
        if list.is_empty() {
            return Err(Unanswered::Nobody);
        }
        let order = self.in_order(list.clone());
        let patience = Duration::from_millis(PATIENCE_MS);
        let answer = timeout(patience, self.first_answer(query, way, &order)).await;
        answer.ok().flatten().ok_or(Unanswered::Silent(list))
    }

    /// Queries the resolvers in staggered order and returns the first useful response. SERVFAIL, NOTIMP or
    /// REFUSED is returned only if no resolver does better.
    async fn first_answer(&self, query: &[u8], way: Way, order: &[SocketAddr]) -> Option<Vec<u8>> {
        let mut turns = order.iter().copied().cycle().take(ATTEMPTS_MAX);
        let mut under_way: FuturesUnordered<Attempt<'_>> = FuturesUnordered::new();
        let mut said_no = BTreeSet::new();
        let mut refusal = None;
        loop {
            let next = turns.find(|resolver| !said_no.contains(resolver));
            under_way.extend(next.map(|resolver| attempt(resolver, query, way).boxed()));
            let step = Duration::from_millis(STEP_MS);
            let (resolver, answer) = match timeout(step, under_way.next()).await {
                Ok(Some(came)) => came,
                Ok(None) => return refusal,
                Err(_) if next.is_none() && refusal.is_some() => return refusal,
                Err(_) => {
                    self.was_silent(next);
                    continue;
                }
            };
            match answer {
                Ok(answer) if !is_refusal(&answer) => {
                    self.answered(resolver);
                    return Some(answer);
                }
                Ok(answer) => refusal = Some(answer),
                // For example, connection refused.
                Err(_) => self.was_silent(Some(resolver)),
            }
            said_no.insert(resolver);
        }
    }

    /// Moves recently unresponsive resolvers to the end of the list.
    fn in_order(&self, mut list: Vec<SocketAddr>) -> Vec<SocketAddr> {
        let now = Instant::now();
        let mut silent = self.silent.lock().unwrap_or_else(PoisonError::into_inner);
        silent.retain(|_, until| *until > now);
        list.sort_by_key(|resolver| silent.contains_key(resolver));
        list
    }

    fn was_silent(&self, resolver: Option<SocketAddr>) {
        let until = Instant::now() + Duration::from_secs(SILENT_S);
        let mut silent = self.silent.lock().unwrap_or_else(PoisonError::into_inner);
        silent.extend(resolver.map(|resolver| (resolver, until)));
    }

    fn answered(&self, resolver: SocketAddr) {
        let mut silent = self.silent.lock().unwrap_or_else(PoisonError::into_inner);
        silent.remove(&resolver);
    }
}

/// Queries one resolver, with a random transaction id and source port to prevent spoofing.
async fn attempt(resolver: SocketAddr, query: &[u8], way: Way) -> (SocketAddr, io::Result<Vec<u8>>) {
    let mut query = query.to_vec();
    let number = [query[0], query[1]];
    query[..2].copy_from_slice(&rand::random::<[u8; 2]>());
    let answer = match way {
        Way::Datagram => by_datagram(resolver, &query).await,
        Way::Stream => by_stream(resolver, &query).await,
    };
    let answer = answer.map(|mut answer| {
        answer[..2].copy_from_slice(&number);
        answer
    });
    (resolver, answer)
}

async fn by_datagram(resolver: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: SocketAddr = match resolver {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(resolver).await?;
    socket.send(query).await?;
    let mut buffer = vec![0; MESSAGE_MAX];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if answers(query, &buffer[..length]) {
            return Ok(buffer[..length].to_vec());
        }
    }
}

async fn by_stream(resolver: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(resolver).await?;
    write_framed(&mut stream, query).await?;
    let answer = read_framed(&mut stream).await?;
    if !answers(query, &answer) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(answer)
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
