//! What an operator may do to a stack, each as one transaction, and what the cluster does about one by itself.

pub mod answer;
pub mod deploy;
pub mod detail;
mod draft;
mod drift;
pub mod history;
#[cfg(test)]
mod house;
pub mod outcome;
pub mod remove;
pub mod rollback;
mod settings;
pub mod stop;

pub use draft::{Asker, StackPlan, Telling, live_services};
