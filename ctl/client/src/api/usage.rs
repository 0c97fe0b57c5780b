//! The RPCs for values that the agents measure on request: the usage of tasks and hosts, and health check results.

use shoal_proto::usage::Usage;
use shoal_proto::wire;
pub use shoal_proto::wire::{HealthResult, HostUsage};

use super::ClusterClient;

/// One sample of the resource usage of a set of tasks.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct UsageSnapshot {
    /// The usage of each running task.
    pub tasks: Vec<TaskUsage>,
    /// One message for each node that did not respond, with the reason.
    pub missing: Vec<String>,
    /// The request counters of the ingress proxies, if all tasks were selected.
    pub proxies: Vec<wire::ProxyRequests>,
}

/// The resource usage of one task.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskUsage {
    /// The task ID.
    pub task: String,
    /// The task's name, such as `web.1`.
    pub name: String,
    /// The node's name.
    pub node: String,
    /// The CPU limit in billionths of a core. Zero if there is none, or the manager does not report it.
    pub limit_nano_cpus: u64,
    /// The measured values.
    pub usage: Usage,
}

impl ClusterClient {
    pub async fn host_usage(&mut self, node: &str) -> anyhow::Result<HostUsage> {
        self.call(self.get_request(node), async |c, r| c.get_host_usage(r).await)
            .await
    }

    /// Returns the recent results of a task's health check, oldest first.
    pub async fn health_log(&mut self, task_id: &str) -> anyhow::Result<Vec<HealthResult>> {
        let log = self.call(self.get_request(task_id), async |c, r| c.get_health_log(r).await);
        Ok(log.await?.results)
    }

    /// Measures the tasks selected by the given services, nodes and tasks. An empty list selects all tasks.
    ///
    /// Fails if a name is unknown or no manager responds. An unresponsive node is not an error, and is listed
    /// in the result.
    pub async fn measure(&mut self, targets: &[String]) -> anyhow::Result<UsageSnapshot> {
        let request = wire::MeasureTasksRequest {
            refs: targets.to_vec(),
        };
        let response = self.call(request, async |c, r| c.measure_tasks(r).await).await?;
        Ok(UsageSnapshot {
            tasks: response.tasks.into_iter().map(task_usage).collect(),
            missing: response.missing,
            proxies: response.proxies,
        })
    }
}

fn task_usage(task: wire::MeasuredTask) -> TaskUsage {
    let usage = task.usage.unwrap_or_default();
    TaskUsage {
        usage: (&usage).into(),
        task: usage.task_id,
        name: task.name,
        node: task.node_name,
        limit_nano_cpus: task.limit_nano_cpus,
    }
}
