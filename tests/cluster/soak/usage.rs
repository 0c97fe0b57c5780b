//! Samples the memory and the file descriptors of a host's daemons, to find leaks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_bed::{Host, Result};

const UNITS: [&str; 3] = ["shoal-manager", "shoal-agent", "shoal-ingress"];
/// A leader needs more of both than a follower, and the events of one round take about 2 MiB.
const SLACK_KIB: u64 = 4 * 1024;
const SLACK_DESCRIPTORS: u64 = 12;

/// Replaces the managers' recent events by a fixed set. An event holds a whole object, so the buffer would otherwise grow
/// like a leak until it is full, which takes hours.
pub(super) fn flush_event_buffers(manager: &Host) -> Result<()> {
    manager.sh(
        "shoal service create --detach --name filler --replicas 0 --constraint node.hostname==none \
         --no-resolve-image shoal/idle:1",
    )?;
    // Each step has an event for each task, and a buffer holds 20,000.
    for replicas in [1_000, 0].repeat(10) {
        manager.sh(&format!("shoal service scale --detach filler={replicas}"))?;
        let is_scaled = format!("test $(shoal service ps -q filler | wc -l) = {replicas}");
        manager.wait_sh("the scaled service", Duration::from_secs(120), &is_scaled)?;
    }
    manager.sh("shoal service rm filler").map(drop)
}

#[derive(Default)]
pub(super) struct Usage(BTreeMap<&'static str, Series>);

#[derive(Debug, Default)]
struct Series {
    /// The main process of the unit.
    pids: BTreeSet<u32>,
    heap_kib: Vec<u64>,
    descriptors: Vec<u64>,
}

impl Usage {
    pub(super) fn sample(&mut self, host: &Host) -> Result<()> {
        for unit in UNITS {
            let pid = host.unit_pid(unit)?;
            // The proxy's worker is a child of the main process.
            let sum = |measure: &str| -> Result<u64> {
                let values = host.sh(&format!(
                    "for p in {pid} $(pgrep -P {pid} ^shoal); do {measure}; done"
                ))?;
                Ok(values
                    .lines()
                    .map(|value| value.trim().parse::<u64>().expect("a number"))
                    .sum())
            };
            let series = self.0.entry(unit).or_default();
            series.pids.insert(pid);
            // The kernel drops the pages of the program at any time, which would hide growth.
            series
                .heap_kib
                .push(sum("grep RssAnon /proc/$p/status | tr -dc '0-9\\n'")?);
            series.descriptors.push(sum("ls /proc/$p/fd | wc -l")?);
        }
        Ok(())
    }

    /// Asserts that no daemon has restarted, and that none has grown since its warm-up.
    pub(super) fn assert_level(&self) {
        for (unit, series) in &self.0 {
            println!("{unit}: {series:?}");
        }
        for (unit, series) in &self.0 {
            assert_eq!(series.pids.len(), 1, "{unit} has restarted");
            assert!(growth(&series.heap_kib) <= SLACK_KIB, "{unit} leaks memory");
            assert!(
                growth(&series.descriptors) <= SLACK_DESCRIPTORS,
                "{unit} leaks descriptors"
            );
        }
    }
}

/// Returns by how much the median of the last quarter exceeds that of the second. The first quarter is the warm-up.
fn growth(samples: &[u64]) -> u64 {
    let quarter = samples.len() / 4;
    let median = |start: usize| {
        let mut values = samples[start..][..quarter].to_vec();
        values.sort_unstable();
        values[quarter / 2]
    };
    median(samples.len() - quarter).saturating_sub(median(quarter))
}

#[test]
fn growth_ignores_the_warm_up_and_single_peaks() {
    assert_eq!(growth(&[1, 2, 3, 9, 9, 9, 9, 9, 9, 9, 50, 9]), 0);
    assert_eq!(growth(&[1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12]), 6);
}
