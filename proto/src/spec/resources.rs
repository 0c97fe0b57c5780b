//! CPU, memory and PID amounts for node capacity, task reservations and task limits.

use serde::{Deserialize, Serialize};

/// Resource amounts that are reserved, limited or available. Zero means no reservation or no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// CPU in billionths of a core: 500,000,000 is half a core.
    pub nano_cpus: u64,
    pub memory_bytes: u64,
    /// Number of processes.
    pub pids: u64,
}

/// A task's resource reservations and limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceSpec {
    /// The amounts that the scheduler reserves on the node.
    pub reservations: Resources,
    /// The limits that the Engine enforces.
    pub limits: Resources,
}
