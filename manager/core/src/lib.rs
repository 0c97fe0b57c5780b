#![doc = include_str!("../README.md")]

pub mod allocator;
pub mod content;
pub mod dispatcher;
pub mod ids;
pub mod invariants;
pub mod leader;
pub mod network;
pub mod orchestrator;
pub mod plan;
pub mod relocation;
pub mod scheduler;
pub mod service;
pub mod simulate;
pub mod stack;
pub mod state;
pub mod status;
pub mod step;
mod text;
mod vec_map;
pub mod why;

#[cfg(test)]
mod fixture;
