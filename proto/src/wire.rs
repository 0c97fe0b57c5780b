//! The gRPC messages and services generated from `shoal/v1/*.proto`, and their conversions to and from the
//! domain types.
//!
//! Wire types appear only at the API boundary: in this module, in the gRPC handlers and in the two gRPC
//! clients. Each incoming message is validated once, in its `TryFrom` conversion, which checks the format and
//! limits of individual values. Checks that need the cluster state happen later.
//!
//! ```text
//! bytes -> StrictCodec (rejects unknown fields in requests) -> wire type -> TryFrom (validates) -> domain type
//! ```

mod convert;
mod redact;
pub mod schema;

pub use convert::{InvalidField, labels};
pub use generated::*;

/// The request metadata in which a client announces the newest compatibility level that it supports.
pub const LEVEL_METADATA: &str = "shoal-level";

/// The request metadata with which an agent names the Docker API socket that received a call: `host`, or a task's id.
pub const DOCKER_SOCKET_METADATA: &str = "shoal-docker-socket";

/// The response metadata that is present while scheduling is paused after a restore.
pub const PAUSED_METADATA: &str = "shoal-paused";

/// The error metadata that is present if the manager has been unable to reach a quorum for longer than an
/// election takes.
pub const NO_QUORUM_METADATA: &str = "shoal-no-quorum";

/// A metadata key of an `Unavailable` status. The request may have reached the leader, so a write may still be
/// committed.
pub const OUTCOME_UNKNOWN_METADATA: &str = "shoal-outcome-unknown";

/// The paths of the methods whose request or response is a stream.
pub const STREAMING_METHODS: &[&str] = &include!(concat!(env!("OUT_DIR"), "/streaming_methods.rs"));

mod generated {
    #![allow(
        unreachable_pub,
        clippy::all,
        clippy::allow_attributes_without_reason,
        reason = "generated code"
    )]
    #![allow(
        clippy::excessive_nesting,
        clippy::too_many_lines,
        clippy::wildcard_imports,
        reason = "generated code"
    )]
    #![allow(rustdoc::all, reason = "generated from comments of the schema")]
    tonic::include_proto!("shoal.v1");
}
