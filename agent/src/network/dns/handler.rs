//! DNS request handler. Resolves queries for cluster names and forwards all other queries to upstream
//! resolvers.
//!
//! The sockets belong to the listener. This module parses and resolves queries, updates the metrics and logs
//! failures.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::watch;

use super::forward::{ForwardError, Forwarder};
use super::limits::{ClientPermit, LogThrottle};
use super::message::{DnsRequest, DnsTransport, ParsedMessage, parse};
use super::names::{Answer, ClusterNames};

/// Minimum interval between two failure log lines.
const LOG_INTERVAL_S: u64 = 60;

/// Counter of queries, labelled `about`: `cluster`, `outside` (an external name), `refused` or `wrong` (an
/// invalid query).
const QUERIES_METRIC: &str = "shoal_agent_dns_queries";
/// Counter of failed queries and rejected connections, labelled `why`: `connections` for a rejected
/// connection, or the value that `record_failure` gives to a `ForwardError`.
const FAILURES_METRIC: &str = "shoal_agent_dns_failures";

/// Resolves DNS queries. All listeners share one handler.
#[derive(Debug)]
pub(super) struct DnsHandler {
    snapshot: watch::Sender<DnsSnapshot>,
    custom_resolvers: watch::Sender<CustomResolvers>,
    forwarder: Forwarder,
    log_limiter: LogThrottle,
}

/// Custom upstream resolvers by container address. Containers without an entry use the host's resolvers.
pub type CustomResolvers = BTreeMap<Ipv4Addr, Vec<IpAddr>>;

/// The lookup data derived from the current network view.
#[derive(Debug, Clone, Default)]
pub(super) struct DnsSnapshot {
    pub(super) names: Arc<ClusterNames>,
    /// The agent's own listen addresses. Queries are never forwarded to them.
    pub(super) gateways: Arc<BTreeSet<Ipv4Addr>>,
}

/// The handler's decision on an incoming message.
pub(super) enum QueryAction {
    /// Send this response.
    Respond(Vec<u8>),
    /// Forward the query upstream.
    Forward(Box<PendingForward>),
    /// Send no response.
    Ignore,
}

/// A query for an external name, ready to be forwarded.
pub(super) struct PendingForward {
    query: Box<DnsRequest>,
    message: Vec<u8>,
    transport: DnsTransport,
    gateways: Arc<BTreeSet<Ipv4Addr>>,
    custom_resolvers: Vec<IpAddr>,
    _permit: ClientPermit,
}

impl DnsHandler {
    pub(super) fn new(forwarder: Forwarder) -> Self {
        Self {
            snapshot: watch::Sender::default(),
            custom_resolvers: watch::Sender::default(),
            forwarder,
            log_limiter: LogThrottle::new(LOG_INTERVAL_S),
        }
    }

    /// Replaces the lookup data.
    pub(super) fn set_snapshot(&self, snapshot: DnsSnapshot) {
        self.snapshot.send_replace(snapshot);
    }

    /// Replaces the containers' custom upstream resolvers.
    pub(super) fn set_custom_resolvers(&self, custom_resolvers: CustomResolvers) {
        self.custom_resolvers.send_replace(custom_resolvers);
    }

    /// Handles a message from the container with the address `client`.
    pub(super) fn handle(&self, message: &[u8], client: Ipv4Addr, transport: DnsTransport) -> QueryAction {
        let query = match parse(message, transport) {
            ParsedMessage::Request(query) => query,
            ParsedMessage::Invalid(reply) => {
                count(QUERIES_METRIC, "about", "wrong");
                return QueryAction::Respond(reply);
            }
            ParsedMessage::Ignored => return QueryAction::Ignore,
        };
        let snapshot = self.snapshot.borrow().clone();
        let answer = snapshot.names.resolve(client, &query.question);
        count(QUERIES_METRIC, "about", category(&answer));
        if answer != Answer::External {
            return QueryAction::Respond(query.reply(answer));
        }
        let custom_resolvers = self.custom_resolvers.borrow().get(&client).cloned();
        match self.forwarder.acquire(client) {
            Ok(permit) => QueryAction::Forward(Box::new(PendingForward {
                query,
                message: message.to_vec(),
                transport,
                gateways: snapshot.gateways,
                custom_resolvers: custom_resolvers.unwrap_or_default(),
                _permit: permit,
            })),
            Err(error) => {
                self.record_failure(&query, &error);
                QueryAction::Respond(query.servfail())
            }
        }
    }

    /// Forwards a query to the container's resolvers, or to the host's, and returns the response for the
    /// client.
    pub(super) async fn forward(&self, pending: Box<PendingForward>) -> Vec<u8> {
        let query = &pending.query;
        let response = self.forwarder.forward(
            &pending.message,
            pending.transport,
            &pending.custom_resolvers,
            &pending.gateways,
        );
        match response.await {
            Ok(reply) if reply.len() <= query.relayed_max => reply,
            Ok(_) => query.truncated(),
            Err(error) => {
                self.record_failure(query, &error);
                query.servfail()
            }
        }
    }

    /// Records a TCP connection that was rejected because of the connection limit.
    pub(super) fn record_rejected_connection(&self) {
        count(FAILURES_METRIC, "why", "connections");
        if let Some(suppressed) = self.log_limiter.allow(Instant::now()) {
            tracing::warn!(suppressed, "DNS connection limit reached; rejected a connection");
        }
    }

    fn record_failure(&self, query: &DnsRequest, error: &ForwardError) {
        let reason = match error {
            ForwardError::Busy => "busy",
            ForwardError::ResolvConf(_) => "list",
            ForwardError::NoResolver => "nobody",
            ForwardError::NoResponse(_) => "silent",
        };
        count(FAILURES_METRIC, "why", reason);
        if let Some(suppressed) = self.log_limiter.allow(Instant::now()) {
            let name = &query.question.name;
            tracing::warn!(%name, suppressed, "failed to forward DNS query: {error}");
        }
    }
}

/// Returns the `about` label of `QUERIES_METRIC` for an answer.
fn category(answer: &Answer) -> &'static str {
    match answer {
        Answer::Addresses(_) | Answer::Weighted(_) | Answer::Pointer(_) | Answer::NxDomain => "cluster",
        Answer::External => "outside",
        Answer::Refused => "refused",
    }
}

fn count(metric: &'static str, label: &'static str, value: &'static str) {
    metrics::counter!(metric, label => value).increment(1);
}
