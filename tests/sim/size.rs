//! How large a run is and how long it takes: the numbers that are tuned, in one place.

/// Seeds of one run of `cargo sim`, where nobody says otherwise: two cores run them in less than four minutes. With these
/// all there is to meet must be met.
pub const SEEDS: u64 = 1_000;

/// Managers.
pub(crate) const MANAGERS: usize = 3;

/// Hosts with an agent. One that was removed is replaced.
pub(crate) const NODES: usize = 12;

/// Where the hosts are, in turn.
pub(crate) const ZONES: [&str; 3] = ["a", "b", "c"];

/// How long things break, and operators do what they do.
pub(crate) const FAULTS_MS: u64 = 30 * 60_000;

/// How many things break in that time, beside messages: those do by themselves.
pub(crate) const FAULTS: usize = 40;

/// Calls of one storm, all planned on one state.
pub(crate) const STORM_CALLS: usize = 200;

/// Least and longest time between two things that operators do.
pub(crate) const OPERATOR_MS: (u64, u64) = (5_000, 45_000);

/// The same between two things that they do to the stack.
pub(crate) const RELEASE_MS: (u64, u64) = (5_000, 300_000);

/// Of a hundred seeds so many have a stack beside their services: it makes one a third dearer.
pub(crate) const STACK_PERCENT: u64 = 40;

/// Events that a manager keeps for those who watch: so few that one who was away finds them gone.
pub(crate) const WATCH_EVENTS: usize = 300;

/// Time in which nothing is written by a cluster at rest.
pub(crate) const REST_MS: u64 = 60_000;

/// By when it must have come to that, once everything is mended.
pub(crate) const SETTLE_MS: u64 = 15 * 60_000;
