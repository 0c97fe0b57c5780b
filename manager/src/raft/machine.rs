//! The interface between Raft and the replicated state machine.
//!
//! Entries are opaque to Raft. It passes their bytes to a `Machine` in log order, once per index.

use std::io::{self, Read, Write};

/// Encodes a cloned state into a writer. Runs on its own thread, so entries are applied meanwhile.
pub type SnapshotEncoder = Box<dyn Fn(&mut dyn Write) -> io::Result<()> + Send>;

/// A replicated state machine.
///
/// Implementations must be deterministic: the same entries in the same order produce the same state and
/// replies on every manager. One task applies and restores, in log order. The closure from `snapshot` runs
/// elsewhere.
pub trait Machine: Send + Sync + 'static {
    /// Applies consecutive entries and returns the reply for each proposer. Readers need not see the states
    /// in between.
    ///
    /// A rejected command, such as one with a failed guard, is a normal reply. An error means that this
    /// version cannot interpret the entry, and stops the manager.
    fn apply_batch(&self, entries: &[(u64, &[u8])]) -> Result<Vec<Vec<u8>>, MachineError>;

    /// Takes a cheap, consistent copy of the state and returns a closure that encodes it later.
    fn snapshot(&self) -> SnapshotEncoder;

    /// Replaces the state with a snapshot that this or another manager encoded.
    fn restore(&self, snapshot: &mut dyn Read) -> Result<(), MachineError>;

    /// Returns the highest feature level that this version supports. It is advertised to the other managers.
    fn level(&self) -> u32;
}

/// A fatal state machine error. The manager stops and reports it rather than skip data that it cannot
/// interpret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct MachineError(pub String);
