//! Results of write requests, stored in the replicated state by request id. A retried request receives its
//! original result and is not applied twice.

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use shoal_proto::id::RequestId;
use shoal_proto::time::Timestamp;

use super::conflict::Conflict;
use super::limit::{ANSWERS_KEPT_MS, ANSWERS_MAX};
use super::object::ObjectKey;

/// The result of one group: the objects that it wrote, or the conflict that rejected it.
pub type GroupResult = Result<Vec<Written>, Conflict>;

/// The result of one change in an applied group. Blob changes produce none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    /// The object that the change addressed.
    pub key: ObjectKey,
    /// The resulting version: that of the status for a status change. Zero if the object was deleted or does
    /// not exist.
    pub version: u64,
    /// Whether the change took effect.
    pub effect: Effect,
}

/// Whether a change in an applied group took effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    /// The change was stored.
    Written,
    /// A status report was ignored because it is stale, moves backwards, changes no field or refers to a
    /// missing object.
    Ignored,
}

/// The stored result of a write request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The log index at which the request was applied.
    pub index: u64,
    /// The cluster time of the proposal.
    pub at: Timestamp,
    /// One result per group, in proposal order.
    pub results: Vec<GroupResult>,
}

/// The most recent results, bounded by [`ANSWERS_MAX`] and [`ANSWERS_KEPT_MS`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Answers {
    by_request: OrdMap<RequestId, Answer>,
    by_index: OrdMap<u64, RequestId>,
}

impl Answers {
    pub(crate) fn get(&self, request: RequestId) -> Option<&Answer> {
        self.by_request.get(&request)
    }

    pub(crate) fn keep(&mut self, request: RequestId, answer: Answer) {
        self.by_index.insert(answer.index, request);
        if let Some(old) = self.by_request.insert(request, answer) {
            self.by_index.remove(&old.index);
        }
    }

    /// Drops the oldest records until the age and count limits hold at `now`.
    pub(crate) fn expire(&mut self, now: Timestamp) {
        while let Some(&(index, request)) = self.by_index.get_min() {
            let old = self
                .get(request)
                .is_none_or(|answer| now.ms_since(answer.at) > ANSWERS_KEPT_MS);
            if !old && self.by_index.len() <= ANSWERS_MAX {
                return;
            }
            self.by_index.remove(&index);
            self.by_request.remove(&request);
        }
    }

    /// Iterates in log order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (RequestId, &Answer)> {
        self.by_index
            .values()
            .filter_map(|request| Some((*request, self.get(*request)?)))
    }
}
