//! Packs transactions into log entries that stay within the limits.

use shoal_proto::object::Cause;
use shoal_proto::time::Timestamp;

use super::change::{Proposal, Transaction};
use super::encode::{EncodeError, encode};
use super::limit::{ENTRY_BYTES_MAX, PROPOSAL_TRANSACTIONS_MAX, TRANSACTION_OBJECTS_MAX, check_limit};

/// The space for transactions in a log entry. The remainder is reserved for the proposal's other fields.
const TRANSACTIONS_BYTES_MAX: usize = ENTRY_BYTES_MAX - 64 * 1024;

impl Proposal {
    /// Splits `transactions` into as many proposals as the limits require, preserving their order.
    ///
    /// Fails if a single transaction exceeds a limit.
    pub fn pack(
        now: Timestamp,
        cause: &Cause,
        transactions: Vec<Transaction>,
    ) -> Result<Vec<Self>, EncodeError> {
        let mut proposals = Vec::new();
        let (mut batch, mut objects, mut bytes) = (Vec::new(), 0, 0);
        for transaction in transactions {
            let size = encode(super::LEVEL, &transaction)?.len();
            check_limit("transaction size in bytes", size, TRANSACTIONS_BYTES_MAX)?;
            let full = objects + transaction.changes.len() > TRANSACTION_OBJECTS_MAX
                || bytes + size > TRANSACTIONS_BYTES_MAX
                || batch.len() == PROPOSAL_TRANSACTIONS_MAX;
            if full && !batch.is_empty() {
                proposals.push(Self::new(now, cause.clone(), std::mem::take(&mut batch)));
                (objects, bytes) = (0, 0);
            }
            objects += transaction.changes.len();
            bytes += size;
            batch.push(transaction);
        }
        if !batch.is_empty() {
            proposals.push(Self::new(now, cause.clone(), batch));
        }
        for proposal in &proposals {
            proposal.check_limits()?;
        }
        Ok(proposals)
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::Cause;
    use shoal_proto::object::registry::Registry;
    use shoal_proto::time::Timestamp;

    use crate::state::{Proposal, Transaction};

    fn transaction(host: String) -> Transaction {
        let (username, password) = (String::new(), String::new());
        let mut transaction = Transaction::new();
        transaction.put(Registry {
            meta: Default::default(),
            host,
            username,
            password,
        });
        transaction
    }

    fn pack(transactions: Vec<Transaction>) -> Vec<Proposal> {
        Proposal::pack(Timestamp::ZERO, &Cause::default(), transactions).unwrap()
    }

    #[test]
    fn preserves_transaction_order_across_entries() {
        let transactions: Vec<_> = (0..2_500)
            .map(|number| transaction(format!("{number:05}")))
            .collect();
        let proposals = pack(transactions.clone());
        // A proposal holds at most 1,000 transactions.
        assert_eq!(proposals.len(), 3);
        assert!(proposals.iter().all(|proposal| proposal.to_bytes().is_ok()));
        let unpacked: Vec<_> = proposals
            .into_iter()
            .flat_map(|proposal| proposal.transactions)
            .collect();
        assert_eq!(unpacked, transactions);
        assert!(pack(Vec::new()).is_empty());
    }

    #[test]
    fn splits_by_size_and_rejects_an_oversized_transaction() {
        // The host is encoded in both the guard and the change, so two of these exceed the 1 MiB of an entry.
        let large = || transaction("x".repeat(300_000));
        assert_eq!(pack(vec![large(), large(), large()]).len(), 3);
        let huge = vec![transaction("x".repeat(1 << 20))];
        let error = Proposal::pack(Timestamp::ZERO, &Cause::default(), huge).unwrap_err();
        assert!(
            error.to_string().starts_with("transaction size in bytes"),
            "{error}"
        );
    }
}
