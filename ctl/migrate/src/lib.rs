#![doc = include_str!("../README.md")]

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
