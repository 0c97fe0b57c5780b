//! Samples the memory and the file descriptors of a host's daemons, to find leaks.

use std::collections::{BTreeMap, BTreeSet};

use shoal_bed::{Host, Result};

const UNITS: [&str; 3] = ["shoal-manager", "shoal-agent", "shoal-ingress"];
/// A leader needs more of both than a follower, and the audit log gains a record with each command.
const SLACK_KIB: u64 = 4 * 1024;
const SLACK_DESCRIPTORS: u64 = 12;
const HEAP_KIB_MAX: u64 = 100 * 1024;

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

    /// Asserts that no daemon has restarted, and that none has become large or has grown since its warm-up.
    pub(super) fn assert_level(&self) {
        for (unit, series) in &self.0 {
            println!("{unit}: {series:?}");
        }
        for (unit, series) in &self.0 {
            assert_eq!(series.pids.len(), 1, "{unit} has restarted");
            assert!(
                series.heap_kib.iter().all(|kib| *kib < HEAP_KIB_MAX),
                "{unit} uses too much memory"
            );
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
