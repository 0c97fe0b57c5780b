//! Formats the results as two tables: the medians of each path, and their ratios to a reference path.

use std::fmt::Write as _;

use super::encrypted::NODES_PATH;
use super::tools::PathSample;
use super::topology::SWARM_PATH;
use crate::table::median;

/// Path, reference path and target ratio (empty if there is no target).
const COMPARISONS: [(&str, &str, &str); 12] = [
    ("virtual IP, remote", "task address, remote", "0.95"),
    ("mesh, local task", "Engine's publishing", "1.0"),
    ("mesh, local task", "Engine's publishing, same MTU", "1.0"),
    ("mesh, remote task", "task address, remote", "0.95"),
    ("mesh, remote task", "haproxy, remote task", ""),
    ("mesh, local task", "haproxy, local task", ""),
    ("task address, remote", "host to host", ""),
    ("task address, remote", SWARM_PATH, ""),
    ("encrypted virtual IP", "virtual IP, remote", ""),
    ("encrypted virtual IP", "encrypted, task address", ""),
    ("encrypted, task address", "wireguard-go, host to host", "1.0"),
    (NODES_PATH, "wireguard-go, host to host", "1.0"),
];

/// The samples of all paths and rounds.
#[derive(Debug, Default)]
pub(crate) struct Report {
    paths: Vec<(&'static str, Vec<PathSample>)>,
    reachable_ms: Vec<f64>,
}

/// A column's heading, and the function that extracts its value from a sample.
type Metric = (&'static str, fn(&PathSample) -> f64);

const METRICS: [Metric; 5] = [
    ("Gbit/s", |sample| sample.gbit),
    ("reuse req/s", |sample| sample.requests_per_s),
    ("p50 us", |sample| sample.p50_us),
    ("p99 us", |sample| sample.p99_us),
    ("fresh req/s", |sample| sample.connections_per_s),
];

impl Report {
    /// Records a path's sample from one round.
    pub(crate) fn add(&mut self, path: &'static str, sample: PathSample) {
        match self.paths.iter_mut().find(|(name, _)| *name == path) {
            Some((_, samples)) => samples.push(sample),
            None => self.paths.push((path, vec![sample])),
        }
    }

    /// Records the delay until a healthy task was reachable through every node.
    pub(crate) fn add_time_to_reachable(&mut self, ms: f64) {
        self.reachable_ms.push(ms);
    }

    /// Returns the median of a metric, or `None` if the path was not measured.
    fn median(&self, path: &str, (_, extract): Metric) -> Option<f64> {
        let (_, samples) = self.paths.iter().find(|(name, _)| *name == path)?;
        median(&samples.iter().map(extract).collect::<Vec<_>>())
    }

    /// Formats both tables.
    pub(crate) fn render(&self) -> String {
        let row = |first: &str, cells: &dyn Fn(Metric) -> String| {
            let cells: String = METRICS.map(|metric| format!(" {:>11}", cells(metric))).concat();
            format!("{first:<60}{cells}")
        };
        let head = |first: &str| row(first, &|(name, _)| name.to_owned());
        let mut out = head("median");
        for (name, samples) in &self.paths {
            let cell = |metric| self.median(name, metric).map_or("-".to_owned(), format_number);
            write!(out, "\n{}  n={}", row(name, &cell), samples.len())
                .expect("writing to a String cannot fail");
        }
        write!(out, "\n\n{}", head("ratio of medians")).expect("writing to a String cannot fail");
        let measured = |path: &str| self.paths.iter().any(|(name, _)| *name == path);
        let comparisons = COMPARISONS
            .iter()
            .filter(|(path, other, _)| measured(path) && measured(other));
        for (path, other, goal) in comparisons {
            let ratio = |metric| {
                let medians = self.median(path, metric).zip(self.median(other, metric));
                medians.map_or("-".to_owned(), |(path, other)| format!("{:.2}", path / other))
            };
            let goal = if goal.is_empty() {
                String::new()
            } else {
                format!("  goal {goal}")
            };
            write!(out, "\n{}{goal}", row(&format!("{path} / {other}"), &ratio))
                .expect("writing to a String cannot fail");
        }
        if let Some(ms) = median(&self.reachable_ms) {
            write!(out, "\n\nfrom healthy to reachable on all nodes: {ms:.0} ms")
                .expect("writing to a String cannot fail");
        }
        out + "\n"
    }
}

fn format_number(value: f64) -> String {
    let digits = if value < 100.0 { 2 } else { 0 };
    format!("{value:.digits$}")
}
