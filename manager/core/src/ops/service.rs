//! Plans operator requests on services. Each operation validates the request and returns a transaction
//! to propose. The API layer only translates requests and makes no decisions.
//!
//! A service spec has two parts:
//!
//! - The *settings*, such as the replica count, labels and update policy, change in place and replace no
//!   task.
//! - The *template* describes the tasks. A template with a different digest creates a new immutable revision
//!   and starts a rollout.
//!
//! No operation here touches tasks. The orchestrator reconciles them once the change is committed.

pub mod depends;
pub mod docker_write;
mod error;
pub mod hidden_data;
pub mod hostname;
mod image_label;
mod job;
pub mod privilege;
pub mod release;
pub mod resolve;
pub mod retry;
pub mod revise;
pub mod rollout_action;
pub mod scheduled;
mod separation;
pub(crate) mod socket_limit;
pub mod stop;
mod warnings;

use shoal_proto::object::service::Service;
pub use shoal_proto::spec::validate;

use crate::state::Transaction;

pub use warnings::{admission_warnings, kept_settings_warnings};

/// A planned change to a service, ready to be proposed.
#[derive(Debug, Clone)]
pub struct ServicePlan {
    /// The service after the change.
    pub service: Service,
    /// The changes to propose, guarded by the service version that was read.
    pub transaction: Transaction,
    /// Whether tasks will be replaced.
    pub effect: ServiceEffect,
}

/// The effect of a change on a service's tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServiceEffect {
    /// The service already matches the request.
    Unchanged,
    /// Only settings change, so no task is replaced.
    Settings,
    /// The revision or the rollout changes.
    Rollout,
}
