//! The TCP ports that a starting task must listen on before it counts as running.

use serde::{Deserialize, Serialize};

/// The ports that a task is expected to open. The leader derives them from the service and its earlier tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AwaitedPorts {
    /// The TCP ports, in ascending order. Empty means any port.
    pub ports: Vec<u16>,
    /// Whether the task waits for them without a limit. Otherwise a port may stay unused.
    pub is_required: bool,
    /// Whether earlier tasks have shown that the program opens them, so that a long wait is worthwhile.
    pub are_used: bool,
}
