//! A whole cluster in one process, from one seed: managers fed from one ordered log, agents with the real decisions
//! over an Engine in memory. No sockets, no runtime, no clock. Raft itself is not simulated.

mod agents;
mod ailments;
mod chaos;
mod content;
mod convert;
mod faults;
mod former;
mod lead;
mod link;
mod listed;
mod managers;
mod operators;
mod oracle;
mod outage;
mod queue;
mod room;
mod runs;
mod secrets;
mod services;
mod size;
mod stacks;
mod tally;
mod trace;
mod traffic;
mod truth;
mod watchers;
mod world;

pub use chaos::Ran;
pub use runs::{Failure, run, run_all};
pub use size::SEEDS;
pub use tally::Tally;
pub use trace::Story;
pub use world::World;
