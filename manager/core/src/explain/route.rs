//! Explains a service's routes and their certificates.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use shoal_proto::object::certificate::AcmeFailureCause;
use shoal_proto::object::health::HealthState;
use shoal_proto::object::service::Service;

use super::{Explanation, Fix, LISTED_MAX};
use crate::status::StatusEvaluator;
use crate::text;

impl Explanation {
    /// Adds the service's routes, the worst first. With a `host`, it adds only the routes of that host.
    pub fn add_routes(&mut self, status: &StatusEvaluator<'_>, service: &Service, host: Option<&str>) {
        if service.settings.routes.is_empty() || service.removed_at.is_some() {
            return;
        }
        let proxies = status.proxies();
        let mut routes: Vec<_> = status.routes(service, &proxies).collect();
        routes.retain(|(route, _)| host.is_none_or(|host| host == route.host));
        routes.sort_by_key(|(_, health)| Reverse(health.state));
        let mut explained = BTreeSet::new();
        for (route, health) in routes.into_iter().take(LISTED_MAX) {
            let certificate = status.certificate_of(route);
            let mut fact = format!(
                "route {route} to port {} of {} is {health}",
                route.port, service.name
            );
            if let Some(certificate) = certificate.filter(|_| health.state == HealthState::Healthy) {
                fact += &format!("; {}", status.describe_expiry(certificate.issued.as_ref()));
            }
            self.facts.push(fact);
            let failure = certificate.and_then(|certificate| certificate.acme.as_ref()?.failure.as_ref());
            let Some(failure) = failure.filter(|_| explained.insert(&route.host)) else {
                continue;
            };
            self.facts.push(format!(
                "{} for {} failed, and the next is in {}; the last error was: {}",
                text::count(failure.count, "order"),
                route.host,
                status.time_until(failure.retry_at),
                failure.detail
            ));
            if failure.cause != AcmeFailureCause::RateLimited {
                self.fixes.push(Fix {
                    changes: Vec::new(),
                    description: format!(
                        "remove the cause, then order the certificate of {} without waiting",
                        route.host
                    ),
                    commands: vec![format!("shoal cert renew {}", route.host)],
                });
            }
        }
    }
}
