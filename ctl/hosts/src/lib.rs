#![doc = include_str!("../README.md")]

pub mod remote_shell;
pub mod setup;
