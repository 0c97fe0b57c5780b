//! Reads a container's resource usage from the Engine's stats endpoint.

use std::path::Path;

use bollard::models::{ContainerMemoryStats, ContainerStatsResponse};
use bollard::query_parameters::StatsOptionsBuilder;
use futures::StreamExt as _;
use shoal_proto::usage::CpuThrottling;

use super::{DockerEngine, oom_kills};
use crate::engine::{EngineError, EngineResult, Usage};

pub(super) async fn fetch(engine: &DockerEngine, container: &str) -> EngineResult<Usage> {
    let options = StatsOptionsBuilder::new().stream(false).one_shot(true).build();
    let mut samples = std::pin::pin!(engine.client()?.stats(container, Some(options)));
    let kills = oom_kills::count(engine, Path::new(oom_kills::CGROUP_MOUNT), container);
    let (sample, kills) = futures::future::join(samples.next(), kills).await;
    match sample {
        Some(Ok(stats)) => Ok(usage(&stats, kills)),
        Some(Err(error)) => Err(engine.convert_error(error)),
        None => Err(EngineError::NotFound(format!(
            "no stats available for container {container}"
        ))),
    }
}

fn usage(stats: &ContainerStatsResponse, oom_kills: Option<u64>) -> Usage {
    let cpu = stats.cpu_stats.as_ref().and_then(|cpu| cpu.cpu_usage.as_ref());
    let throttling = stats
        .cpu_stats
        .as_ref()
        .and_then(|cpu| cpu.throttling_data.as_ref());
    let memory = stats.memory_stats.as_ref();
    let networks = || stats.networks.iter().flatten().map(|(_, network)| network);
    // Use the Engine's sample time, because the response may be delayed.
    let sampled_at = stats.read.map(|sampled_at| sampled_at.unix_timestamp_nanos());
    Usage {
        at_ns: sampled_at
            .and_then(|sampled_at| u64::try_from(sampled_at).ok())
            .unwrap_or_default(),
        cpu_ns: cpu.and_then(|cpu| cpu.total_usage).unwrap_or_default(),
        memory_bytes: memory.map(working_set_bytes).unwrap_or_default(),
        memory_limit_bytes: memory.and_then(|memory| memory.limit).unwrap_or_default(),
        received_bytes: networks().filter_map(|network| network.rx_bytes).sum(),
        sent_bytes: networks().filter_map(|network| network.tx_bytes).sum(),
        processes: stats
            .pids_stats
            .as_ref()
            .and_then(|pids| pids.current)
            .unwrap_or_default(),
        throttling: throttling.map(|counts| CpuThrottling {
            periods: counts.periods.unwrap_or_default(),
            throttled_periods: counts.throttled_periods.unwrap_or_default(),
        }),
        oom_kills,
    }
}

/// Returns the memory usage as `docker stats` computes it: without the inactive file cache, which the kernel
/// can reclaim.
fn working_set_bytes(memory: &ContainerMemoryStats) -> u64 {
    let used = memory.usage.unwrap_or_default();
    let stats = memory.stats.as_ref();
    // cgroup v1 uses the first key, cgroup v2 the second.
    let inactive = stats.and_then(|stats| {
        stats
            .get("total_inactive_file")
            .or_else(|| stats.get("inactive_file"))
    });
    used.saturating_sub(inactive.copied().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use bollard::models::ContainerMemoryStats;

    use super::working_set_bytes;

    #[test]
    fn working_set_excludes_the_inactive_file_cache() {
        let memory = |name: &str| ContainerMemoryStats {
            usage: Some(1_000),
            stats: Some(HashMap::from([(name.to_owned(), 300)])),
            ..ContainerMemoryStats::default()
        };
        for name in ["total_inactive_file", "inactive_file"] {
            assert_eq!(working_set_bytes(&memory(name)), 700, "{name}");
        }
        assert_eq!(working_set_bytes(&memory("anon")), 1_000);
    }
}
