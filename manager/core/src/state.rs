//! The replicated state machine: all cluster objects as of one Raft log index.
//!
//! [`State::apply`] is the only write path. It is deterministic and makes no scheduling decisions, so all
//! managers that apply the same log hold the same state.
//!
//! ```text
//! read State ──► plan ──► Proposal ──► Raft log ──► apply ──► results ──► proposer
//!                          └─ Transaction             └─────► events ───► watchers
//!                              ├─ guards
//!                              └─ changes
//! ```
//!
//! # Transactions
//!
//! Writers use optimistic concurrency. A writer reads the state and proposes a transaction, with guards
//! such as "this service is still at version 3" or "this name is free". If all guards hold when the entry is
//! applied, the transaction is written atomically. Otherwise it is rejected with a conflict, and the other transactions
//! of the proposal are unaffected. Results are stored by request id, so that a retry is not applied twice.
//!
//! Tasks and nodes have a plan and a status with separate versions. Status reports need no guards, because
//! the merge rules ignore stale ones.
//!
//! # Storage
//!
//! Objects live in persistent ordered maps, so a clone is a cheap, consistent view. Secondary indexes are
//! derived from these tables and are rebuilt when a snapshot is loaded. `object.rs` declares the kinds.

mod address;
mod apply;
mod audit;
mod backup;
mod batch;
pub mod blob;
mod change;
#[cfg(feature = "invariants")]
mod checksum;
mod conflict;
mod diff;
mod digest;
mod encode;
mod event;
mod idempotency;
mod index;
mod ingress;
pub mod limit;
mod merge;
mod notification;
mod object;
mod pack;
mod placement;
pub mod predicates;
mod query;
mod reference;
mod snapshot;
mod table;
mod upload;
pub mod watch;
mod write;

use shoal_proto::digest::Digest;
use shoal_proto::time::Timestamp;

pub use apply::Applied;
use audit::AuditLog;
pub use audit::StoredAuditRecord;
pub use backup::BackupPolicy;
pub use batch::EventBatch;
use blob::Blob;
pub use change::{Change, FORMAT, Guard, Proposal, Transaction};
pub use conflict::Conflict;
pub use diff::ObjectDiff;
pub use digest::template_digest;
pub use encode::{DecodeError, EncodeError, stored_bytes};
pub use event::StateEvent;
use idempotency::IdempotencyCache;
pub use idempotency::{IdempotencyRecord, TransactionResult, WriteEffect, WriteResult};
use index::Indexes;
pub use index::fold_name;
pub(crate) use index::used_by;
pub use merge::is_status_change;
pub(crate) use object::AgentInput;
use object::Tables;
pub use object::{Object, ObjectKey};
pub use shoal_proto::level::CURRENT as LEVEL;
use table::Table;

/// The cluster state on which all managers agree. Clone it to read a consistent view without holding a lock.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    index: u64,
    newest_time: Timestamp,
    tables: Tables,
    audit: AuditLog,
    blobs: Table<Digest, Blob>,
    idempotency: IdempotencyCache,
    /// Changes only with the `invariants` feature; see `checksum.rs`.
    checksum: Digest,
    indexes: Indexes,
}
