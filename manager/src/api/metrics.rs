//! Labelled Prometheus metrics of the cluster, computed from the state on each scrape. They contain only
//! names and numbers, never secrets, service labels or environment values.

use std::collections::BTreeMap;

use shoal_core::scheduler::node_view::NodeView;
use shoal_core::state::State;
use shoal_core::status::{ManagerReport, Quorum, ServiceStatus, StatusEvaluator};
use shoal_daemon::exposition::Exposition;
use shoal_proto::object::backup::BackupSuccess;
use shoal_proto::object::health::HealthState;
use shoal_proto::object::service::Service;
use shoal_proto::object::update::{RolloutDirection, RolloutState};
use shoal_proto::spec::resources::Resources;

use super::{Api, managers, refs};
use crate::raft::COMMIT_DURATION;

/// Histogram of the time from a request's arrival until its response headers.
pub(super) const REQUEST_DURATION: &str = "shoal_api_request_duration_seconds";

/// The `service` and `stack` labels of a series.
type Labels<'a> = [(&'static str, &'a str); 2];
/// A metric's name, its help text, and the function that computes its value.
type MetricFamily<T, V> = (&'static str, &'static str, fn(&T) -> V);

pub(super) fn describe_histograms() {
    metrics::describe_histogram!(REQUEST_DURATION, "Duration of API requests.");
    metrics::describe_histogram!(
        COMMIT_DURATION,
        "Time from a proposal until its log entry is applied."
    );
}

impl Api {
    /// Renders the labelled part of `/metrics` from this manager's local state.
    pub(crate) async fn metrics(self) -> String {
        let view = self.local_view();
        let elections = self.notices.leader_changes();
        let reports = managers::reports(&self, &view);
        let page =
            tokio::task::spawn_blocking(move || render(&view.state, &view.status(), &reports, elections));
        page.await.unwrap_or_default()
    }
}

/// Renders the metrics of a state. `elections` counts the leader changes that this manager has seen.
pub(crate) fn render(
    state: &State,
    status: &StatusEvaluator<'_>,
    managers: &[ManagerReport],
    elections: u64,
) -> String {
    let mut page = Exposition::default();
    let quorum = Quorum::from_reports(managers);
    page.family(
        "shoal_quorum",
        "Whether this manager can reach a quorum of managers with disk space.",
    )
    .sample(&[], u8::from(quorum.tolerance().is_some()));
    page.family(
        "shoal_leader_changes_total",
        "Leader changes since this manager started.",
    )
    .sample(&[], elections);
    page.family(
        "shoal_manager_up",
        "Whether a manager is reachable and stores log entries.",
    );
    for manager in managers {
        page.sample(&[("node", &manager.name)], u8::from(manager.is_up()));
    }
    page.family(
        "shoal_manager_degraded",
        "Whether a background task of this manager has failed recently.",
    )
    .sample(
        &[],
        u8::from(
            managers
                .iter()
                .any(|manager| manager.is_up() && manager.failure.is_some()),
        ),
    );
    let last_backup = state
        .cluster()
        .and_then(|cluster| cluster.last_backup_at)
        .unwrap_or_default();
    page.family(
        "shoal_last_backup_timestamp_seconds",
        "Time of the last cluster backup; 0 if there was none.",
    )
    .sample(&[], last_backup.as_ms() / 1_000);
    write_nodes(&mut page, state, status);
    write_services(&mut page, state, status);
    page.family("shoal_stack_health", "1 for the current health state of a stack.");
    for stack in state.stacks().filter(|stack| stack.removed_at.is_none()) {
        write_health_states(&mut page, &[("stack", &stack.name)], status.stack(stack).state);
    }
    write_certificates(&mut page, state);
    write_backups(&mut page, state, status);
    page.family(
        "shoal_notifier_health",
        "1 for the current health state of a notifier.",
    );
    for notifier in state.notifiers() {
        write_health_states(
            &mut page,
            &[("name", &notifier.name)],
            status.notifier(notifier).state,
        );
    }
    page.into_text()
}

/// Writes the results of the backups to buckets.
fn write_backups(page: &mut Exposition, state: &State, status: &StatusEvaluator<'_>) {
    let gauges: [MetricFamily<BackupSuccess, u64>; 2] = [
        (
            "shoal_backup_last_success_timestamp_seconds",
            "Time at which the last successful backup ended; 0 if there was none.",
            |last| last.ended_at.as_ms() / 1_000,
        ),
        (
            "shoal_backup_size_bytes",
            "Size of the last successful backup in the bucket.",
            |last| last.size_bytes,
        ),
    ];
    for (family, help, gauge) in gauges {
        page.family(family, help);
        for series in state.active_backup_series() {
            page.sample(
                &[("name", &series.name)],
                series.last_success.as_ref().map_or(0, gauge),
            );
        }
    }
    page.family(
        "shoal_backup_health",
        "1 for the current health state of a series of backups.",
    );
    for series in state.active_backup_series() {
        write_health_states(page, &[("name", &series.name)], status.backup(series).state);
    }
}

/// Writes the expiry of the certificates that routes use.
fn write_certificates(page: &mut Exposition, state: &State) {
    page.family(
        "shoal_ingress_certificate_expiry_timestamp_seconds",
        "Time at which a certificate of the ingress expires.",
    );
    let served = state
        .https_hosts()
        .filter_map(|host| state.served_certificate(host));
    let expiries = served.filter_map(|served| Some((&served.name, served.issued.as_ref()?.not_after)));
    for (name, expiry) in expiries.collect::<BTreeMap<_, _>>() {
        page.sample(&[("name", name)], expiry.as_ms() / 1_000);
    }
}

/// Writes a series for every health state, so that no series disappears when the state changes.
fn write_health_states(page: &mut Exposition, labels: &[(&str, &str)], current: HealthState) {
    for state in HealthState::ALL {
        page.sample(
            &[labels, &[("state", state.as_str())]].concat(),
            u8::from(state == current),
        );
    }
}

/// Writes each node's health, and its capacity and reservations of CPU and memory.
fn write_nodes(page: &mut Exposition, state: &State, status: &StatusEvaluator<'_>) {
    fn cores(resources: Resources) -> f64 {
        resources.nano_cpus as f64 / 1e9
    }
    const AMOUNTS: [MetricFamily<NodeView, f64>; 4] = [
        ("shoal_node_cpu_cores", "CPU that tasks may reserve.", |view| {
            cores(view.capacity())
        }),
        (
            "shoal_node_cpu_reserved_cores",
            "CPU that tasks have reserved.",
            |view| cores(view.capacity()) - cores(view.free(None)),
        ),
        (
            "shoal_node_memory_bytes",
            "Memory that tasks may reserve.",
            |view| view.capacity().memory_bytes as f64,
        ),
        (
            "shoal_node_memory_reserved_bytes",
            "Memory that tasks have reserved.",
            |view| {
                view.capacity()
                    .memory_bytes
                    .saturating_sub(view.free(None).memory_bytes) as f64
            },
        ),
    ];
    let nodes: Vec<_> = state
        .nodes()
        .map(|node| (node, node.name(), node.id.to_string(), NodeView::new(state, node)))
        .collect();
    page.family("shoal_node_health", "1 for the current health state of a node.");
    for (node, name, id, _) in &nodes {
        write_health_states(page, &[("node", name), ("node_id", id)], status.node(node).state);
    }
    for (family, help, amount) in AMOUNTS {
        page.family(family, help);
        for (_, name, id, view) in &nodes {
            page.sample(&[("node", name), ("node_id", id)], amount(view));
        }
    }
}

/// The values from which all series of one service are computed.
struct ServiceSample<'a> {
    service: &'a Service,
    stack: String,
    status: ServiceStatus,
    restarts: u64,
    release_left_ms: Option<u64>,
}

impl ServiceSample<'_> {
    fn labels(&self) -> Labels<'_> {
        [("service", &self.service.name), ("stack", &self.stack)]
    }

    fn update_state(&self) -> &'static str {
        match self
            .service
            .rollout
            .as_ref()
            .map(|rollout| (rollout.state, rollout.direction))
        {
            None | Some((RolloutState::Completed, RolloutDirection::Update)) => "completed",
            Some((RolloutState::Completed, RolloutDirection::Rollback)) => "rolled_back",
            Some((RolloutState::Running, RolloutDirection::Update)) => "updating",
            Some((RolloutState::Running, RolloutDirection::Rollback)) => "rolling_back",
            Some((RolloutState::Paused, _)) => "paused",
        }
    }
}

/// Writes each service's task counts, health and update state.
fn write_services(page: &mut Exposition, state: &State, status: &StatusEvaluator<'_>) {
    let counts: [MetricFamily<ServiceSample<'_>, u64>; 4] = [
        (
            "shoal_service_tasks_desired",
            "Tasks that should run.",
            |sample| sample.status.desired,
        ),
        (
            "shoal_service_tasks_running",
            "Tasks that run on nodes that are up.",
            |sample| sample.status.running,
        ),
        (
            "shoal_service_tasks_healthy",
            "Slots with a healthy task.",
            |sample| sample.status.health.available,
        ),
        (
            "shoal_service_restarts_total",
            "Tasks of the current revision that exited on their own.",
            |sample| sample.restarts,
        ),
    ];
    let live = state.services().filter(|service| service.removed_at.is_none());
    let samples: Vec<ServiceSample<'_>> = live
        .map(|service| ServiceSample {
            service,
            stack: refs::stack_name(state, service.stack),
            status: status.service(service),
            restarts: state.slots_of(service.id).map(|slot| slot.attempts_total).sum(),
            release_left_ms: status.release_left_ms(service),
        })
        .collect();
    for (family, help, count) in counts {
        page.family(family, help);
        samples
            .iter()
            .for_each(|sample| page.sample(&sample.labels(), count(sample)));
    }
    page.family(
        "shoal_service_health",
        "1 for the current health state of a service.",
    );
    samples
        .iter()
        .for_each(|sample| write_health_states(page, &sample.labels(), sample.status.health.health.state));
    page.family(
        "shoal_service_update",
        "1, with the state of the service's last update as a label.",
    );
    samples.iter().for_each(|sample| {
        page.sample(
            &[&sample.labels()[..], &[("state", sample.update_state())]].concat(),
            1,
        )
    });
    write_releases(page, &samples);
}

/// Writes the series of the services that have a canary or blue-green release.
fn write_releases(page: &mut Exposition, samples: &[ServiceSample<'_>]) {
    let gauges: [MetricFamily<ServiceSample<'_>, Option<u64>>; 3] = [
        (
            "shoal_release_step",
            "The step of a canary or blue-green release, counted from 1.",
            |sample| Some(u64::from(sample.service.release.as_ref()?.step) + 1),
        ),
        (
            "shoal_release_weight_percent",
            "The share of new connections that a release's new tasks get.",
            |sample| Some(sample.service.release.as_ref()?.weight.into()),
        ),
        (
            "shoal_release_remaining_seconds",
            "Time left in a release's timed pause, or until its old tasks are stopped.",
            |sample| Some(sample.release_left_ms?.div_ceil(1_000)),
        ),
    ];
    for (family, help, gauge) in gauges {
        page.family(family, help);
        for (sample, value) in samples.iter().filter_map(|sample| Some((sample, gauge(sample)?))) {
            page.sample(&sample.labels(), value);
        }
    }
}
