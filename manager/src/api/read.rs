//! The read path. A read is either linearizable, on the leader, or served from this manager's local state and
//! marked with its age.

use std::sync::Arc;

use futures::StreamExt as _;
use shoal_core::seen::Seen;
use shoal_core::state::State;
use shoal_core::status;
use shoal_proto::object::cluster::Cluster;
use shoal_proto::time::Timestamp;
use tonic::{Response, Status};

use super::Api;
use crate::ca::{AdmissionError, Authority};
use crate::clock::system_now;
use crate::raft::LeaderCheck;
use crate::rpc::{ResponseStream, error};

/// Response metadata key for the index of the state that the response was read from.
pub(crate) const INDEX_METADATA: &str = "shoal-index";
/// Response metadata key for the age of a stale read: the milliseconds for which this manager has had no
/// leader or a full disk. Zero means that the state is at most one election timeout behind.
pub(crate) const AGE_METADATA: &str = "shoal-age-ms";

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
    /// Returns the local view if the request allows a stale read, and a linearizable view otherwise.
    pub(crate) async fn view(&self, stale: bool) -> Result<ReadView, Status> {
        self.view_with(stale, LeaderCheck::Quorum).await
    }

    /// Like [`Self::view`], with a choice of how the leadership is confirmed.
    pub(crate) async fn view_with(&self, stale: bool, check: LeaderCheck) -> Result<ReadView, Status> {
        if stale {
            return Ok(self.local_view());
        }
        self.store.raft.read_barrier_with(check).await?;
        // While no entry can be committed, the state misses what the agents report.
        let is_blocked = self.store.raft.is_blocked_by_disks();
        let age_ms = is_blocked.then(|| {
            self.store
                .leader
                .now()
                .ms_since(self.state().newest_time())
                .max(1)
        });
        Ok(self.view_with_age(age_ms))
    }

    /// Returns a view that reflects every write that was acknowledged before the call.
    pub(crate) async fn linearizable_view(&self) -> Result<ReadView, Status> {
        self.view(false).await
    }

    /// Returns a view of this manager's local state, with its age.
    pub(crate) fn local_view(&self) -> ReadView {
        self.view_with_age(Some(self.forwarder.behind_ms()))
    }

    fn view_with_age(&self, age_ms: Option<u64>) -> ReadView {
        ReadView {
            state: self.state(),
            age_ms,
            now: self.store.leader.now(),
            seen: self.store.leader.with_seen(|seen, _| seen.clone()),
        }
    }
}

impl ReadView {
    /// Returns an evaluator for the health of the objects in this view.
    pub(crate) fn status(&self) -> status::StatusEvaluator<'_> {
        status::StatusEvaluator::new(&self.state, self.now)
            .with_wall_clock(system_now())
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

    /// Streams one message for each `page_size` of `items`. A page is built only when the client is ready for it.
    pub(crate) fn respond_in_pages<I: Send + 'static, P: 'static>(
        self,
        items: Vec<I>,
        page_size: usize,
        to_page: impl Fn(&Self, &[I]) -> P + Send + 'static,
    ) -> Response<ResponseStream<P>> {
        self.respond(()).map(|()| {
            let starts = (0..items.len()).step_by(page_size);
            let pages = starts
                .map(move |start| Ok(to_page(&self, &items[start..items.len().min(start + page_size)])));
            futures::stream::iter(pages).boxed()
        })
    }
}

/// Returns the cluster object, which a manager lacks only until it has applied the first log entry.
pub(crate) fn require_cluster(state: &State) -> Result<&Cluster, Status> {
    Ok(state.cluster().ok_or(AdmissionError::NoCluster)?)
}

/// Loads the cluster's root CA.
pub(crate) fn authority(cluster: &Cluster) -> Result<Authority, Status> {
    Authority::from_state(&cluster.ca).map_err(error::internal)
}
