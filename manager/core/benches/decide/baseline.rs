//! Reference figures: SwarmKit's results on the same workloads, and this project's performance targets.
//!
//! The SwarmKit figures are for commit 3e72cb64, with an in-memory store and without Raft. Each is the best
//! of three runs on two idle cores, unless noted otherwise. They come from SwarmKit's own benchmark, from
//! timing scheduling and committing separately, and from a memory measurement.

use crate::table::Metric;

/// Reference figures for one metric, in the metric's unit (per second, milliseconds or bytes).
#[derive(Debug, Clone, Copy)]
pub(crate) struct Baseline {
    pub(crate) swarmkit: Option<f64>,
    /// The worst acceptable result.
    pub(crate) required: Option<f64>,
    /// The result that the project aims for.
    pub(crate) target: Option<f64>,
}

impl Baseline {
    /// Returns the reference figures for a cluster of `nodes` nodes. `swarmkit` is `None` if SwarmKit was not
    /// measured on this workload.
    pub(crate) fn lookup(metric: Metric, nodes: usize) -> Self {
        // Zero means no figure.
        let (swarmkit, required, target) = match (metric, nodes) {
            // Measured on a busy machine. The run on an idle machine, which included the commit, was no
            // faster.
            (Metric::OneOff, 1_000) => (10_300.0, 200_000.0, 500_000.0),
            (Metric::OneOffCommitted, 1_000) => (10_200.0, 200_000.0, 500_000.0),
            (Metric::OneOff | Metric::OneOffCommitted, 10_000) => (1_500.0, 150_000.0, 400_000.0),
            // Measured with 1,000 tasks. With 100,000 tasks SwarmKit placed 30 per second.
            (Metric::OneOff | Metric::OneOffCommitted, 100_000) => (74.0, 0.0, 0.0),
            (Metric::Grouped, 1_000) => (197_000.0, 0.0, 0.0),
            (Metric::Grouped, 10_000) => (58_000.0, 600_000.0, 1_500_000.0),
            // Measured with 100 services on a busy machine.
            (Metric::Grouped, 100_000) => (28_000.0, 0.0, 0.0),
            (Metric::Spread, 1_000) => (92_000.0, 0.0, 0.0),
            (Metric::SpreadCommitted, 1_000) => (15_700.0, 0.0, 0.0),
            // SwarmKit's figures exclude task creation.
            (Metric::GroupedCommitted | Metric::EndToEnd, 1_000) => (17_600.0, 180_000.0, 300_000.0),
            (Metric::GroupedCommitted | Metric::EndToEnd, 10_000) => (16_500.0, 0.0, 0.0),
            (Metric::GroupedCommitted | Metric::EndToEnd, 100_000) => (10_600.0, 0.0, 0.0),
            (Metric::ScaleUp, _) => (0.0, 1.0, 0.0),
            (Metric::Resident, _) => (22_000.0, 1_024.0, 0.0),
            _ => (0.0, 0.0, 0.0),
        };
        let nonzero = |figure: f64| (figure > 0.0).then_some(figure);
        Self {
            swarmkit: nonzero(swarmkit),
            required: nonzero(required),
            target: nonzero(target),
        }
    }
}
