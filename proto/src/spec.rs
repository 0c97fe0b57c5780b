//! The parts of a service specification, and their validation.

pub mod command;
pub mod constraint;
pub mod container;
pub mod dependency;
pub mod docker_api;
pub mod engine;
pub mod generic;
pub mod hook;
pub mod placeholder;
pub mod release;
pub mod resources;
pub mod validate;
