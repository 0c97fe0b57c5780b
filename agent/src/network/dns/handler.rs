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
                count_query(None);
                return QueryAction::Respond(reply);
            }
            ParsedMessage::Ignored => return QueryAction::Ignore,
        };
        let snapshot = self.snapshot.borrow().clone();
        let answer = snapshot.names.resolve(client, &query.question);
        count_query(Some(&answer));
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
        count_error("connection_limit");
        if let Some(suppressed) = self.log_limiter.allow(Instant::now()) {
            tracing::warn!(suppressed, "DNS connection limit reached; rejected a connection");
        }
    }

    fn record_failure(&self, query: &DnsRequest, error: &ForwardError) {
        count_forward_error(error);
        if let Some(suppressed) = self.log_limiter.allow(Instant::now()) {
            let name = &query.question.name;
            tracing::warn!(%name, suppressed, "failed to forward DNS query: {error}");
        }
    }
}

/// Counts a query by its answer, which is `None` for an invalid query.
fn count_query(answer: Option<&Answer>) {
    let kind = match answer {
        Some(Answer::Addresses(_) | Answer::Weighted(_) | Answer::Pointer(_) | Answer::NxDomain) => "cluster",
        Some(Answer::External) => "external",
        Some(Answer::Refused) => "refused",
        None => "invalid",
    };
    metrics::counter!("shoal_agent_dns_requests_total", "kind" => kind).increment(1);
}

fn count_forward_error(error: &ForwardError) {
    match error {
        ForwardError::Busy => count_error("query_limit"),
        ForwardError::ResolvConf(_) => count_error("resolv_conf"),
        ForwardError::NoResolver => count_error("no_resolver"),
        ForwardError::NoResponse(_) => count_error("no_response"),
    }
}

/// Counts a failed query or a rejected connection.
fn count_error(reason: &'static str) {
    metrics::counter!("shoal_agent_dns_errors_total", "reason" => reason).increment(1);
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::{Answer, ForwardError, count_forward_error, count_query};

    #[test]
    fn counts_queries_and_errors_by_kind() {
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, || {
            count_query(Some(&Answer::External));
            count_query(None);
            count_forward_error(&ForwardError::NoResolver);
        });
        let page = recorder.handle().render();
        for expected in [
            r#"shoal_agent_dns_requests_total{kind="external"} 1"#,
            r#"shoal_agent_dns_requests_total{kind="invalid"} 1"#,
            r#"shoal_agent_dns_errors_total{reason="no_resolver"} 1"#,
        ] {
            assert!(page.contains(expected), "{expected} is missing from {page}");
        }
    }
}
