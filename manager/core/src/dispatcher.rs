//! The dispatcher's logic: the interface between the cluster state and the agents. This module does no I/O;
//! the manager owns the sessions and sockets.
//!
//! ```text
//! State ──► assignment set and network view ──► diff ──► agent
//! agent ──► heartbeats ──► Seen ──► liveness ──► node state changes to propose
//! agent ──► unknown containers ──► keep or remove
//! ```
//!
//! A node's assignment set is a pure function of the state. After the first full set, the dispatcher updates
//! it incrementally from the state's events and sends only the diff. The incremental result must equal a full
//! recomputation.
//!
//! An agent never removes a running container merely because its task is missing from a set. That takes an
//! explicit removal.
//!
//! A node's *network view* lists the networks, services and endpoints that the node must reach. `Seen` is the
//! leader's unreplicated record of sessions and heartbeats.

pub mod assignment;
pub mod change_set;
pub mod content;
mod data;
pub mod diff;
pub mod hostname;
pub mod ingress;
pub mod liveness;
pub mod unknown_containers;
pub mod view;
