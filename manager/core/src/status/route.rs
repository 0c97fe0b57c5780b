//! The health of routes, of their certificates and of the nodes that serve them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::ingress::ClosedPort;
use shoal_proto::object::certificate::{AcmeFailure, AcmeFailureCause, Certificate, IssuedCertificate};
use shoal_proto::object::health::Health;
use shoal_proto::object::health::HealthState::{Degraded, Down, Healthy, Updating};
use shoal_proto::object::node::Node;
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::Service;
use shoal_proto::object::task::Task;
use shoal_proto::spec::route::Route;
use shoal_proto::time::Timestamp;

use super::StatusEvaluator;
use crate::state::predicates::{accepts_connections, is_lost, is_reachable};
use crate::{ports, text};

pub(crate) const CERTIFICATE_REMEDY: &str = "run `shoal ingress acme enable` or `shoal cert add`";
pub(crate) const NO_INGRESS_NODE: &str =
    "no node that is up matches the ingress constraints: see `shoal ingress status`";

/// A certificate that nothing renews is a problem for its last 14 days, or the last third of a shorter life.
const EXPIRY_WARNING_MS: u64 = 14 * 24 * 3_600_000;
/// Maximum number of addresses in one sentence.
const ADDRESSES_LISTED_MAX: usize = 5;

impl<'a> StatusEvaluator<'a> {
    /// Returns the health of each host's worst route. It ignores missing tasks and single proxies, whose problems are
    /// those of a service or a node.
    pub(super) fn hosts(&self) -> impl Iterator<Item = (&'a str, Health)> {
        let (mut hosts, closed) = (BTreeMap::<_, Health>::new(), self.closed_ports());
        for (service, route) in self.state.routes() {
            for host in route.hosts() {
                let health = self.route(service, route, host, &closed);
                if hosts.get(host).is_none_or(|worst| worst.state < health.state) {
                    hosts.insert(host, health);
                }
            }
        }
        hosts.into_iter()
    }

    fn closed_ports(&self) -> BTreeSet<ClosedPort> {
        let nodes = self.state.nodes().filter(|node| !is_lost(node));
        let reports = nodes.filter_map(|node| self.seen?.proxy(node.id));
        reports.flat_map(|report| &report.closed_ports).copied().collect()
    }

    fn ready_tasks(&self, service: &Service) -> impl Iterator<Item = &'a Arc<Task>> {
        let tasks = self.state.tasks_of_service(service.id);
        tasks.filter(|task| accepts_connections(task) && is_reachable(self.state, task))
    }

    /// Describes the fault if all tasks that receive the route's connections refuse them.
    fn refusal(&self, service: &Service, route: &Route, closed: &BTreeSet<ClosedPort>) -> Option<String> {
        let earlier = ports::earlier(self.state, service);
        let routed = self.ready_tasks(service).filter(|task| is_routed(service, task));
        let targets = routed.filter_map(|task| {
            let port = ports::target(&earlier, task.plan.revision, route)?;
            Some(ClosedPort { task: task.id, port })
        });
        let mut targets = targets.peekable();
        let port = targets.peek()?.port;
        let is_refused = targets.all(|target| closed.contains(&target));
        is_refused.then(|| format!(
                "the tasks of {} refuse connections on port {port}; correct the route's port, or listen on 0.0.0.0",
                service.name
        ))
    }

    /// Describes the fault if the service has routes, and its tasks refuse the connections of each.
    pub(crate) fn refusal_of_all_routes(&self, service: &Service) -> Option<String> {
        let (first, others) = service.settings.routes.split_first()?;
        let closed = self.closed_ports();
        let refusal = |route| self.refusal(service, route, &closed);
        refusal(first).filter(|_| others.iter().all(|route| refusal(route).is_some()))
    }

    /// Returns the health that a route that is down gives its service.
    pub(super) fn route_problem(&self, service: &Service) -> Option<Health> {
        service.settings.routes.first()?;
        // This runs for each routed service, so it stops at the first proxy that is not down.
        let proxies = match self
            .state
            .ingress_nodes()
            .all(|node| self.proxy(node).state == Down)
        {
            true => self.proxies(),
            false => Healthy.with_reason("", self.now),
        };
        let (route, health) = self
            .routes(service, &proxies)
            .find(|(_, health)| health.state == Down)?;
        Some(match self.refusal_of_all_routes(service) {
            Some(reason) => Down.with_reason(reason, health.since),
            None => Degraded.with_reason(format!("route {} is {health}", route.host), health.since),
        })
    }

    /// Returns the health of a route on one of its hosts.
    fn route(&self, service: &Service, route: &Route, host: &str, closed: &BTreeSet<ClosedPort>) -> Health {
        let since = service
            .settings_changed_at
            .get("routes")
            .copied()
            .unwrap_or(service.meta.created_at);
        if self.state.ingress_nodes().all(|node| is_lost(node)) {
            return Down.with_reason(NO_INGRESS_NODE, since);
        }
        if let Some(reason) = self.refusal(service, route, closed) {
            return Down.with_reason(reason, since);
        }
        let earlier = ports::earlier(self.state, service);
        let mut routed = self
            .ready_tasks(service)
            .filter(|task| is_routed(service, task))
            .peekable();
        if routed.peek().is_some()
            && routed.all(|task| ports::target(&earlier, task.plan.revision, route).is_none())
        {
            let reason = format!(
                "only the new version of {} serves it, and that receives no requests yet",
                service.name
            );
            return Updating.with_reason(reason, since);
        }
        match self.certificate_of(route, host) {
            Some(certificate) => self.certificate(certificate),
            None if route.plain_http => Healthy.with_reason("", since),
            None if self.state.ingress_settings().acme.is_some() => {
                Updating.with_reason("ordering a certificate", since)
            }
            None => Down.with_reason(format!("it has no certificate: {CERTIFICATE_REMEDY}"), since),
        }
    }

    /// Returns the health of each of the service's routes. `proxies` is the result of [`Self::proxies`].
    pub fn routes<'s>(
        &'s self,
        service: &'s Service,
        proxies: &'s Health,
    ) -> impl Iterator<Item = (&'s Route, Health)> {
        let no_task = self.routed_tasks(service).is_empty().then(|| {
            Down.with_reason(
                format!("service {} has no ready task", service.name),
                service.meta.updated_at,
            )
        });
        let closed = self.closed_ports();
        service.settings.routes.iter().map(move |route| {
            let redirects = route.redirect_from.iter().map(|host| {
                let Health {
                    state, reason, since, ..
                } = self.route(service, route, host, &closed);
                state
                    .min(Degraded)
                    .with_reason(format!("redirect from {host}: {reason}"), since)
            });
            let parts = redirects
                .chain([proxies.clone(), self.route(service, route, &route.host, &closed)])
                .chain(no_task.clone());
            let worst = parts.max_by_key(|health| health.state).unwrap_or_default();
            (route, self.unknown_if_stale(worst))
        })
    }

    /// Returns the names of the tasks that receive the service's requests.
    pub fn routed_tasks(&self, service: &Service) -> Vec<String> {
        let routed = self.ready_tasks(service).filter(|task| is_routed(service, task));
        let names = routed.map(|task| match service.role_of(&task.plan) {
            TaskRole::Preview => format!("{} (new)", text::task_name(self.state, task)),
            _ => text::task_name(self.state, task),
        });
        names.collect()
    }

    /// Returns the health of a node's proxy. Only the leader knows whether it serves.
    pub fn proxy(&self, node: &Node) -> Health {
        let health = self.node(node);
        let description = node.status.description.as_ref();
        let report = self.seen.map(|seen| seen.proxy(node.id));
        if !self.is_ready(node) {
            health
        } else if !self.state.has_routes() || report.flatten().is_some_and(|report| report.is_serving) {
            Healthy.with_reason("", health.since)
        } else if let Some(agent) = description.filter(|agent| !agent.host_problems.is_empty()) {
            Down.with_reason(agent.host_problems.join("; "), health.since)
        } else if report.is_some() {
            Updating.with_reason("the proxy is starting", health.since)
        } else {
            health
        }
    }

    /// Returns the health of the worst proxy, but `down` only if all are.
    pub fn proxies(&self) -> Health {
        let all: Vec<_> = self
            .state
            .ingress_nodes()
            .map(|node| (node, self.proxy(node)))
            .collect();
        let ceiling = if all.iter().all(|(_, health)| health.state == Down) {
            Down
        } else {
            Degraded
        };
        match all.into_iter().max_by_key(|(_, health)| health.state) {
            Some((_, worst)) if worst.state == Healthy => worst,
            Some((node, worst)) => worst
                .state
                .min(ceiling)
                .with_reason(format!("node {}: {}", node.name(), worst.reason), worst.since),
            None => Down.with_reason(NO_INGRESS_NODE, self.now),
        }
    }

    /// Returns the certificate that one of a route's hosts uses, or the one that it waits for.
    pub fn certificate_of(&self, route: &Route, host: &str) -> Option<&'a Arc<Certificate>> {
        let served = self.state.served_certificate(host);
        let valid = served.filter(|served| !served.is_outgoing()).filter(|served| {
            served
                .issued
                .as_ref()
                .is_some_and(|issued| issued.not_after > self.wall_now)
        });
        valid
            .or(self.state.certificate(host))
            .or(served)
            .filter(|_| !route.plain_http)
    }

    /// Returns the health of a certificate that a route uses or waits for.
    pub fn certificate(&self, certificate: &Certificate) -> Health {
        // An outgoing certificate serves the host until the first order completes.
        let served = || self.state.served_certificate(&certificate.name)?.issued.as_ref();
        let (issued, since) = (
            certificate.issued.as_ref().or_else(served),
            certificate.meta.updated_at,
        );
        let is_valid = issued.is_some_and(|issued| issued.not_after > self.wall_now);
        let severity = if is_valid { Degraded } else { Down };
        let expiry = self.describe_expiry(issued);
        let Some(acme) = certificate
            .acme
            .as_ref()
            .filter(|_| self.state.ingress_settings().acme.is_some())
        else {
            let warns_at = issued.map_or(since.min(self.wall_now), expiry_warning_at);
            if warns_at > self.wall_now {
                return Healthy.with_reason("", since);
            }
            let remedy = match certificate.acme {
                Some(_) => "ACME is off, so run `shoal ingress acme enable` or `shoal cert add`",
                None => "replace it with `shoal cert add`",
            };
            return severity.with_reason(format!("{expiry}: {remedy}"), warns_at);
        };
        match &acme.failure {
            // An operator's request for an order clears `retry_at`.
            Some(failure) if failure.retry_at != Timestamp::ZERO => {
                let attempt = if issued.is_some() { "renewal" } else { "order" };
                let cause = self.describe_failure(&certificate.name, failure);
                severity.with_reason(
                    format!("{expiry}, and the {attempt} failed: {cause}"),
                    failure.since,
                )
            }
            _ if issued.is_some() && !is_valid && acme.renew_at != Timestamp::ZERO => {
                Down.with_reason(expiry, since)
            }
            None if is_valid && acme.order.is_none() && acme.renew_at > self.wall_now => {
                Healthy.with_reason("", since)
            }
            _ => Updating.with_reason("ordering a certificate", since),
        }
    }

    pub(crate) fn describe_expiry(&self, issued: Option<&IssuedCertificate>) -> String {
        match issued.map(|issued| issued.not_after) {
            Some(end) if end > self.wall_now => {
                format!("its certificate expires in {}", self.time_until(end))
            }
            Some(end) => format!("its certificate expired {} ago", text::since(self.wall_now, end)),
            None => "it has no certificate".to_owned(),
        }
    }

    /// Formats the time until a wall-clock time.
    pub(crate) fn time_until(&self, at: Timestamp) -> String {
        text::duration(at.ms_since(self.wall_now))
    }

    fn describe_failure(&self, host: &str, failure: &AcmeFailure) -> String {
        let addresses = self
            .state
            .ingress_nodes()
            .filter_map(|node| Some(node.status.addr?.to_string()));
        let nodes = addresses
            .take(ADDRESSES_LISTED_MAX)
            .collect::<Vec<_>>()
            .join(", ");
        match &failure.cause {
            AcmeFailureCause::NoDnsRecord => {
                format!("{host} has no DNS record; point it to the ingress nodes ({nodes})")
            }
            AcmeFailureCause::PointsElsewhere(found) => format!(
                "the DNS record of {host} points to {}; point it to the ingress nodes ({nodes}), or open port 80 there and forward it to them",
                text::list(found)
            ),
            AcmeFailureCause::PortBlocked => match self.state.ingress_settings().proxy.http_port {
                80 => format!("the CA cannot connect to port 80 of {host}; open that port in every firewall"),
                port => format!(
                    "the CA cannot reach the ingress at port 80 of {host}; forward that port to {port}"
                ),
            },
            AcmeFailureCause::RateLimited => format!(
                "the CA's rate limit is reached; the next attempt is in {}",
                self.time_until(failure.retry_at)
            ),
            AcmeFailureCause::CaUnreachable => format!("the leader cannot reach the CA: {}", failure.detail),
            AcmeFailureCause::NoProxy => {
                "no proxy serves the challenge; see `shoal ingress status`".to_owned()
            }
            AcmeFailureCause::Other => failure.detail.clone(),
        }
    }
}

/// Returns whether the task's replica set receives requests.
fn is_routed(service: &Service, task: &Task) -> bool {
    match service.role_of(&task.plan) {
        TaskRole::Live => true,
        TaskRole::Preview => service.release.as_ref().is_some_and(|release| release.weight > 0),
        _ => false,
    }
}

fn expiry_warning_at(issued: &IssuedCertificate) -> Timestamp {
    let lifetime_ms = issued.not_after.ms_since(issued.not_before);
    issued.not_before + (lifetime_ms - EXPIRY_WARNING_MS.min(lifetime_ms / 3))
}
