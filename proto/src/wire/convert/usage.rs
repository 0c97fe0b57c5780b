//! Wire conversions for task resource usage. The wire message also carries the task ID.

use crate::id::TaskId;
use crate::usage::{CpuThrottling, Usage};
use crate::wire;

impl wire::TaskUsage {
    /// Builds the usage message for `task`.
    pub fn new(task: TaskId, usage: Usage) -> Self {
        Self {
            task_id: task.to_string(),
            at_ns: usage.at_ns,
            cpu_ns: usage.cpu_ns,
            memory_bytes: usage.memory_bytes,
            memory_limit_bytes: usage.memory_limit_bytes,
            received_bytes: usage.received_bytes,
            sent_bytes: usage.sent_bytes,
            processes: usage.processes,
            throttling: usage.throttling.map(|counts| wire::CpuThrottling {
                periods: counts.periods,
                throttled_periods: counts.throttled_periods,
            }),
            oom_kills: usage.oom_kills,
        }
    }
}

impl From<&wire::TaskUsage> for Usage {
    fn from(usage: &wire::TaskUsage) -> Self {
        Self {
            at_ns: usage.at_ns,
            cpu_ns: usage.cpu_ns,
            memory_bytes: usage.memory_bytes,
            memory_limit_bytes: usage.memory_limit_bytes,
            received_bytes: usage.received_bytes,
            sent_bytes: usage.sent_bytes,
            processes: usage.processes,
            throttling: usage.throttling.as_ref().map(|counts| CpuThrottling {
                periods: counts.periods,
                throttled_periods: counts.throttled_periods,
            }),
            oom_kills: usage.oom_kills,
        }
    }
}
