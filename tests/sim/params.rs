//! Tuning parameters for the size and duration of a run.

/// Default number of seeds for `cargo sim`, which takes under four minutes on two cores. A run of at least
/// this many seeds must hit every coverage point.
pub const SEEDS: u64 = 1_000;

pub(crate) const MANAGERS: usize = 3;

/// Number of hosts with an agent. A removed node is replaced.
pub(crate) const NODES: usize = 12;

/// The zones, assigned to hosts round-robin.
pub(crate) const ZONES: [&str; 3] = ["a", "b", "c"];

/// The unit of random memory reservations: 256 MiB. A host has 16 of them.
pub(crate) const MEMORY_UNIT_BYTES: u64 = 1 << 28;

/// Duration of the fault phase, during which operators are also active.
pub(crate) const FAULTS_MS: u64 = 30 * 60_000;

/// Number of faults scheduled in the fault phase. Message faults are injected separately.
pub(crate) const FAULTS: usize = 40;

/// Number of requests in a storm, all planned on the same state.
pub(crate) const STORM_REQUESTS: usize = 200;

/// Minimum and maximum interval between operator actions.
pub(crate) const OPERATOR_MS: (u64, u64) = (5_000, 45_000);

/// Minimum and maximum interval between operator actions on the stack.
pub(crate) const STACK_ACTION_MS: (u64, u64) = (5_000, 300_000);

/// Percentage of seeds that also deploy a stack, which makes a seed about a third slower.
pub(crate) const STACK_PERCENT: u64 = 40;

/// Number of events that a manager retains for watchers. It is small so that a disconnected watcher has to
/// resync.
pub(crate) const WATCH_EVENTS: usize = 300;

/// Time without a log entry after which the cluster counts as idle.
pub(crate) const IDLE_MS: u64 = 60_000;

/// Deadline for the cluster to settle after all faults are healed.
pub(crate) const SETTLE_MS: u64 = 15 * 60_000;
