//! Prints the results table. Each row has Shoal's figure, SwarmKit's figure, their ratio and the project's
//! targets.

use std::time::Duration;

use crate::baseline::Baseline;

/// The metric that a row reports. `Metric::label` describes each one. A `Committed` variant adds the time to
/// apply the decisions to the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Metric {
    OneOff,
    OneOffCommitted,
    Grouped,
    GroupedCommitted,
    NearlyFull,
    NearlyFullCommitted,
    Spread,
    SpreadCommitted,
    Unschedulable,
    UnschedulableCommitted,
    EndToEnd,
    NewLeader,
    ScaleUp,
    NoChange,
    IdleSchedules,
    Report,
    Session,
    SessionWithGlobal,
    Resident,
}

/// The unit of a metric. Higher is better for `PerSecond`, and lower for the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Unit {
    PerSecond,
    Milliseconds,
    Bytes,
}

/// One measured result.
pub(crate) struct Row {
    metric: Metric,
    tasks: usize,
    value: f64,
}

impl Metric {
    fn label(self) -> &'static str {
        match self {
            Self::OneOff => "one-off tasks of 240 shapes, placed",
            Self::Grouped => "1,000 services of 100 tasks, placed",
            Self::Spread => "the same, spread over 8 zones",
            Self::NearlyFull => "one-off tasks, nodes nearly full",
            Self::Unschedulable => "one-off tasks, unschedulable",
            Self::OneOffCommitted
            | Self::GroupedCommitted
            | Self::SpreadCommitted
            | Self::NearlyFullCommitted
            | Self::UnschedulableCommitted => "  and committed, with indexes and events",
            Self::EndToEnd => "1,000 services: created, placed, committed",
            Self::NewLeader => "a new leader's first reconcile pass",
            Self::ScaleUp => "one service scaled up by one, committed",
            Self::IdleSchedules => "an idle step with this many scheduled jobs",
            Self::NoChange => "a step without a change",
            Self::Report => "a step after one task's report",
            Self::Session => "a step after one node's new session",
            Self::SessionWithGlobal => "  the same with 5 global services",
            Self::Resident => "resident memory for each running task",
        }
    }

    fn unit(self) -> Unit {
        match self {
            Self::ScaleUp
            | Self::NewLeader
            | Self::NoChange
            | Self::IdleSchedules
            | Self::Report
            | Self::Session
            | Self::SessionWithGlobal => Unit::Milliseconds,
            Self::Resident => Unit::Bytes,
            _ => Unit::PerSecond,
        }
    }
}

impl Unit {
    /// Returns how many times better `value` is than `other`.
    fn ratio(self, value: f64, other: f64) -> f64 {
        match self {
            Self::PerSecond => value / other,
            Self::Milliseconds | Self::Bytes => other / value,
        }
    }

    /// Formats a figure with its unit, or a dash for `None`.
    fn format(self, figure: Option<f64>) -> String {
        match (self, figure) {
            (_, None) => "-".to_owned(),
            (Self::PerSecond, Some(figure)) => format!("{}/s", with_separators(figure)),
            (Self::Milliseconds, Some(figure)) => format!("{figure:.3} ms"),
            (Self::Bytes, Some(figure)) => format!("{} B", with_separators(figure)),
        }
    }
}

impl Row {
    /// Creates a throughput row for `tasks` tasks handled in `elapsed`.
    pub(crate) fn rate(metric: Metric, tasks: usize, elapsed: Duration) -> Self {
        let value = tasks as f64 / elapsed.as_secs_f64().max(1e-9);
        Self { metric, tasks, value }
    }

    /// Creates a latency row for one operation in a cluster with `tasks` tasks.
    pub(crate) fn time(metric: Metric, tasks: usize, elapsed: Duration) -> Self {
        let value = elapsed.as_secs_f64() * 1e3;
        Self { metric, tasks, value }
    }

    /// Creates a row of bytes per task.
    pub(crate) fn memory(metric: Metric, tasks: usize, bytes: u64) -> Self {
        let value = bytes as f64 / tasks as f64;
        Self { metric, tasks, value }
    }

    /// Keeps the better result of two runs. Memory always comes from the first run, because later runs reuse
    /// the memory that it freed.
    pub(crate) fn keep_better(&mut self, other: Self) {
        let unit = self.metric.unit();
        if unit != Unit::Bytes && unit.ratio(other.value, self.value) > 1.0 {
            *self = other;
        }
    }

    /// Prints the row with the reference figures for a cluster of `nodes` nodes.
    pub(crate) fn print(&self, nodes: usize) {
        let (unit, baseline) = (self.metric.unit(), Baseline::lookup(self.metric, nodes));
        let ratio = baseline.swarmkit.map(|other| unit.ratio(self.value, other));
        let reaches =
            |target: Option<f64>| target.is_some_and(|target| unit.ratio(self.value, target) >= 1.0);
        let reached = match baseline.required {
            _ if reaches(baseline.target) => "target",
            _ if reaches(baseline.required) => "required",
            Some(_) => "below",
            None => "",
        };
        println!(
            "{:<44} {:>8} {:>13} {:>11} {:>7} {:>11} {:>13}  {reached}",
            self.metric.label(),
            with_separators(self.tasks as f64),
            unit.format(Some(self.value)),
            unit.format(baseline.swarmkit),
            ratio.map_or("-".to_owned(), |ratio| format!("{ratio:.1}x")),
            unit.format(baseline.required),
            unit.format(baseline.target),
        );
    }
}

/// Prints the table header.
pub(crate) fn print_header(nodes: usize) {
    let title = format!("{} nodes of five sizes", with_separators(nodes as f64));
    println!(
        "\n{title:<44} {:>8} {:>13} {:>11} {:>7} {:>11} {:>13}  reached",
        "tasks", "Shoal", "SwarmKit", "ratio", "required", "target"
    );
}

/// Formats a number with thousands separators: `1,234,567`.
fn with_separators(figure: f64) -> String {
    let digits = format!("{figure:.0}");
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}
