//! Runs the leader's reconcile steps on a blocking thread, under a watchdog. A step that hangs or panics must
//! not leave a leader that still serves requests but no longer makes decisions.

use std::sync::Arc;
use std::time::Duration;

use shoal_core::dispatcher::seen::Seen;
use shoal_core::ids::IdSource;
use shoal_core::leader::Leader;
use shoal_core::state::State;
use shoal_core::step::Step;
use shoal_proto::time::Timestamp;
use tokio::sync::Mutex;
use tokio::task::JoinError;

use crate::raft::RaftHandle;

/// A step that takes longer is considered stuck. The value is Swarm's; a first full pass over 100,000 tasks
/// takes about 0.25 s.
const STEP_DEADLINE: Duration = Duration::from_secs(30);

/// A reconcile function, which keeps its caches from step to step.
pub type Decide = Box<dyn FnMut(&State, &Seen, Timestamp) -> Step + Send>;

/// Runs reconcile steps one at a time, across all leadership terms of this manager.
pub struct Decider {
    make: Box<dyn Fn() -> Decide + Send>,
    deadline: Duration,
    decide: Option<Decide>,
    /// Held by the thread that runs a step. A stuck thread cannot be killed, so this lock keeps a second one
    /// from starting.
    turn: Arc<Mutex<()>>,
}

impl Decider {
    /// Creates a runner for the core's reconciler. Each new reconciler gets a new id source.
    #[must_use]
    pub fn of_core() -> Self {
        Self::new(STEP_DEADLINE, || {
            let mut leader = Leader::new(IdSource::from_entropy(rand::random()));
            Box::new(move |state, seen, now| leader.step(state, seen, now))
        })
    }

    pub(crate) fn new(deadline: Duration, make: impl Fn() -> Decide + Send + 'static) -> Self {
        Self {
            make: Box::new(make),
            deadline,
            decide: None,
            turn: Arc::default(),
        }
    }

    /// Drops the reconciler's caches, so that the next step does a full resync.
    pub(crate) fn forget(&mut self) {
        self.decide = None;
    }

    /// Runs one step. While the step is overdue, repeatedly tries to transfer leadership to another manager.
    ///
    /// # Errors
    /// Fails if the step panics. The next step then does a full resync.
    pub(crate) async fn step(
        &mut self,
        raft: &RaftHandle,
        state: Arc<State>,
        seen: Seen,
        now: Timestamp,
    ) -> Result<Step, JoinError> {
        let mut decide = self.decide.take().unwrap_or_else(&self.make);
        let turn = self.turn.clone();
        let mut stepping = std::pin::pin!(async move {
            let turn = turn.lock_owned().await;
            tokio::task::spawn_blocking(move || (decide(&state, &seen, now), decide, turn)).await
        });
        loop {
            if let Ok(ended) = tokio::time::timeout(self.deadline, &mut stepping).await {
                let (step, decide, _) = ended?;
                self.decide = Some(decide);
                return Ok(step);
            }
            tracing::error!(deadline = ?self.deadline, "a step does not end: another manager is asked to lead; restart this one");
            raft.hand_over().await;
        }
    }
}
