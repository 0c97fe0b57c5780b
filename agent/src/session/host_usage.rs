//! Measures the whole host for the dashboard, including the processes that are not tasks.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result};
use shoal_proto::wire::{self, bulk_up::Message as Up};

use super::bulk::Responder;
use super::convert::{cpu_count, meminfo_bytes};
use crate::engine::Engine;

const CPU_SAMPLE: Duration = Duration::from_millis(250);

pub(super) async fn measure(engine: &dyn Engine, out: &Responder) -> Result<()> {
    let read = || cpu_ticks(&fs::read_to_string("/proc/stat").ok()?);
    let before = read();
    tokio::time::sleep(CPU_SAMPLE).await;
    let ((busy_before, all_before), (busy, all)) = before.zip(read()).context("cannot read /proc/stat")?;
    let disk = rustix::fs::statvfs(engine.info().await?.root_dir)?;
    let used_blocks = disk.f_blocks.saturating_sub(disk.f_bfree);
    let usage = wire::HostUsage {
        request: out.request,
        nano_cpus: busy.saturating_sub(busy_before) * cpu_count() * 1_000_000_000
            / all.saturating_sub(all_before).max(1),
        memory_bytes: meminfo_bytes("MemTotal:").saturating_sub(meminfo_bytes("MemAvailable:")),
        disk_bytes: used_blocks * disk.f_frsize,
        disk_total_bytes: (used_blocks + disk.f_bavail) * disk.f_frsize,
    };
    out.send(Up::HostUsage(usage)).await
}

/// Returns the busy and the total time of all cores, from the text of `/proc/stat`.
fn cpu_ticks(stat: &str) -> Option<(u64, u64)> {
    // The later fields, for guests, repeat earlier ones.
    let fields = stat
        .split_whitespace()
        .skip(1)
        .take(8)
        .map(|field| field.parse().ok());
    let ticks: Vec<u64> = fields.collect::<Option<_>>()?;
    let (all, idle_or_waiting) = (ticks.iter().sum::<u64>(), ticks.get(3..5)?.iter().sum::<u64>());
    Some((all - idle_or_waiting, all))
}

#[cfg(test)]
mod tests {
    #[test]
    fn waiting_for_the_disk_counts_as_idle() {
        assert_eq!(
            super::cpu_ticks("cpu  10 0 5 70 10 0 5 0 9 0\ncpu0 1 1"),
            Some((20, 100))
        );
    }
}
