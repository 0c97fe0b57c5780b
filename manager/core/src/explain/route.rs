//! Explains a service's routes and their certificates.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use shoal_proto::object::certificate::{AcmeFailure, AcmeFailureCause};
use shoal_proto::object::health::HealthState;
use shoal_proto::object::service::Service;

use super::{Explanation, Fix, LISTED_MAX};
use crate::status::StatusEvaluator;
use crate::text;

impl Explanation {
    /// Adds the service's routes, the worst first. With a `host`, it adds only the routes of that host.
    pub fn add_routes(
        &mut self,
        status: &StatusEvaluator<'_>,
        service: &Service,
        host: Option<&str>,
        is_admin: bool,
    ) {
        if service.settings.routes.is_empty() || service.removed_at.is_some() {
            return;
        }
        let proxies = status.proxies();
        let mut routes: Vec<_> = status.routes(service, &proxies).collect();
        routes.retain(|(route, _)| route.hosts().any(|own| host.is_none_or(|host| host == own)));
        routes.sort_by_key(|(_, health)| Reverse(health.state));
        let mut explained = BTreeSet::new();
        for (route, health) in routes.into_iter().take(LISTED_MAX) {
            let certificate = status.certificate_of(route, &route.host);
            let mut fact = format!(
                "route {route} to port {} of {} is {health}",
                route.port, service.name
            );
            if let Some(certificate) = certificate.filter(|_| health.state == HealthState::Healthy) {
                fact += &format!("; {}", status.describe_expiry(certificate.issued.as_ref()));
            }
            self.facts.push(fact);
            for host in route.hosts().filter(|host| explained.insert(*host)) {
                let progress = status
                    .certificate_of(route, host)
                    .and_then(|used| used.acme.as_ref());
                if let Some(failure) = progress.and_then(|acme| acme.failure.as_ref()) {
                    self.add_failed_order(status, host, failure, is_admin);
                }
            }
        }
    }

    fn add_failed_order(
        &mut self,
        status: &StatusEvaluator<'_>,
        host: &str,
        failure: &AcmeFailure,
        is_admin: bool,
    ) {
        self.facts.push(format!(
            "{} for {host} failed, and the next is in {}; the last error was: {}",
            text::count(failure.count, "order"),
            status.time_until(failure.retry_at),
            failure.detail
        ));
        if failure.cause == AcmeFailureCause::RateLimited {
            return;
        }
        let description = match is_admin {
            true => format!("remove the cause, then order the certificate of {host} without waiting"),
            false => {
                format!("remove the cause and wait for the next order, or have an admin renew {host} at once")
            }
        };
        self.fixes.push(Fix {
            changes: Vec::new(),
            description,
            commands: Vec::from_iter(is_admin.then(|| format!("shoal cert renew {host}"))),
        });
    }
}
