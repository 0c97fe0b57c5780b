//! Results of write requests, stored in the replicated state by request id. A retried request receives its
//! original result and is not applied twice.

use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use shoal_proto::id::RequestId;
use shoal_proto::level;
use shoal_proto::time::Timestamp;

use super::conflict::Conflict;
use super::limit::{IDEMPOTENCY_RECORDS_MAX, IDEMPOTENCY_TTL_MS, IDEMPOTENCY_WRITES_MAX};
use super::object::ObjectKey;

/// The result of one transaction: the objects that it wrote, or the conflict that rejected it.
pub type TransactionResult = Result<Vec<WriteResult>, Conflict>;

/// The result of one change in an applied transaction. Blob changes produce none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Written")]
pub struct WriteResult {
    /// The object that the change addressed.
    pub key: ObjectKey,
    /// The resulting version: that of the status for a status change. Zero if the object was deleted or does
    /// not exist.
    pub version: u64,
    /// Whether the change took effect.
    pub effect: WriteEffect,
}

/// Whether a change in an applied transaction took effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Effect")]
pub enum WriteEffect {
    /// The change was stored.
    #[serde(rename = "Written")]
    Applied,
    /// A status report was ignored because it is stale, moves backwards, changes no field or refers to a
    /// missing object.
    Ignored,
}

/// The stored result of a write request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Answer")]
pub struct IdempotencyRecord {
    /// The log index at which the request was applied.
    pub index: u64,
    /// The cluster time of the proposal.
    pub at: Timestamp,
    /// One result per transaction, in proposal order.
    pub results: Vec<TransactionResult>,
}

impl IdempotencyRecord {
    /// Returns the number of results of changes. A conflict counts as one.
    fn writes(&self) -> usize {
        self.results
            .iter()
            .map(|result| result.as_ref().map_or(1, Vec::len))
            .sum()
    }
}

/// The most recent results, bounded by [`IDEMPOTENCY_RECORDS_MAX`], [`IDEMPOTENCY_WRITES_MAX`] and [`IDEMPOTENCY_TTL_MS`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct IdempotencyCache {
    by_request: OrdMap<RequestId, Arc<IdempotencyRecord>>,
    by_index: OrdMap<u64, RequestId>,
    /// The total of the records' writes.
    writes: usize,
}

impl IdempotencyCache {
    pub(crate) fn get(&self, request: RequestId) -> Option<&IdempotencyRecord> {
        self.by_request.get(&request).map(Arc::as_ref)
    }

    pub(crate) fn insert(&mut self, request: RequestId, record: IdempotencyRecord) {
        self.by_index.insert(record.index, request);
        self.writes += record.writes();
        if let Some(old) = self.by_request.insert(request, Arc::new(record)) {
            self.by_index.remove(&old.index);
            self.writes -= old.writes();
        }
    }

    /// Drops the oldest records until the limits of the cluster's level hold at `now`.
    pub(crate) fn expire(&mut self, now: Timestamp, cluster_level: u32) {
        while let Some(&(index, request)) = self.by_index.get_min() {
            let is_expired = self
                .get(request)
                .is_none_or(|record| now.ms_since(record.at) > IDEMPOTENCY_TTL_MS);
            let is_too_large = cluster_level >= level::FIFTH && self.writes > IDEMPOTENCY_WRITES_MAX;
            if !is_expired && !is_too_large && self.by_index.len() <= IDEMPOTENCY_RECORDS_MAX {
                return;
            }
            self.by_index.remove(&index);
            self.writes -= self
                .by_request
                .remove(&request)
                .map_or(0, |record| record.writes());
        }
    }

    /// Iterates in log order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (RequestId, &IdempotencyRecord)> {
        self.by_index
            .values()
            .filter_map(|request| Some((*request, self.get(*request)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_results_displace_the_oldest_from_level_five_on() {
        let (mut cache, now) = (IdempotencyCache::default(), Timestamp::from_ms(1));
        let write = WriteResult {
            key: ObjectKey::Cluster,
            version: 1,
            effect: WriteEffect::Applied,
        };
        for index in 1..=12 {
            let results = vec![Ok(vec![write.clone(); IDEMPOTENCY_WRITES_MAX / 10])];
            let record = IdempotencyRecord {
                index,
                at: now,
                results,
            };
            cache.insert(RequestId::new(now, index.into()), record);
        }
        let mut kept_at = |cluster_level| {
            cache.expire(now, cluster_level);
            cache.iter().map(|(_, record)| record.index).collect::<Vec<_>>()
        };
        assert_eq!(kept_at(level::FOURTH), Vec::from_iter(1..=12));
        assert_eq!(kept_at(level::FIFTH), Vec::from_iter(3..=12));
    }
}
