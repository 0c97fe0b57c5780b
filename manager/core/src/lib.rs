#![doc = include_str!("../README.md")]

pub mod allocator;
pub mod controllers;
pub mod dispatcher;
pub mod draft;
pub mod explain;
pub mod ids;
mod images;
#[cfg(feature = "invariants")]
pub mod invariants;
pub mod leader;
pub mod old_data;
pub mod ops;
pub mod orchestrator;
pub mod ports;
pub mod schedule;
pub mod scheduler;
pub mod seen;
pub mod settings;
pub mod simulate;
pub mod state;
pub mod status;
pub mod step;
mod text;

pub use text::short_list;
mod vec_map;

#[cfg(test)]
mod fixture;
