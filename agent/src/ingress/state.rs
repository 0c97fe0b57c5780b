//! The proxy's desired configuration, and the progress of its workers. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use shoal_proto::id::TaskId;
use shoal_proto::ingress::proxy::{BALANCER_NOTICE_MS, ProxyEvent};
use shoal_proto::ingress::{ClosedPort, IngressReport, IngressUpdate, TaskResponses};
use shoal_proto::object::ingress::ProxySettings;
use tokio::net::unix::UCred;
use tokio::sync::watch;
use tokio::time::Instant;

use super::metrics::RouteMetrics;
use crate::network::model::routed::RoutedServices;

/// Maximum number of closed ports in a report.
const CLOSED_PORTS_MAX: usize = 1_000;

pub(super) type SharedIngress = watch::Sender<IngressState>;

pub(super) async fn wait_until(state: &SharedIngress, condition: impl FnMut(&IngressState) -> bool) {
    // The channel cannot close while its sender is borrowed.
    state.subscribe().wait_for(condition).await.ok();
}

#[derive(Default)]
pub(super) struct IngressState {
    /// The leader's latest update, with all keys. `None` while it is unknown.
    pub(super) update: Option<Arc<IngressUpdate>>,
    pub(super) services: Option<RoutedServices>,
    /// The index of the assignment set that `services` belong to.
    pub(super) index: u64,
    /// Increases with each update, and with each change of `services`.
    pub(super) sequence: u64,
    /// The sequence number at which `update` arrived.
    latest_update: u64,
    /// That number for the last update that a worker has applied.
    pub(super) served_update: u64,
    /// The challenge tokens of that update.
    challenges: Vec<String>,
    /// The sequence number that each connected worker has applied, by connection. Zero before its first.
    pub(super) workers: BTreeMap<u64, u64>,
    /// The workers that were disconnected for their silence, until the supervisor has killed them.
    pub(super) hung_workers: Vec<UCred>,
    pub(super) hung_at: Option<Instant>,
    /// The responses that are not reported yet.
    pub(super) responses: BTreeMap<TaskId, TaskResponses>,
    pub(super) closed_ports: Vec<ClosedPort>,
    pub(super) metrics: RouteMetrics,
    pub(super) problem: Option<String>,
    pub(super) is_cleared: bool,
    /// Set from a change of the ports until the supervisor's next attempt has ended.
    pub(super) is_moving: bool,
    is_shutting_down: bool,
    /// Set while the proxy of a deselected node still serves, so that load balancers see its health path fail.
    pub(super) notice_ends_at: Option<Instant>,
}

impl IngressState {
    /// Returns the proxy's ports, if this node is to run one.
    pub(super) fn ports(&self) -> Option<[u16; 2]> {
        self.settings().map(ProxySettings::ports)
    }

    pub(super) fn settings(&self) -> Option<&ProxySettings> {
        self.update.as_ref()?.settings.as_ref()
    }

    pub(super) fn lacks_keys(&self) -> bool {
        self.update.as_ref().is_some_and(|update| update.lacks_keys)
    }

    pub(super) fn has_plain_route(&self) -> bool {
        let services = self.services.iter().flat_map(|services| services.iter());
        services
            .flat_map(|service| &service.routes)
            .any(|route| route.plain_http)
    }

    pub(super) fn announce_shutdown(&mut self) {
        self.is_shutting_down = true;
        if let Some(update) = self.update.as_deref().filter(|update| update.settings.is_some()) {
            self.set_update(update.clone());
        }
    }

    /// Starts the notice to load balancers, unless they have had it. Returns whether the proxy must keep serving.
    pub(super) fn give_notice(&mut self) -> bool {
        let update = self.update.as_deref().filter(|update| !update.is_leaving);
        if let Some(update) = update.filter(|_| self.is_serving()) {
            self.set_update(IngressUpdate {
                is_leaving: true,
                ..update.clone()
            });
            self.notice_ends_at = Some(Instant::now() + Duration::from_millis(BALANCER_NOTICE_MS));
        }
        self.notice_ends_at.is_some()
    }

    pub(super) fn set_update(&mut self, update: IngressUpdate) {
        self.notice_ends_at = None;
        let new_ports = update.settings.as_ref().map(ProxySettings::ports);
        self.is_moving |= self.ports().is_some() && self.ports() != new_ports;
        let mut update = update.completed(&self.update.take().unwrap_or_default());
        update.is_leaving |= self.is_shutting_down;
        if update.settings.is_none() {
            *self = Self {
                sequence: self.sequence,
                workers: std::mem::take(&mut self.workers),
                ..Self::default()
            };
        }
        self.update = Some(Arc::new(update));
        self.sequence += 1;
        self.latest_update = self.sequence;
        self.is_cleared = false;
    }

    /// Returns whether the services or the index have changed.
    pub(super) fn set_services(&mut self, services: RoutedServices, index: u64) -> bool {
        let is_changed = self.services.as_ref() != Some(&services);
        if is_changed {
            self.metrics.set_routes(&services);
            self.sequence += 1;
        }
        self.services = Some(services);
        std::mem::replace(&mut self.index, index) != index || is_changed
    }

    pub(super) fn has_configured_worker(&self) -> bool {
        self.workers.values().any(|applied| *applied > 0)
    }

    pub(super) fn is_serving(&self) -> bool {
        self.ports().is_some() && self.has_clients()
    }

    /// Returns whether the proxy serves, or was stopped and still finishes its requests.
    pub(super) fn has_clients(&self) -> bool {
        self.problem.is_none() && self.has_configured_worker()
    }

    /// Returns whether no request follows an older configuration. Without a known problem, a proxy that is not
    /// connected may be serving, as it does after an agent restart.
    pub(super) fn has_applied(&self, sequence: u64) -> bool {
        let oldest = self.workers.values().min();
        !self.is_moving && oldest.map_or(self.problem.is_some(), |applied| *applied >= sequence)
    }

    pub(super) fn record(&mut self, worker: u64, event: ProxyEvent) {
        match event {
            ProxyEvent::Heartbeat => {}
            ProxyEvent::Applied(sequence) if sequence > self.sequence => {}
            ProxyEvent::Applied(sequence) => {
                self.workers.insert(worker, sequence);
                if sequence >= self.latest_update {
                    let challenges = self.update.iter().flat_map(|update| &update.challenges);
                    self.challenges = challenges.map(|challenge| challenge.token.clone()).collect();
                    self.served_update = self.latest_update;
                }
            }
            ProxyEvent::Traffic {
                routes,
                tasks,
                closed_ports,
            } => {
                self.closed_ports = closed_ports.into_iter().take(CLOSED_PORTS_MAX).collect();
                routes.into_iter().for_each(|traffic| self.metrics.add(traffic));
                self.add_responses(&tasks);
            }
        }
    }

    /// Counts the responses of the watched services' tasks, and ignores all others.
    fn add_responses(&mut self, responses: &[TaskResponses]) {
        let (Some(update), Some(services)) = (&self.update, &self.services) else {
            return;
        };
        let watched = services
            .iter()
            .filter(|service| update.watched_services.contains(&service.id));
        let tasks = watched.flat_map(|service| service.live.iter().chain(&service.preview));
        let known: BTreeSet<TaskId> = tasks.map(|task| task.id).collect();
        for new in responses.iter().filter(|new| known.contains(&new.task)) {
            let none = TaskResponses {
                task: new.task,
                total: 0,
                errors: 0,
            };
            let sum = self.responses.entry(new.task).or_insert(none);
            sum.total = sum.total.saturating_add(new.total);
            sum.errors = sum.errors.saturating_add(new.errors.min(new.total));
        }
    }

    pub(super) fn take_report(&mut self) -> IngressReport {
        let is_serving = self.has_clients();
        IngressReport {
            is_serving,
            closed_ports: self.closed_ports.clone(),
            challenges: if is_serving {
                self.challenges.clone()
            } else {
                Vec::new()
            },
            responses: std::mem::take(&mut self.responses).into_values().collect(),
        }
    }
}
