//! Finds the running tasks that their resource limits slow down or damage.
//!
//! The managers store no usage, so this queries the agents as `shoal top` does. A failure is only a warning, because
//! `why` is needed most when nodes are down.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_client::api::usage::{TaskUsage, UsageSnapshot};
use shoal_client::api::why::Explanation;
use shoal_client::api::{ClusterClient, Freshness, NotFound, ServiceDetail};
use shoal_proto::object::update::RolloutState;
use shoal_proto::usage::CpuThrottling;
use shoal_text::values::format_bytes;
use shoal_text::words::natural_cmp;
use tokio::time::{Instant, sleep, timeout_at};

/// The time limit of both samples together. An Engine before version 25 takes up to a second for one.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Five scheduler periods.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Less throttling is usual for any task with a CPU limit.
const THROTTLED_PERCENT_MIN: f64 = 25.0;
const FINDINGS_MAX: usize = 10;

#[derive(Debug, Default)]
pub(super) struct LimitReport {
    /// One sentence for each limit that a task has reached.
    pub(super) findings: Vec<String>,
    /// The reasons why tasks were not measured.
    pub(super) warnings: Vec<String>,
}

/// Measures the tasks of the explained object, unless it is a service without limits.
pub(super) async fn check(cluster: &ClusterClient, subject: &Explanation) -> LimitReport {
    let mut cluster = cluster.single_attempt(Freshness::Linearizable);
    let (targets, deadline) = ([subject.id.clone()], Instant::now() + TIMEOUT);
    if subject.kind == "service"
        && let Ok(Ok(service)) = timeout_at(deadline, cluster.service(&subject.id)).await
        && !may_reach_limits(&service)
    {
        return LimitReport::default();
    }
    let unmeasured = |reason: String| LimitReport {
        findings: Vec::new(),
        warnings: vec![format!("CPU throttling and OOM kills are unknown: {reason}")],
    };
    let first = match timeout_at(deadline, cluster.measure(&targets)).await {
        Ok(Ok(first)) => first,
        // A removed service can still be explained.
        Ok(Err(error)) if error.is::<NotFound>() => return LimitReport::default(),
        Ok(Err(error)) => return unmeasured(error.to_string()),
        Err(_) => {
            let name = &subject.name;
            return unmeasured(format!(
                "a node is slow to respond; `shoal top {name}` waits longer"
            ));
        }
    };
    // The counters cover a task's whole life, so only a second sample shows the present.
    let mut counters = first.tasks.iter().filter_map(|task| task.usage.throttling);
    let mut second = UsageSnapshot::default();
    if counters.any(|counts| counts.throttled_periods > 0) {
        let resample = async {
            sleep(SAMPLE_INTERVAL).await;
            cluster.measure(&targets).await
        };
        if let Ok(Ok(sample)) = timeout_at(deadline, resample).await {
            second = sample;
        }
    }
    LimitReport {
        findings: findings(&first.tasks, &second.tasks),
        warnings: first.missing,
    }
}

/// Returns whether a task of the service may have a CPU or memory limit. During a rollout, tasks may be of any revision.
fn may_reach_limits(service: &ServiceDetail) -> bool {
    let limits = service.revision.template.resources.limits;
    let rollout = service.row.service.rollout.as_ref();
    limits.nano_cpus > 0
        || limits.memory_bytes > 0
        || rollout.is_some_and(|it| it.state != RolloutState::Completed)
}

/// Lists the OOM kills and then the throttled tasks. `second` may lack any task.
fn findings(first: &[TaskUsage], second: &[TaskUsage]) -> Vec<String> {
    let later: BTreeMap<&str, CpuThrottling> = second
        .iter()
        .filter_map(|task| Some((task.task.as_str(), task.usage.throttling?)))
        .collect();
    let mut tasks: Vec<&TaskUsage> = first.iter().collect();
    tasks.sort_by(|a, b| natural_cmp(&a.name, &b.name));
    let killed = tasks.iter().copied().filter_map(describe_kills);
    let throttled = tasks
        .iter()
        .filter_map(|task| describe_throttling(task, later.get(task.task.as_str()).copied()));
    let mut findings: Vec<String> = killed.chain(throttled).collect();
    if findings.len() > FINDINGS_MAX {
        let omitted = findings.len() - FINDINGS_MAX;
        findings.truncate(FINDINGS_MAX);
        findings.push(format!("and {omitted} more: see `shoal top`"));
    }
    findings
}

fn describe_kills(task: &TaskUsage) -> Option<String> {
    let kills = task.usage.oom_kills.filter(|kills| *kills > 0)?;
    let (name, node, limit) = (
        &task.name,
        &task.node,
        format_bytes(task.usage.memory_limit_bytes),
    );
    Some(format!(
        "{name} on {node}: the kernel killed {kills} of its processes for lack of memory; the task may use {limit}"
    ))
}

fn describe_throttling(task: &TaskUsage, later: Option<CpuThrottling>) -> Option<String> {
    let counts = task.usage.throttling?;
    let overall = later.unwrap_or(counts).percent_since(CpuThrottling::default());
    let current = later.map(|later| later.percent_since(counts));
    if overall.max(current.unwrap_or_default()) < THROTTLED_PERCENT_MIN {
        return None;
    }
    let current = current
        .map(|percent| format!(", and {percent:.0}% now"))
        .unwrap_or_default();
    let limit = match task.limit_nano_cpus {
        0 => String::new(),
        nano_cpus => format!(" of {}", nano_cpus as f64 / 1e9),
    };
    let (name, node) = (&task.name, &task.node);
    Some(format!(
        "{name} on {node}: throttled by its CPU limit{limit} in {overall:.0}% of its busy time since it started{current}"
    ))
}

#[cfg(test)]
mod tests {
    use shoal_client::api::usage::TaskUsage;
    use shoal_proto::usage::{CpuThrottling, Usage};

    use super::findings;

    fn task(slot: u64, periods: u64, throttled_periods: u64, oom_kills: u64) -> TaskUsage {
        TaskUsage {
            task: format!("t{slot}"),
            name: format!("web.{slot}"),
            node: "h1".to_owned(),
            limit_nano_cpus: if slot == 1 { 500_000_000 } else { 0 },
            usage: Usage {
                memory_limit_bytes: 64 << 20,
                throttling: Some(CpuThrottling {
                    periods,
                    throttled_periods,
                }),
                oom_kills: Some(oom_kills),
                ..Usage::default()
            },
        }
    }

    #[test]
    fn names_kills_and_past_or_present_throttling() {
        // The throttling of web.1 has just begun, that of web.2 is slight, and web.3 has no second sample.
        let first = [
            task(3, 100, 50, 0),
            task(1, 995, 5, 0),
            task(2, 995, 5, 0),
            task(4, 0, 0, 2),
        ];
        let second = [task(1, 1_000, 10, 0), task(2, 1_000, 6, 0), task(4, 0, 0, 2)];
        let expected = [
            "web.4 on h1: the kernel killed 2 of its processes for lack of memory; the task may use 64MiB",
            "web.1 on h1: throttled by its CPU limit of 0.5 in 1% of its busy time since it started, and 100% now",
            "web.3 on h1: throttled by its CPU limit in 50% of its busy time since it started",
        ];
        assert_eq!(findings(&first, &second), expected);
    }

    #[test]
    fn long_list_is_cut() {
        let tasks: Vec<_> = (1..=12).map(|slot| task(slot, 0, 0, 1)).collect();
        assert_eq!(findings(&tasks, &[])[10..], ["and 2 more: see `shoal top`"]);
    }
}
