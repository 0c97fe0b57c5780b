//! Stack operations: deploy, rollback, restart, stop, start and remove.
//!
//! A stack is a named set of services, networks, secrets and configs. Each operation is planned against the
//! current state and yields one transaction, so it commits atomically. Deployments and rollbacks also
//! append a numbered revision to the stack's history.
//!
//! The leader completes the operation in [`crate::controllers::stack_outcome`], using only the replicated state.

pub mod deploy;
pub mod detail;
mod drift;
#[cfg(test)]
pub(crate) mod fixture;
pub mod history;
pub mod membership;
pub(crate) mod planner;
pub(crate) mod progress;
pub mod remove;
pub mod response;
pub mod rollback;
mod settings;
mod spelling;
pub mod stop;

pub use drift::drifted_services;
pub use planner::{RequestMode, StackCaller, StackPlan};
