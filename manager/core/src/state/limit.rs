//! Size and count limits of the state. Exceeding a limit on a write returns an error that names it.

use super::blob::BLOB_CHUNK_BYTES_MAX;
use super::change::{Change, Proposal};

/// Maximum encoded size of a log entry.
pub const ENTRY_BYTES_MAX: usize = 1024 * 1024;

/// Maximum number of changes in one proposal.
pub const TRANSACTION_OBJECTS_MAX: usize = 1_000;

/// Maximum number of transactions in one proposal.
pub const PROPOSAL_TRANSACTIONS_MAX: usize = 1_000;

/// Maximum number of guards in one transaction.
pub const TRANSACTION_GUARDS_MAX: usize = 4_000;

/// Maximum number of stored request results.
pub const IDEMPOTENCY_RECORDS_MAX: usize = 10_000;

/// Maximum number of written objects that the stored request results list in total, from level 5 on. Applying the log
/// depends on this value.
pub const IDEMPOTENCY_WRITES_MAX: usize = 100_000;

/// How long the result of a write request is stored for retries.
pub const IDEMPOTENCY_TTL_MS: u64 = 15 * 60 * 1_000;

/// Maximum number of events that a manager buffers for watchers.
pub const WATCH_EVENTS_MAX: usize = 20_000;

/// Maximum encoded size of the replaced and deleted objects that those events keep in memory.
pub const WATCH_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Maximum number of audit records of changes and allowed accesses. Applying the log depends on this value.
pub const AUDIT_ACTIONS_MAX: usize = 20_000;

/// Maximum number of audit records of denied and failed calls. Applying the log depends on this value.
pub const AUDIT_REJECTIONS_MAX: usize = 5_000;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what} ({found}) exceeds the limit of {limit}")]
pub struct LimitError<N = usize> {
    /// A description of the limited quantity.
    pub what: &'static str,
    /// The requested amount.
    pub found: N,
    /// The maximum amount.
    pub limit: N,
}

/// Checks a value against a limit.
///
/// Fails if `found` exceeds `limit`.
pub fn check_limit<N: Ord>(what: &'static str, found: N, limit: N) -> Result<(), LimitError<N>> {
    if found > limit {
        return Err(LimitError { what, found, limit });
    }
    Ok(())
}

impl Proposal {
    /// Checks the proposal against the limits. Must be called before proposing, so that no manager receives
    /// an oversized entry.
    ///
    /// Returns the first limit that is exceeded.
    pub fn check_limits(&self) -> Result<(), LimitError> {
        check_limit(
            "number of transactions in a proposal",
            self.transactions.len(),
            PROPOSAL_TRANSACTIONS_MAX,
        )?;
        let objects: usize = self
            .transactions
            .iter()
            .map(|transaction| transaction.changes.len())
            .sum();
        check_limit(
            "number of objects in a transaction",
            objects,
            TRANSACTION_OBJECTS_MAX,
        )?;
        for transaction in &self.transactions {
            check_limit(
                "number of guards in a transaction",
                transaction.guards.len(),
                TRANSACTION_GUARDS_MAX,
            )?;
            for change in &transaction.changes {
                if let Change::BlobChunk(chunk) = change {
                    check_limit("chunk size in bytes", chunk.bytes.0.len(), BLOB_CHUNK_BYTES_MAX)?;
                }
            }
        }
        Ok(())
    }
}
