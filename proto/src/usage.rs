//! Task resource usage. It is measured on request and never stored.

/// A sample of a task's resource usage. Its counters are cumulative since the task started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// The time of the sample, in nanoseconds since the Unix epoch on the node's clock.
    pub at_ns: u64,
    /// The CPU time consumed, in nanoseconds.
    pub cpu_ns: u64,
    /// The current memory usage, excluding the inactive page cache.
    pub memory_bytes: u64,
    /// The memory limit, or the node's total memory if the task has no limit.
    pub memory_limit_bytes: u64,
    /// The bytes received on all networks.
    pub received_bytes: u64,
    /// The bytes sent on all networks.
    pub sent_bytes: u64,
    /// The current number of processes and threads.
    pub processes: u64,
    /// `None` if the node does not report it.
    pub throttling: Option<CpuThrottling>,
    /// The processes that the kernel has killed for lack of memory. `None` if the node does not report it.
    pub oom_kills: Option<u64>,
}

/// The kernel's scheduler periods, of 100 ms each, since a task started. Both counts are zero without a CPU limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CpuThrottling {
    /// The periods in which the task had work to do.
    pub periods: u64,
    /// The periods in which the task used up its quota, and had to wait for the next.
    pub throttled_periods: u64,
}

impl CpuThrottling {
    /// Returns the percentage of the periods after `earlier` that were throttled, or zero if there were none.
    pub fn percent_since(self, earlier: Self) -> f64 {
        let periods = self.periods.saturating_sub(earlier.periods).max(1);
        let throttled = self.throttled_periods.saturating_sub(earlier.throttled_periods);
        throttled.min(periods) as f64 * 100.0 / periods as f64
    }
}
