#![doc = include_str!("../README.md")]

pub mod cli;
pub mod command;
pub mod complete;
pub mod flags;
mod input;
