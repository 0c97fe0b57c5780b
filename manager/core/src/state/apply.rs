//! Applies log entries to the state. This is the only write path. Each transaction is applied
//! atomically if its guards (preconditions) hold, and the result is the same on every manager.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_proto::id::NetworkId;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::Cause;
use shoal_proto::time::Timestamp;

use super::State;
use super::change::{Change, Guard, Proposal, Transaction, WriteTarget};
use super::conflict::Conflict;
use super::event::StateEvent;
use super::idempotency::{IdempotencyRecord, TransactionResult};
use super::object::ObjectKey;

/// The result of applying a proposal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    /// The entry's log index.
    pub index: u64,
    /// One result per transaction, in proposal order.
    pub results: Vec<TransactionResult>,
    /// The resulting events, in the order of the changes.
    pub events: Vec<StateEvent>,
    /// Whether the request id was seen before. If so, the results are the stored ones and the state is
    /// unchanged.
    pub repeated: bool,
}

/// The log index, time and cause shared by all writes of one transaction.
pub(super) struct WriteContext {
    pub(super) index: u64,
    pub(super) now: Timestamp,
    pub(super) cause: Arc<Cause>,
}

impl State {
    /// Applies the log entry at `index`. Each transaction succeeds or fails atomically.
    ///
    /// # Panics
    /// Panics if `index` was already applied. Entries must be applied once and in order.
    pub fn apply(&mut self, index: u64, proposal: &Proposal) -> Applied {
        self.skip_entry(index);
        self.newest_time = self.newest_time.max(proposal.now);
        self.idempotency.expire(self.newest_time, self.level());
        if let Some(record) = proposal.request.and_then(|request| self.idempotency.get(request)) {
            return Applied {
                index,
                results: record.results.clone(),
                events: Vec::new(),
                repeated: true,
            };
        }
        let transaction_count = proposal.transactions.len();
        let (mut events, mut results) = (
            Vec::with_capacity(transaction_count),
            Vec::with_capacity(transaction_count),
        );
        // Few proposals change an object twice, so track the written objects only for those.
        let mut touched = has_duplicate_targets(proposal).then(BTreeSet::new);
        let proposal_cause = Arc::new(proposal.cause.clone());
        for transaction in &proposal.transactions {
            let transaction_cause = transaction.cause.clone().map(Arc::new);
            let entry = WriteContext {
                index,
                now: proposal.now,
                cause: transaction_cause.unwrap_or_else(|| Arc::clone(&proposal_cause)),
            };
            results.push(self.apply_transaction(&entry, transaction, touched.as_mut(), &mut events));
        }
        if results.iter().all(Result::is_ok) {
            for record in &proposal.audit {
                self.audit.append(record);
            }
        }
        if let Some(request) = proposal.request
            && results.iter().any(Result::is_ok)
        {
            self.idempotency.insert(
                request,
                IdempotencyRecord {
                    index,
                    at: proposal.now,
                    results: results.clone(),
                },
            );
        }
        #[cfg(feature = "invariants")]
        self.update_checksum(index, &results, &events);
        Applied {
            index,
            results,
            events,
            repeated: false,
        }
    }

    /// Advances the index past an entry that carries no proposal, such as one of Raft's own.
    ///
    /// # Panics
    /// Panics if `index` was already applied. Entries must be applied once and in order.
    pub fn skip_entry(&mut self, index: u64) {
        assert!(
            index > self.index,
            "entry {index} must come after entry {}",
            self.index
        );
        self.index = index;
    }

    /// Returns the stored result of a write request, until it expires. A result is stored only if at least
    /// one transaction was applied, so a request that failed with a conflict can be retried under the same id.
    pub fn idempotency_record(&self, request: shoal_proto::id::RequestId) -> Option<&IdempotencyRecord> {
        self.idempotency.get(request)
    }

    /// Checks a transaction's guards and changes, then writes the changes. `touched` holds the targets that earlier
    /// transactions wrote, and is `None` if the proposal has no duplicate targets.
    fn apply_transaction(
        &mut self,
        entry: &WriteContext,
        transaction: &Transaction,
        touched: Option<&mut BTreeSet<WriteTarget>>,
        events: &mut Vec<StateEvent>,
    ) -> TransactionResult {
        for guard in &transaction.guards {
            self.check_guard(guard)?;
        }
        match touched {
            Some(touched) => self.claim_targets(transaction, touched)?,
            None => transaction
                .changes
                .iter()
                .try_for_each(|change| self.validate_change(change))?,
        }
        let mut written = Vec::with_capacity(transaction.changes.len());
        written.extend(
            transaction
                .changes
                .iter()
                .filter_map(|change| self.write(entry, change, events)),
        );
        Ok(written)
    }

    /// Validates the transaction's changes and adds their targets to `touched`. Fails if a change is invalid or its
    /// target is already in the set.
    fn claim_targets(
        &self,
        transaction: &Transaction,
        touched: &mut BTreeSet<WriteTarget>,
    ) -> Result<(), Conflict> {
        for (index, change) in transaction.changes.iter().enumerate() {
            let is_first = touched.insert(change.target());
            let result = match is_first {
                true => self.validate_change(change),
                false => Err(Conflict::ChangedTwice(change.describe_target())),
            };
            if result.is_err() {
                // The transaction is rejected, so release the targets that it added.
                for change in &transaction.changes[..index + usize::from(is_first)] {
                    touched.remove(&change.target());
                }
                return result;
            }
        }
        Ok(())
    }

    fn check_guard(&self, guard: &Guard) -> Result<(), Conflict> {
        let conflict = match guard {
            Guard::At { key, version } => return self.check_version(key, *version),
            Guard::StatusAt { key, version } => return self.check_status_version(key, *version),
            Guard::Absent(key) => self.version(key).map(|_| Conflict::Exists(key.clone())),
            Guard::Exists(key) => self
                .version(key)
                .is_none()
                .then(|| Conflict::Missing(key.clone())),
            Guard::NameFree { kind, name } => self.named(*kind, name).map(|holder| Conflict::NameTaken {
                kind: *kind,
                name: name.clone(),
                holder: holder.clone(),
            }),
            Guard::PortFree {
                service,
                protocol,
                port,
            } => {
                let other = self.port_holders(*protocol, *port).find(|other| other != service);
                other.map(|holder| Conflict::PortTaken {
                    protocol: *protocol,
                    port: *port,
                    holder,
                })
            }
            Guard::Unreferenced(key) => self.referrer(key).map(|by| Conflict::Referenced {
                key: key.clone(),
                by: Box::new(by),
            }),
            Guard::AddressFree {
                network,
                address,
                holder,
            } => {
                let mut holders = self.address_holders(*network, *address);
                let other = holders.find(|other| *other != holder);
                other.map(|holder| Conflict::AddressTaken {
                    network: *network,
                    address: *address,
                    holder: holder.clone(),
                })
            }
            Guard::SubnetFree { network, subnet } => self.subnet_conflict(*network, *subnet),
            Guard::HasBlob(digest) => {
                let is_complete = self.blob(digest).is_some_and(|blob| blob.is_complete());
                (!is_complete).then_some(Conflict::BlobMissing(*digest))
            }
            Guard::BlobUnused(digest) => self.blob_holder(digest).map(|by| Conflict::BlobUsed {
                digest: *digest,
                by: by.clone(),
            }),
        };
        conflict.map_or(Ok(()), Err)
    }

    fn subnet_conflict(&self, network: NetworkId, subnet: Subnet) -> Option<Conflict> {
        let mut others = self.networks().filter(|other| other.id != network);
        others.find_map(|other| {
            Some(Conflict::SubnetTaken {
                subnet,
                theirs: other.subnet.filter(|theirs| theirs.overlaps(subnet))?,
                holder: other.id,
            })
        })
    }

    fn check_status_version(&self, key: &ObjectKey, expected: u64) -> Result<(), Conflict> {
        let found = match key {
            ObjectKey::Task(id) => self.task(*id).map(|task| task.status.version),
            ObjectKey::Node(id) => self.node(*id).map(|node| node.status.version),
            _ => self.version(key).map(|_| 0),
        };
        let found = found.ok_or_else(|| Conflict::Missing(key.clone()))?;
        if found == expected {
            return Ok(());
        }
        Err(Conflict::Status {
            key: key.clone(),
            expected,
            found,
        })
    }

    /// Returns an object's version. The kinds that every placement guards are read by reference, because
    /// cloning an `Arc` writes to its reference count.
    fn version(&self, key: &ObjectKey) -> Option<u64> {
        Some(match key {
            ObjectKey::Task(id) => self.task(*id)?.meta.version,
            ObjectKey::Node(id) => self.node(*id)?.meta.version,
            ObjectKey::Service(id) => self.service(*id)?.meta.version,
            ObjectKey::Revision(id) => self.revision(*id)?.meta.version,
            _ => self.object(key)?.meta().version,
        })
    }

    fn check_version(&self, key: &ObjectKey, expected: u64) -> Result<(), Conflict> {
        match self.version(key) {
            None => Err(Conflict::Missing(key.clone())),
            Some(found) if found == expected => Ok(()),
            Some(found) => Err(Conflict::Version {
                key: key.clone(),
                expected,
                found,
            }),
        }
    }

    /// Validates a change. Runs before any write of the transaction, so that the transaction cannot fail halfway.
    fn validate_change(&self, change: &Change) -> Result<(), Conflict> {
        match change {
            Change::Delete(key) if self.object(key).is_none() => Err(Conflict::Missing(key.clone())),
            Change::BlobChunk(chunk) => self.check_chunk(chunk),
            Change::BlobDelete(digest) if self.blob(digest).is_none() => Err(Conflict::BlobMissing(*digest)),
            _ => Ok(()),
        }
    }
}

fn has_duplicate_targets(proposal: &Proposal) -> bool {
    let changes = proposal
        .transactions
        .iter()
        .flat_map(|transaction| &transaction.changes);
    let targets = changes.map(Change::target);
    // Strictly ascending targets have no duplicates, which saves the allocation and the sort.
    if targets.clone().is_sorted_by(|target, next| target < next) {
        return false;
    }
    let mut targets: Vec<WriteTarget> = targets.collect();
    targets.sort();
    targets.windows(2).any(|pair| pair[0] == pair[1])
}

#[cfg(test)]
mod tests;
