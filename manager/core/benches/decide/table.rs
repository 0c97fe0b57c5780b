//! Prints the results table. Each row has Shoal's figure, SwarmKit's figure, their ratio and the project's
//! targets.

use std::time::Duration;

use crate::known::Known;

/// The metric that a row reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum What {
    OneOff,
    OneOffCommitted,
    Grouped,
    GroupedCommitted,
    NearlyFull,
    NearlyFullCommitted,
    Spread,
    SpreadCommitted,
    Nothing,
    NothingCommitted,
    Led,
    NewLeader,
    Changed,
    NoChange,
    Report,
    Session,
    SessionBesideGlobal,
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
    what: What,
    tasks: usize,
    ours: f64,
}

impl What {
    fn words(self) -> &'static str {
        match self {
            Self::OneOff => "one-off tasks of 240 shapes, placed",
            Self::Grouped => "1,000 services of 100 tasks, placed",
            Self::Spread => "the same, spread over 8 zones",
            Self::NearlyFull => "one-off tasks, nodes nearly full",
            Self::Nothing => "one-off tasks that fit nowhere",
            Self::OneOffCommitted
            | Self::GroupedCommitted
            | Self::SpreadCommitted
            | Self::NearlyFullCommitted
            | Self::NothingCommitted => "  and committed, with indexes and events",
            Self::Led => "1,000 new services: made, placed, committed",
            Self::NewLeader => "a new leader's first look",
            Self::Changed => "one service scaled up by one, committed",
            Self::NoChange => "a step without a change",
            Self::Report => "a step after one task's report",
            Self::Session => "a step after one node's new session",
            Self::SessionBesideGlobal => "  the same beside 5 global services",
            Self::Resident => "resident memory for each running task",
        }
    }

    fn unit(self) -> Unit {
        match self {
            Self::Changed
            | Self::NewLeader
            | Self::NoChange
            | Self::Report
            | Self::Session
            | Self::SessionBesideGlobal => Unit::Milliseconds,
            Self::Resident => Unit::Bytes,
            _ => Unit::PerSecond,
        }
    }
}

impl Unit {
    /// Returns how many times better `ours` is than `other`.
    fn times(self, ours: f64, other: f64) -> f64 {
        match self {
            Self::PerSecond => ours / other,
            Self::Milliseconds | Self::Bytes => other / ours,
        }
    }

    /// Formats a figure with its unit, or a dash for `None`.
    fn show(self, figure: Option<f64>) -> String {
        match (self, figure) {
            (_, None) => "-".to_owned(),
            (Self::PerSecond, Some(figure)) => format!("{}/s", in_threes(figure)),
            (Self::Milliseconds, Some(figure)) => format!("{figure:.3} ms"),
            (Self::Bytes, Some(figure)) => format!("{} B", in_threes(figure)),
        }
    }
}

impl Row {
    /// Creates a throughput row for `tasks` tasks handled in `spent`.
    pub(crate) fn rate(what: What, tasks: usize, spent: Duration) -> Self {
        let ours = tasks as f64 / spent.as_secs_f64().max(1e-9);
        Self { what, tasks, ours }
    }

    /// Creates a latency row for one operation in a cluster with `tasks` tasks.
    pub(crate) fn time(what: What, tasks: usize, spent: Duration) -> Self {
        let ours = spent.as_secs_f64() * 1e3;
        Self { what, tasks, ours }
    }

    /// Creates a row of bytes per task.
    pub(crate) fn memory(what: What, tasks: usize, bytes: u64) -> Self {
        let ours = bytes as f64 / tasks as f64;
        Self { what, tasks, ours }
    }

    /// Keeps the better result of two runs. Memory always comes from the first run, because later runs reuse
    /// the memory that it freed.
    pub(crate) fn keep_better(&mut self, again: Self) {
        let unit = self.what.unit();
        if unit != Unit::Bytes && unit.times(again.ours, self.ours) > 1.0 {
            *self = again;
        }
    }

    /// Prints the row with the reference figures for a cluster of `nodes` nodes.
    pub(crate) fn print(&self, nodes: usize) {
        let (unit, known) = (self.what.unit(), Known::of(self.what, nodes));
        let times = known.swarmkit.map(|other| unit.times(self.ours, other));
        let reaches = |wanted: Option<f64>| wanted.is_some_and(|wanted| unit.times(self.ours, wanted) >= 1.0);
        let verdict = match known.must {
            _ if reaches(known.aim) => "aim",
            _ if reaches(known.must) => "must",
            Some(_) => "short",
            None => "",
        };
        println!(
            "{:<44} {:>8} {:>13} {:>11} {:>7} {:>11} {:>13}  {verdict}",
            self.what.words(),
            in_threes(self.tasks as f64),
            unit.show(Some(self.ours)),
            unit.show(known.swarmkit),
            times.map_or("-".to_owned(), |times| format!("{times:.1}x")),
            unit.show(known.must),
            unit.show(known.aim),
        );
    }
}

/// Prints the table header.
pub(crate) fn print_head(nodes: usize) {
    let title = format!("{} nodes of five sizes", in_threes(nodes as f64));
    println!(
        "\n{title:<44} {:>8} {:>13} {:>11} {:>7} {:>11} {:>13}  reached",
        "tasks", "Shoal", "SwarmKit", "ratio", "must", "aim"
    );
}

/// Formats a number with thousands separators: `1,234,567`.
fn in_threes(figure: f64) -> String {
    let digits = format!("{figure:.0}");
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}
