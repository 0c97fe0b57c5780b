#![doc = include_str!("../README.md")]

pub mod api;
pub mod ca;
pub mod clock;
pub mod daemon;
pub mod leader;
pub mod manager;
mod names;
pub mod peers;
pub mod raft;
pub mod state_machine;

#[cfg(test)]
mod tests;
