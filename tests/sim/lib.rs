//! Deterministic simulation of a whole cluster in one process.
//!
//! The leader's decision logic, the replicated state machine and the agents' reconcilers are the production
//! code. The network, the clocks and the Docker Engines are simulated, and a single ordered log stands in for
//! Raft. There are no sockets, no async runtime and no wall clock, and all randomness comes from one seed, so
//! a seed always reproduces its run.
//!
//! ```text
//! operators --> leader --proposals--> log --entries--> managers --> watchers
//!                | ^
//!    assignments | | heartbeats, status reports
//!                v |
//!               agents --jobs--> fake Engines
//! ```
//!
//! `World` holds all state and a queue of timed events. Each seed:
//!
//! 1. Bootstraps a cluster.
//! 2. Injects faults while simulated operators change services, nodes and, in some seeds, a stack.
//! 3. Heals all faults and checks that the cluster converges.
//! 4. If it has a stack, powers hosts off permanently and checks that a deploy still completes.
//! 5. Follows a scheduled job through elections and clock steps, in a small cluster of its own.
//!
//! Invariants are checked throughout: after each log entry, leader step and agent action. Most are listed by
//! number in `manager/core/README.md`. `Coverage` counts the faults and decision branches that were exercised,
//! and a full run fails if any count is zero.
//!
//! The module [`guarantees`] drives the same world through short, scripted cases, and checks what a user would see.

mod agents;
mod capacity;
mod chaos;
mod content;
mod convert;
mod coverage;
mod described_enum;
mod faults;
mod ground_truth;
pub mod guarantees;
mod leader;
mod link;
mod managers;
mod operators;
mod oracle;
mod outage;
mod params;
mod queue;
mod runner;
mod schedules;
mod secrets;
mod services;
mod stacks;
mod stale_leader;
mod trace;
mod traffic;
mod transient;
mod watchers;
mod world;

pub use chaos::RunResult;
pub use coverage::Coverage;
pub use params::SEEDS;
pub use runner::{Failure, run, run_all};
pub use trace::TraceMode;
pub use world::World;
