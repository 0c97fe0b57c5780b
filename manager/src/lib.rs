#![doc = include_str!("../README.md")]

mod api;
pub mod ca;
pub mod clock;
mod commit;
mod controllers;
pub mod daemon;
mod dispatcher;
pub mod leader;
mod manager_health;
mod names;
mod old_data;
pub mod peers;
pub mod raft;
mod rpc;
pub mod state_machine;
pub mod supervisor;
mod x509;

#[cfg(test)]
mod tests;
