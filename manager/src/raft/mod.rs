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
//! to [`Machine::apply`], and the leader returns the reply to the proposer. Linearizable reads first call
//! `read_barrier`, which confirms the leadership with a quorum (`ReadIndex`).
//!
//! The state machine is held in memory only. At startup it is rebuilt from the newest snapshot and the
//! committed entries after it.
//!
//! # Data directory
//!
//! | file | content |
//! | --- | --- |
//! | `log.redb` | entries, vote, commit index and Raft id |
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
//! - A manager with a full disk rejects new commands, but still votes and responds to heartbeats. If it is
//!   the leader, it transfers the leadership to a voter with disk space.

mod config;
mod contact;
mod disk;
mod error;
mod file;
mod handle;
mod keyring;
mod latency;
mod leadership;
mod log;
mod machine;
mod membership;
mod network;
mod network_dial;
mod network_loan;
mod network_serve;
mod network_wire;
mod nudge;
mod overlay;
mod record;
mod rekey;
mod runtime;
mod seal;
mod seed;
mod snapshot;
mod start;
mod store;
mod types;

pub use config::{MAX_ENTRY_BYTES, RaftConfig, SnapshotThresholds};
pub use disk::{DiskFull, DiskReserve};
pub use error::{MembershipError, OpenError, ProposeError, ReadError};
pub(crate) use file::{sync_parent_dir, write_atomically};
pub use handle::{PeerMetrics, RaftHandle, RaftMetrics};
pub use keyring::Keyring;
pub use latency::SlowPeer;
pub use leadership::{Leadership, LocalRole};
pub use machine::{SnapshotEncoder, Machine, MachineError};
pub use membership::{MAX_MANAGERS, RaftMembers};
pub use network_dial::{Dial, DialError};
pub use network_serve::RaftRpcService;
pub use runtime::RaftRuntime;
pub use seal::SealError;
pub(crate) use seed::{new_raft_id, seed};
pub use start::start;
pub use types::RaftMember;

#[cfg(test)]
pub(crate) mod bed_test;
#[cfg(test)]
mod group_test;
#[cfg(test)]
mod history_test;
pub(crate) use handle::COMMIT_DURATION;
