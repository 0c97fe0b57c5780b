//! Records when each operator last made a call.

use shoal_proto::digest::Digest;
use shoal_proto::id::OperatorId;
use shoal_proto::object::operator::{LastUse, Operator};
use shoal_proto::time::Timestamp;

use crate::old_data::unrecorded_context;
use crate::ops::operator::insertion_transaction;
use crate::state::{State, Transaction};

/// An operator's last use is written at most this often.
const LAST_USE_INTERVAL_MS: u64 = 60_000;

/// Returns whether a call at `now` should be recorded as the operator's last use.
pub fn is_use_due(operator: &Operator, now: Timestamp) -> bool {
    let last = operator.last_use.as_ref();
    last.is_none_or(|last| now.ms_since(last.at) >= LAST_USE_INTERVAL_MS)
}

/// Plans the record of a call by the holder of `key`. An unknown operator is a context of the shared token, and gets a
/// record. The transaction is empty if there is nothing to write.
pub fn record_use(state: &State, id: OperatorId, key: Digest, last_use: LastUse) -> Transaction {
    let (mut transaction, mut operator) = match (state.operator(id), insertion_transaction(state)) {
        (Some(stored), _) if is_use_due(stored, last_use.at) => (Transaction::new(), Operator::clone(stored)),
        (None, Some(transaction)) => (transaction, unrecorded_context(id, key)),
        _ => return Transaction::new(),
    };
    operator.last_use = Some(last_use);
    transaction.put(operator);
    transaction
}
