//! The read path. A read is either linearizable, on the leader, or served from this manager's local state and
//! marked with its age.

use std::sync::Arc;

use shoal_core::seen::Seen;
use shoal_core::state::State;
use shoal_core::status;
use shoal_proto::time::Timestamp;
use tonic::{Response, Status};

use super::Api;

/// Response metadata key for the index of the state that the response was read from.
pub(crate) const INDEX_METADATA: &str = "shoal-index";
/// Response metadata key for the age of a stale read: the milliseconds for which this manager has had no
/// leader or a full disk. Zero means that the state is at most one election timeout behind.
pub(crate) const AGE_METADATA: &str = "shoal-age-ms";

/// The consistency that a read requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadConsistency {
    /// Reflects every write that was acknowledged before the request.
    Linearizable,
    /// Uses this manager's local state, which may lag behind.
    Stale,
}

impl ReadConsistency {
    pub(crate) const fn from_stale_flag(stale: bool) -> Self {
        if stale { Self::Stale } else { Self::Linearizable }
    }
}

/// A consistent snapshot of the state, for serving one request.
pub(crate) struct ReadView {
    pub(crate) state: Arc<State>,
    /// The staleness of the state. `None` for a linearizable read.
    pub(crate) age_ms: Option<u64>,
    /// The cluster time at which the view was taken.
    pub(crate) now: Timestamp,
    /// The leader's agent sessions when the view was taken. `None` on a follower.
    pub(crate) seen: Option<Seen>,
}

impl Api {
    /// Returns a view with the requested consistency. A linearizable read first waits for a Raft read
    /// barrier.
    pub(crate) async fn view(&self, consistency: ReadConsistency) -> Result<ReadView, Status> {
        if consistency == ReadConsistency::Stale {
            return Ok(self.local_view());
        }
        self.inner.raft.read_barrier().await?;
        Ok(ReadView {
            state: self.inner.machine.state(),
            age_ms: None,
            now: self.inner.leader.now(),
            seen: self.inner.leader.with_seen(|seen, _| seen.clone()),
        })
    }

    /// Returns a view of this manager's local state, with its age.
    pub(crate) fn local_view(&self) -> ReadView {
        ReadView {
            state: self.inner.machine.state(),
            age_ms: Some(self.inner.forwarder.behind_ms()),
            now: self.inner.leader.now(),
            seen: self.inner.leader.with_seen(|seen, _| seen.clone()),
        }
    }
}

impl ReadView {
    /// Returns an evaluator for the health of the objects in this view.
    pub(crate) fn status(&self) -> status::StatusEvaluator<'_> {
        status::StatusEvaluator::new(&self.state, self.now)
            .with_age(self.age_ms.unwrap_or(0))
            .with_sessions(self.seen.as_ref())
    }

    pub(crate) fn index(&self) -> u64 {
        self.state.index()
    }

    /// Wraps `message` in a response that has the view's index and age in its metadata.
    pub(crate) fn respond<T>(&self, message: T) -> Response<T> {
        let mut response = Response::new(message);
        response
            .metadata_mut()
            .insert(INDEX_METADATA, self.index().into());
        if let Some(age_ms) = self.age_ms {
            response.metadata_mut().insert(AGE_METADATA, age_ms.into());
        }
        response
    }
}
