//! The CPU, memory and network usage of this node's tasks, measured for `shoal top` and for `/metrics`.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures::{FutureExt as _, StreamExt as _};
use shoal_daemon::exposition::Exposition;
use shoal_daemon::health;
use shoal_proto::id::ClusterId;
use shoal_proto::usage::Usage;
use shoal_proto::wire::{self, bulk_up::Message as Up};
use tokio_util::sync::CancellationToken;

use super::SessionContext;
use super::bulk::Responder;
use crate::engine::{ContainerState, Engine, EngineResult, ListedContainer};

/// Maximum number of concurrent requests to the Engine.
const CONCURRENCY_MAX: usize = 16;
/// Timeout of one container's stats request. A slower container is omitted.
const STATS_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a metrics scrape, after which all tasks are omitted. Prometheus times out after 10 s by
/// default.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(8);

/// Returns the usage of each of the cluster's running containers on this node.
async fn measure_all(engine: &dyn Engine, cluster: ClusterId) -> EngineResult<Vec<(ListedContainer, Usage)>> {
    let mut running = engine.list(cluster).await?;
    running.retain(|container| container.state == ContainerState::Running);
    let measured = futures::stream::iter(running).map(|container| async move {
        // Skip a container that has exited in the meantime.
        let usage = tokio::time::timeout(STATS_TIMEOUT, engine.usage(&container.id)).await;
        Some((container, usage.ok()?.ok()?))
    });
    let measured: Vec<_> = measured.buffer_unordered(CONCURRENCY_MAX).collect().await;
    Ok(measured.into_iter().flatten().collect())
}

/// Serves a usage request of `shoal top` or the dashboard.
pub(super) async fn measure(context: &SessionContext, out: &Responder) -> Result<()> {
    let measured = measure_all(&*context.engine, context.node_info.cluster).await?;
    let request = out.request;
    let tasks = measured
        .into_iter()
        .map(|(container, usage)| wire::TaskUsage::new(container.task, usage))
        .collect();
    let ingress_requests = context.agent.ingress.requests();
    out.send(Up::Usage(wire::NodeUsage {
        request,
        tasks,
        ingress_requests,
    }))
    .await
}

/// Adds the usage of this node's tasks, and the traffic of its ingress proxy, to `/metrics` until `stop` is cancelled.
pub fn export(context: &SessionContext, stop: CancellationToken) -> impl Future<Output = ()> + use<> {
    let (engine, cluster) = (Arc::clone(&context.engine), context.node_info.cluster);
    let ingress = context.agent.ingress.clone();
    let collect = move || {
        let traffic = ingress.metrics();
        tokio::time::timeout(SCRAPE_TIMEOUT, metrics(Arc::clone(&engine), cluster))
            .map(move |usage| usage.unwrap_or_default() + &traffic)
            .boxed()
    };
    health::collect_until(collect, stop.cancelled_owned())
}

/// Renders the tasks' usage in the Prometheus text format.
async fn metrics(engine: Arc<dyn Engine>, cluster: ClusterId) -> String {
    // The name, help text and value of a metric.
    type Family = (&'static str, &'static str, fn(&Usage) -> f64);
    const FAMILIES: [Family; 5] = [
        (
            "shoal_task_cpu_seconds_total",
            "CPU time that a task has used.",
            |usage| usage.cpu_ns as f64 / 1e9,
        ),
        (
            "shoal_task_memory_bytes",
            "Memory that a task uses, without reclaimable cache.",
            |usage| usage.memory_bytes as f64,
        ),
        (
            "shoal_task_memory_limit_bytes",
            "The memory limit of a task, or the node's memory.",
            |usage| usage.memory_limit_bytes as f64,
        ),
        (
            "shoal_task_network_receive_bytes_total",
            "Bytes that a task has received.",
            |usage| usage.received_bytes as f64,
        ),
        (
            "shoal_task_network_transmit_bytes_total",
            "Bytes that a task has sent.",
            |usage| usage.sent_bytes as f64,
        ),
    ];
    let tasks = measure_all(&*engine, cluster).await.unwrap_or_default();
    let mut page = Exposition::default();
    for (family, help, value) in FAMILIES {
        page.family(family, help);
        for (container, usage) in &tasks {
            // Container names have the form `SERVICE.SLOT.TASK`.
            let labels: Vec<_> = ["service", "slot", "task_id"]
                .into_iter()
                .zip(container.name.splitn(3, '.'))
                .collect();
            page.sample(&labels, value(usage));
        }
    }
    page.into_text()
}
