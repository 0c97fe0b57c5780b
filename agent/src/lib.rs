#![doc = include_str!("../README.md")]

pub mod agent;
pub mod assignments;
mod atomic_file;
pub mod clock;
pub mod config;
pub mod daemon;
pub mod engine;
pub mod executor;
mod fill_in;
mod hook;
pub mod identity;
pub mod leave;
pub mod network;
pub mod reconcile;
pub mod reporter;
pub mod secrets;
pub mod session;
pub mod shutdown;
pub mod store;
pub mod sweeper;
pub mod task;
pub mod things;
pub mod volumes;
pub mod watcher;

#[cfg(test)]
mod testing;
