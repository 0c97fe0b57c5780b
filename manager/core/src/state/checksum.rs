//! A running checksum over all applied log entries. Tests compare it to detect managers that have diverged.
//!
//! Builds without the `invariants` feature neither compute nor read it. They only copy the field from one
//! snapshot to the next.

use shoal_proto::digest::Digest;
use shoal_proto::level;

use super::State;
use super::event::StateEvent;
use super::idempotency::TransactionResult;

/// Log entries are hashed in chunks of about this size. Allocating a buffer for a whole large entry costs
/// more than hashing it.
const CHECKSUM_CHUNK_BYTES: usize = 4 * 1_024;

impl State {
    /// Returns the running hash over the results and writes of all applied entries. It matches on two
    /// managers at the same index exactly if they made the same writes. The value is maintained during apply,
    /// so this call is free.
    pub fn checksum(&self) -> Digest {
        self.checksum
    }

    /// Folds the conflicts and writes of one log entry into the checksum.
    pub(super) fn update_checksum(
        &mut self,
        index: u64,
        results: &[TransactionResult],
        events: &[StateEvent],
    ) {
        let conflicts: Vec<_> = results.iter().map(|result| result.as_ref().err()).collect();
        let mut bytes = Vec::with_capacity(2 * CHECKSUM_CHUNK_BYTES);
        rmp_serde::encode::write(&mut bytes, &(self.checksum, index, conflicts))
            .expect("results can always be encoded");
        for event in events {
            if bytes.len() > CHECKSUM_CHUNK_BYTES {
                let so_far = Digest::of(&bytes);
                bytes.clear();
                bytes.extend(so_far.as_bytes());
            }
            // Hash the new object as `Ok`, or the key of a deleted one as `Err`.
            let written = event.after().ok_or_else(|| event.key());
            // Managers of different releases must compute the same checksum. Encoding fails only in a dry run
            // with content above the cluster's level, and a dry run's checksum is never used.
            let _dry_run = level::encode(&mut bytes, self.level(), &written);
        }
        self.checksum = Digest::of(&bytes);
    }
}
