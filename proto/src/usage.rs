//! Task resource usage. It is measured on request and never stored.

/// A sample of a task's resource usage. CPU and network counters are cumulative since the task started.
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
}
