//! DNS request handler. Resolves queries for cluster names and forwards all other queries to upstream
//! resolvers.
//!
//! The sockets belong to the listener. This module parses and resolves queries, updates the metrics and logs
//! failures.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Instant;

use super::forward::{Forwarder, Unanswered};
use super::limits::{Place, Quiet};
use super::message::{Asked, Read, Way, read};
use super::names::{Answer, Names};

/// Minimum interval between two failure log lines.
const SAID_EVERY_S: u64 = 60;

/// Counter of queries, labelled `about`: `cluster`, `outside`, `refused` or `wrong`.
const QUERIES: &str = "shoal_agent_dns_queries";
/// Counter of failed queries and rejected connections, labelled `why`: `busy`, `list`, `nobody`, `silent` or
/// `connections`.
const FAILURES: &str = "shoal_agent_dns_failures";

/// Resolves DNS queries. All listeners share one handler.
#[derive(Debug)]
pub(super) struct Desk {
    known: RwLock<Known>,
    own: RwLock<OwnResolvers>,
    forwarder: Forwarder,
    said: Quiet,
}

/// Custom upstream resolvers by container address. Containers without an entry use the host's resolvers.
pub type OwnResolvers = BTreeMap<Ipv4Addr, Vec<IpAddr>>;

/// The lookup data derived from the current network view.
#[derive(Debug, Clone, Default)]
pub(super) struct Known {
    pub(super) names: Arc<Names>,
    /// The agent's own listen addresses. Queries are never forwarded to them.
    pub(super) gateways: Arc<BTreeSet<Ipv4Addr>>,
}

/// The handler's decision on an incoming message.
pub(super) enum Reply {
    /// Send this response.
    Now(Vec<u8>),
    /// Forward the query upstream.
    Later(Box<Later>),
    /// Send no response.
    Never,
}

/// A query for an external name, ready to be forwarded.
pub(super) struct Later {
    asked: Box<Asked>,
    message: Vec<u8>,
    way: Way,
    gateways: Arc<BTreeSet<Ipv4Addr>>,
    own: Vec<IpAddr>,
    _place: Place,
}

impl Desk {
    pub(super) fn new(forwarder: Forwarder) -> Self {
        Self {
            known: RwLock::default(),
            own: RwLock::default(),
            forwarder,
            said: Quiet::new(SAID_EVERY_S),
        }
    }

    /// Replaces the lookup data.
    pub(super) fn know(&self, known: Known) {
        *self.known.write().unwrap_or_else(PoisonError::into_inner) = known;
    }

    /// Replaces the containers' custom upstream resolvers.
    pub(super) fn ask_for(&self, own: OwnResolvers) {
        *self.own.write().unwrap_or_else(PoisonError::into_inner) = own;
    }

    /// Handles a message from the container with the address `asker`.
    pub(super) fn take(&self, message: &[u8], asker: Ipv4Addr, way: Way) -> Reply {
        let asked = match read(message, way) {
            Read::Asked(asked) => asked,
            Read::Wrong(reply) => {
                count(QUERIES, "about", "wrong");
                return Reply::Now(reply);
            }
            Read::Ignored => return Reply::Never,
        };
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner).clone();
        let answer = known.names.answer(asker, &asked.question);
        count(QUERIES, "about", about(&answer));
        if answer != Answer::Outside {
            return Reply::Now(asked.reply(answer));
        }
        match self.forwarder.place(asker) {
            Ok(place) => Reply::Later(Box::new(Later {
                asked,
                message: message.to_vec(),
                way,
                gateways: known.gateways,
                own: self.own_of(asker),
                _place: place,
            })),
            Err(error) => {
                self.unanswered(&asked, &error);
                Reply::Now(asked.failed())
            }
        }
    }

    fn own_of(&self, asker: Ipv4Addr) -> Vec<IpAddr> {
        let own = self.own.read().unwrap_or_else(PoisonError::into_inner);
        own.get(&asker).cloned().unwrap_or_default()
    }

    /// Forwards a query to the container's resolvers, or to the host's, and returns the response for the
    /// client.
    pub(super) async fn ask(&self, later: Box<Later>) -> Vec<u8> {
        let asked = &later.asked;
        let whom = (&later.own[..], &*later.gateways);
        let answer = self.forwarder.ask(&later.message, later.way, whom);
        match answer.await {
            Ok(reply) if reply.len() <= asked.relayed_max => reply,
            Ok(_) => asked.shortened(),
            Err(error) => {
                self.unanswered(asked, &error);
                asked.failed()
            }
        }
    }

    /// Records a TCP connection that was rejected because of the connection limit.
    pub(super) fn turned_away(&self) {
        count(FAILURES, "why", "connections");
        if let Some(unsaid) = self.said.is_time(Instant::now()) {
            tracing::warn!(unsaid, "too many connections ask for names: one was closed");
        }
    }

    fn unanswered(&self, asked: &Asked, error: &Unanswered) {
        let why = match error {
            Unanswered::Busy => "busy",
            Unanswered::List(_) => "list",
            Unanswered::Nobody => "nobody",
            Unanswered::Silent(_) => "silent",
        };
        count(FAILURES, "why", why);
        if let Some(unsaid) = self.said.is_time(Instant::now()) {
            let name = &asked.question.name;
            tracing::warn!(%name, unsaid, "an outside name was not answered: {error}");
        }
    }
}

fn about(answer: &Answer) -> &'static str {
    match answer {
        Answer::Addresses(_) | Answer::OneOf(_) | Answer::Pointer(_) | Answer::Unknown => "cluster",
        Answer::Outside => "outside",
        Answer::Refused => "refused",
    }
}

fn count(what: &'static str, label: &'static str, value: &'static str) {
    metrics::counter!(what, label => value).increment(1);
}
