//! Formats the results as a table: the medians, Shoal's ratios to Swarm and to the Engines alone, and the range
//! of Shoal's samples.

use std::collections::BTreeMap;
use std::fmt::Write as _;

/// One sample of a metric.
#[derive(Debug, Clone)]
pub(crate) struct Measurement {
    /// Name of the metric, including its unit.
    pub(crate) metric: String,
    pub(crate) value: f64,
}

/// All samples, by metric and table column.
#[derive(Debug, Default)]
pub(crate) struct Results {
    order: Vec<String>,
    values: BTreeMap<(String, &'static str), Vec<f64>>,
}

impl Results {
    /// Records a sample in the column `column`, and prints it to stderr as progress.
    pub(crate) fn add(&mut self, column: &'static str, measurement: Measurement) {
        let Measurement { metric, value } = measurement;
        eprintln!("{column:<6} {metric}: {value:.3}");
        if !self.order.contains(&metric) {
            self.order.push(metric.clone());
        }
        self.values.entry((metric, column)).or_default().push(value);
    }

    /// Formats the table, with the metrics in the order in which they were first recorded.
    pub(crate) fn render(&self) -> String {
        let mut out = format!(
            "{:<44} {:>8} {:>8} {:>8} {:>8} {:>8}  {}\n",
            "median", "engine", "swarm", "shoal", "/swarm", "/engine", "range of shoal"
        );
        for metric in &self.order {
            let samples = |column| {
                self.values
                    .get(&(metric.clone(), column))
                    .map_or(&[][..], Vec::as_slice)
            };
            let [engine, swarm, shoal] = ["engine", "swarm", "shoal"].map(|column| median(samples(column)));
            let cell = |value: Option<f64>| value.map_or("-".to_owned(), |v| format!("{v:.2}"));
            let ratio = |peer: Option<f64>| Some(shoal? / peer?);
            let min = samples("shoal").iter().copied().fold(f64::INFINITY, f64::min);
            let max = samples("shoal").iter().copied().fold(0.0, f64::max);
            writeln!(
                out,
                "{metric:<44} {:>8} {:>8} {:>8} {:>8} {:>8}  {min:.2}-{max:.2}",
                cell(engine),
                cell(swarm),
                cell(shoal),
                cell(ratio(swarm)),
                cell(ratio(engine))
            )
            .expect("writing to a String cannot fail");
        }
        out
    }
}

/// Returns the median (the upper one for an even count), or `None` for an empty slice.
pub(crate) fn median(values: &[f64]) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied()
}
