//! No-op replacement for the `base2histogram` crate.
//!
//! openraft records its batch sizes and latencies with that crate, which allocates 20 MiB of tables for
//! sixteen resolutions on the first sample. That is two thirds of an idle manager's memory budget, and Shoal
//! never reads the statistics. This crate provides only the API that openraft compiles against, and must not
//! grow beyond it.

use std::fmt;
use std::marker::PhantomData;

/// A histogram that discards all samples.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl<T> Histogram<T> {
    /// Creates an empty histogram.
    #[must_use]
    pub const fn new() -> Self {
        Self(PhantomData)
    }

    /// Discards a sample.
    pub fn record(&mut self, _value: u64) {}

    /// Discards `_count` samples of the same value.
    pub fn record_n(&mut self, _value: u64, _count: u64) {}

    /// Returns all-zero statistics.
    #[must_use]
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

/// Percentiles of a histogram. Always zero.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PercentileStats {
    /// Number of samples.
    pub samples: u64,
    /// The median.
    pub p50: u64,
    /// The 90th percentile.
    pub p90: u64,
    /// The 99th percentile.
    pub p99: u64,
    /// The 99.9th percentile.
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not counted")
    }
}

/// A chart of histograms. Always empty.
#[derive(Debug, Default)]
pub struct AsciiChart;

impl AsciiChart {
    /// Creates an empty chart.
    #[must_use]
    pub const fn new() -> Self {
        Self
    }

    /// Discards the histogram and returns the chart unchanged.
    #[must_use]
    pub fn add(self, _name: &str, _histogram: Histogram) -> Self {
        self
    }
}
