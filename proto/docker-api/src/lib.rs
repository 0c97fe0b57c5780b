//! Docker's Swarm API, as a client of Shoal's gRPC API.
//!
//! ```text
//! docker CLI, Traefik, ... --HTTP/1.1, Unix socket--> agent or `shoal docker-api`      socket, forward
//!                          --HTTP/2, mTLS-----------> manager: handle                  routes, spec
//!                          --gRPC, in process-------> authorization, then the handlers cluster
//! ```
//!
//! Only a manager translates. Each route makes ordinary gRPC calls as the original caller, so validation, roles and
//! the audit log apply unchanged. This crate has no access to the cluster state. For the long lists of services and
//! tasks, the gRPC handler itself calls [`ServicePage`] or [`TaskPage`] with the objects that the caller may see.

mod clock;
mod cluster;
pub mod engine;
mod filters;
pub mod forward;
mod json;
mod list;
mod registry_auth;
mod request;
pub mod response;
mod routes;
pub mod socket;
pub mod spec;
mod time;

pub use cluster::Cluster;
pub use request::{Query, read_body, split_version};
pub use routes::{
    Networks, ServicePage, ServiceStatus, StoredService, TaskPage, content_from_json, handle,
    network_from_json, refuse_membership_change, stack_of,
};

/// The path prefix of Docker API requests on a manager's gRPC port.
pub const PATH_PREFIX: &str = "/docker";
