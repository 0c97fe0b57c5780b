//! What an operator may do to a service, as groups to propose: the API only translates, and decides nothing itself.
//! Settings change in place; a template makes a revision; the leader follows.

pub mod depends;
mod digest;
mod doubts;
mod job;
mod privilege;
mod refusal;
pub mod resolve;
pub mod revise;
pub mod settings;
pub mod steer;
pub mod stop;

use shoal_proto::service::Service;
pub use shoal_proto::validate;

use crate::state::Group;

pub use digest::content_digest;
pub use doubts::doubts;

/// A change of a service, ready to be proposed.
#[derive(Debug, Clone)]
pub struct Planned {
    /// The service as it will be.
    pub service: Service,
    /// What to propose: guarded by the version the service was read at.
    pub group: Group,
    /// Whether tasks will be replaced.
    pub effect: Effect,
}

/// What a change does to the tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Nothing: the service is as asked for.
    Unchanged,
    /// Settings only: no task is replaced.
    Settings,
    /// Another content: a rollout begins.
    Rollout,
}
