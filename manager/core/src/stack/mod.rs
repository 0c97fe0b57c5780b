//! Stack operations: deploy, rollback, restart, stop, start and remove.
//!
//! A stack is a named set of services, networks, secrets and configs. Each operation is planned against the
//! current state and yields one group of changes, so it commits atomically. Deployments and rollbacks also
//! append a numbered revision to the stack's history.
//!
//! The leader continues from there, using only the replicated state. The `outcome` module records whether the
//! newest revision converged or failed, and starts an automatic rollback if one is configured. It also
//! deletes the members of a removed stack once they are unused.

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

pub use draft::{StackCaller, StackPlan, RequestMode, live_services};
