//! Finds the cause of a failed validation in the CA's problem document.
//!
//! The cause only explains a failure and never prevents an order, because an address that no node has may belong to
//! a NAT gateway or a load balancer.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use instant_acme::Problem;
use shoal_core::controllers::certificate::{AcmeError, AcmeErrorKind};
use shoal_core::state::State;
use shoal_proto::object::certificate::AcmeFailureCause::{
    self, NoDnsRecord, Other, PointsElsewhere, PortBlocked, RateLimited,
};

use super::transport::{printable, problem_type};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The words of Boulder and Pebble for a name without an address.
const NO_RECORD: [&str; 5] = [
    "NXDOMAIN",
    "no valid A records",
    "No valid IP addresses",
    "could not resolve",
    "no such host",
];

pub(super) async fn diagnose(state: &State, host: &str, problem: &Problem) -> AcmeError {
    let kind = problem_type(problem);
    let detail = problem.detail.as_deref().unwrap_or(kind);
    let cause = match (cause_without_address(kind, detail), tried_address(detail)) {
        (Some(cause), _) => cause,
        (None, Some(address)) => cause_at(kind, &[address].into(), &ingress_addresses(state)),
        (None, None) => cause_at(kind, &resolve(host).await, &ingress_addresses(state)),
    };
    AcmeErrorKind::Refused.error(cause, printable(detail))
}

/// Returns `None` if the CA got as far as an address.
fn cause_without_address(kind: &str, detail: &str) -> Option<AcmeFailureCause> {
    match kind {
        "dns" | "connection" if NO_RECORD.iter().any(|words| detail.contains(words)) => Some(NoDnsRecord),
        "connection" if detail.contains("while resolving") => Some(Other),
        "connection" | "unauthorized" | "incorrectResponse" | "tls" => None,
        "rateLimited" => Some(RateLimited),
        _ => Some(Other),
    }
}

fn cause_at(kind: &str, tried: &BTreeSet<IpAddr>, ingress: &BTreeSet<IpAddr>) -> AcmeFailureCause {
    if !tried.is_subset(ingress) {
        PointsElsewhere(tried.difference(ingress).map(ToString::to_string).collect())
    } else if kind == "connection" {
        PortBlocked
    } else if tried.is_empty() {
        Other
    } else {
        // Another server holds port 80 of an ingress node.
        PointsElsewhere(tried.iter().map(ToString::to_string).collect())
    }
}

/// Finds Boulder's `ADDRESS:`, or Pebble's `ADDRESS:PORT:` or `SOURCE->ADDRESS:PORT:`.
fn tried_address(detail: &str) -> Option<IpAddr> {
    detail.split([' ', '>']).find_map(|word| {
        let word = word.strip_suffix(':')?;
        word.parse()
            .or_else(|_| word.parse().map(|socket: SocketAddr| socket.ip()))
            .ok()
    })
}

async fn resolve(host: &str) -> BTreeSet<IpAddr> {
    match tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host, 0))).await {
        Ok(Ok(sockets)) => sockets.map(|socket| socket.ip()).collect(),
        _ => BTreeSet::new(),
    }
}

fn ingress_addresses(state: &State) -> BTreeSet<IpAddr> {
    let mut addresses = BTreeSet::new();
    for node in state.ingress_nodes() {
        addresses.extend(node.status.addr);
        if let Some(host) = &node.status.description {
            addresses.extend(host.ipv4.iter().copied().map(IpAddr::V4));
            addresses.extend(host.ipv6.iter().flatten().copied().map(IpAddr::V6));
        }
    }
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_problems_of_boulder_and_pebble() {
        let ingress = BTreeSet::from([IpAddr::from([192, 0, 2, 1])]);
        let cause = |problem: &str| {
            let (kind, detail) = problem.split_once(' ').unwrap();
            let tried = tried_address(detail).into_iter().collect();
            cause_without_address(kind, detail).unwrap_or_else(|| cause_at(kind, &tried, &ingress))
        };
        let at = |address: &str| PointsElsewhere(vec![address.to_owned()]);
        assert_eq!(cause("dns DNS problem: NXDOMAIN looking up A"), NoDnsRecord);
        assert_eq!(cause("dns DNS problem: SERVFAIL looking up A"), Other);
        assert_eq!(cause("connection could not resolve URL"), NoDnsRecord);
        assert_eq!(
            cause("connection while resolving URL: 192.0.2.9:53: refused"),
            Other
        );
        assert_eq!(cause("connection 192.0.2.1: Fetching: Timeout"), PortBlocked);
        assert_eq!(cause("connection context deadline exceeded"), PortBlocked);
        assert_eq!(
            cause("connection read tcp 192.0.2.9:4000->192.0.2.1:80: reset"),
            PortBlocked
        );
        assert_eq!(
            cause("connection dial tcp 192.0.2.7:80: refused"),
            at("192.0.2.7")
        );
        assert_eq!(
            cause("connection During secondary validation: 2001:db8::1: Fetching"),
            at("2001:db8::1")
        );
        assert_eq!(cause("unauthorized 192.0.2.1: Invalid response"), at("192.0.2.1"));
        assert_eq!(cause("unauthorized Non-200 status code from HTTP"), Other);
    }
}
