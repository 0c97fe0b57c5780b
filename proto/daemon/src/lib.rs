#![doc = include_str!("../README.md")]

pub mod args;
pub mod command;
pub mod data_dir;
pub mod exposition;
pub mod health;
pub mod identity_store;
mod journal;
pub mod kind;
pub mod local;
pub mod local_client;
pub mod log_buffer;
pub mod merge;
pub mod output;
pub mod program;
pub mod routes;
pub mod socket;
pub mod watchdog;
