//! Moves the services of a live Docker Swarm, or a running Compose project, to Shoal on the same hosts.
//!
//! The *origin* is the system that runs them now. A *workload* is a stack, a loose service or a project, and a *group* is
//! the workloads that must move together. The command needs one Engine: that of a Swarm manager, or the project's.
//!
//! ```text
//! survey ─► observe ─► plan ──► Preparing ─► Stopping ─► Starting ─► Moved ─► finish
//!   (no change: the report)         │           └─ outage ─┘  │        │
//!                                   └─────────────────────────┴────────┴─► Undoing ─► back on the origin
//! ```
//!
//! The *survey* is the origin's workloads in Shoal's terms, and the *observation* is the state of the hosts and the cluster.
//! The plan is a pure function of the two.
//!
//! The record of a move holds the origin's specs and the current phase. It is written before each phase, and every phase
//! can be repeated. In both directions, one side starts only after the other side's tasks have ended.
//!
//! The Engine's responses are read into typed views, in which a missing field is an error. Raw JSON is kept only to
//! convert a spec and to create the origin's objects again. `hosts/src/migrate/plan/cases/` holds the plan's golden
//! scripts.
//!
//! | risk | measure |
//! | --- | --- |
//! | a task starts on a stale copy of its volume | The deploy carries a `VolumePin` for each service, from which the manager writes the slots' records. The template gets no constraint. |
//! | Swarm's history names a stale copy | Only a running task, a single copy or the operator selects the copy. |
//! | a tag names another image on each node | Anonymous volumes are read from the task's container. Images are compared by their layers and settings, because ids differ between the Engine's image stores. |
//! | an anonymous volume is lost | The pin hands it to the service. A project's containers stay, so an undo finds it in place. Swarm would delete it with its task, so `swarm/holder.rs` keeps it, and an undo mounts it by name. |
//! | a task changes hosts after the plan | The plan is made again after the preparation, and the hosts are checked before the services are removed. |
//! | two tasks write to one volume | One side starts only after the other reports its tasks as ended. A down node with such a task stops the command. |
//! | the user's own file replaces every task | A stack deploy keeps a template that differs only in spelling (`proto/src/spec/spelling.rs`). |
//! | Shoal's bridge holds a network's name during an undo | On a node of a Swarm, the agent removes an unused bridge within seconds. |
//! | a colleague ends the Swarm during a move | A config in the Swarm marks each unfinished move. |
//! | a finished job runs again | It moves, and returns, with 0 replicas. |
//! | an exported file loses a setting | The file is loaded back and compared with the specs. |

mod check;
mod cutover;
mod engine;
mod export;
mod finish;
mod group;
mod hosts;
mod images;
mod loose_ends;
mod observe;
mod plan;
mod prepare;
mod project;
mod record;
mod report;
mod secrets;
mod survey;
mod swarm;
mod undo;
mod view;
mod way_back;

pub use self::cutover::{Migration, MoveOptions};
pub use self::engine::{Engine, EngineAddress};
pub use self::export::export;
pub use self::finish::finish;
pub use self::hosts::replace_swarm_node_ids;
pub use self::plan::DataChoices;
pub use self::report::{print_project_hints, report};
pub use self::secrets::SecretArgs;
pub use self::survey::Selection;
use shoal_text::escape;
use shoal_text::time::local_time;

/// Prints the start of a step.
fn step(text: &str) {
    anstream::eprintln!(
        "{} {}",
        local_time(shoal_client::clock::now(), "%H:%M:%S"),
        escape::line(text)
    );
}

fn warn(text: &str) {
    anstream::eprintln!("warning: {}", escape::line(text));
}

/// Joins names with commas.
fn list(names: impl IntoIterator<Item: ToString>) -> String {
    names
        .into_iter()
        .map(|name| name.to_string())
        .collect::<Vec<_>>()
        .join(", ")
}
