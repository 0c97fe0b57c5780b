//! Raft consensus: replicates opaque entries durably to every manager and applies them to a state machine.
//!
//! The algorithm comes from openraft. This module supplies the storage, transport and encryption at rest. It
//! does not interpret Shoal's objects, and no code outside it uses openraft's types.
//!
//! # Write path
//!
//! ```text
//! propose ─► openraft ─┬─► local log (sealed, synced)
//!    ▲                 └─► gRPC ─► followers' logs
//!    │                        │ a quorum has the entry
//!    └─── reply ◄── apply ◄───┘
//! ```
//!
//! [`RaftHandle::propose`] succeeds only on the leader. Once the entry is committed, every manager passes it
//! to [`Machine::apply_batch`], and the leader returns the reply to the proposer. Linearizable reads first
//! call `read_barrier`, which confirms the leadership with a quorum (`ReadIndex`).
//!
//! The state machine is held in memory only. At startup it is rebuilt from the newest snapshot and the
//! committed entries after it.
//!
//! # Data directory
//!
//! | file | content |
//! | --- | --- |
//! | `log.redb` | entries, vote, commit index and Raft id |
//! | `log.wal` | the newest small appends, until `log.redb` holds them |
//! | `log.witness` | the number of synced batches, to detect a log that has lost writes |
//! | `log.suspect` | a marker that a sync failed and the log must be rewritten |
//! | `snapshots/` | the two newest snapshots |
//! | `key` | the encryption keys, sealed with the unlock key under autolock |
//! | `reserve` | preallocated space that is released when the disk is full |
//!
//! # Invariants
//!
//! - An acknowledged write is never dropped to repair a file. A damaged log fails startup and is left
//!   unmodified.
//! - Raft ids are never reused. A manager that has lost its data joins as a new member.
//! - A follower that has lost acknowledged entries catches up only after a quorum without it has confirmed the leader.
//! - A manager with a full disk rejects new commands, but still votes and responds to heartbeats. If it is
//!   the leader, it transfers the leadership to a voter with disk space.

mod clocks;
mod config;
mod crypto;
mod disk;
mod error;
mod file;
mod followers;
mod handle;
mod leadership;
mod log;
mod machine;
mod membership;
mod propose;
mod quorum;
mod record;
mod runtime;
mod seed;
mod snapshot;
mod start;
mod store;
mod transport;
mod types;

pub use config::{MAX_ENTRY_BYTES, RaftConfig, SnapshotThresholds};
pub use crypto::SealError;
pub use crypto::keyring::Keyring;
pub use disk::{DiskFull, DiskReserve};
pub use error::{MembershipError, OpenError, RequestError};
pub(crate) use file::{sync_parent_dir, write_atomically};
pub use handle::{LeaderCheck, RaftHandle, RaftMetrics};
pub use leadership::{Leadership, LocalRole};
pub use machine::{Machine, MachineError, SnapshotEncoder};
pub use membership::{MAX_MANAGERS, RaftMembers};
pub use runtime::RaftRuntime;
pub(crate) use seed::{new_raft_id, seed};
pub use start::start;
pub use transport::latency::SlowPeer;
pub use transport::pool::{Dial, DialError};
pub use transport::server::RaftRpcService;
pub use types::RaftMember;

pub(crate) use propose::COMMIT_DURATION;

#[cfg(test)]
pub(crate) mod tests;
