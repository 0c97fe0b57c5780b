//! The path from a planned change to the Raft log, shared by the API, the dispatcher and the controllers.
//!
//! ```text
//! write: plan, authorize ─► queue: batch, add audit records ─► Raft
//!          ▲                                                    │
//!          └───────────────────── conflict ─────────────────────┘
//! ```

pub(crate) mod audit;
mod queue;
mod write;

use std::sync::{Arc, Mutex, PoisonError};

use shoal_core::ids::IdSource;
use shoal_core::state::{Proposal, State, Transaction};
use shoal_proto::id::{ClusterId, NodeId};
use shoal_proto::object::Cause;
use tonic::Status;

use self::queue::CommitQueue;
pub(crate) use self::write::{WriteAuthorizer, WriteContext, WriteOutcome};
use crate::leader::LeaderHandle;
use crate::raft::RaftHandle;
use crate::state_machine::StateMachine;

/// One manager's access to the replicated state. Clones share everything.
#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) cluster: ClusterId,
    /// This manager's node.
    pub(crate) node: NodeId,
    pub(crate) machine: Arc<StateMachine>,
    pub(crate) raft: RaftHandle,
    pub(crate) leader: LeaderHandle,
    pub(crate) queue: CommitQueue,
    ids: Arc<Mutex<IdSource>>,
}

impl Store {
    /// Starts the commit queue, which runs until the last clone is dropped.
    pub(crate) fn start(
        cluster: ClusterId,
        node: NodeId,
        raft: RaftHandle,
        machine: Arc<StateMachine>,
    ) -> Self {
        Self {
            cluster,
            node,
            leader: LeaderHandle::new(machine.clone()),
            queue: CommitQueue::start(node, raft.clone(), machine.clone()),
            machine,
            raft,
            ids: Arc::new(Mutex::new(IdSource::from_entropy(rand::random()))),
        }
    }

    /// Returns this manager's local state, which may be stale.
    pub(crate) fn state(&self) -> Arc<State> {
        self.machine.state()
    }

    /// Commits one transaction without a request id or retries.
    pub(crate) async fn commit(&self, cause: Cause, transaction: Transaction) -> Result<(), Status> {
        let proposal = Proposal::new(self.leader.now(), cause, vec![transaction]);
        self.queue.commit(None, proposal).await
    }

    /// Runs `make` with the id source, for ids that are needed outside a write.
    pub(crate) fn with_ids<R>(&self, make: impl FnOnce(&mut IdSource) -> R) -> R {
        make(&mut self.ids.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Calls `check` after every state change until it returns a value.
    pub(crate) async fn wait_for<T>(&self, check: impl Fn(&State) -> Option<T>) -> T {
        let mut applied = self.machine.applied();
        loop {
            if let Some(value) = check(&self.state()) {
                return value;
            }
            applied
                .changed()
                .await
                .expect("the store holds the state machine");
        }
    }
}
