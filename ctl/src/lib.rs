#![doc = include_str!("../README.md")]

pub mod cli;
pub mod client;
mod clock;
pub mod command;
pub mod complete;
pub mod compose;
pub mod confirm;
mod content_template;
pub mod context;
pub mod exit;
pub mod flags;
mod image;
pub mod inspect;
mod migrate;
pub mod plan;
mod registry_auth;
pub mod render;
pub mod session;
mod setup;
mod ssh;
mod terminal;
mod ui;
pub mod values;
pub mod wait;
