//! Runs the leader's reconcile steps on a blocking thread, under a watchdog. A step that hangs or panics must
//! not leave a leader that still serves requests but no longer makes decisions.

use std::sync::Arc;
use std::time::Duration;

use shoal_core::ids::IdSource;
use shoal_core::leader::Leader;
use shoal_core::seen::Seen;
use shoal_core::state::State;
use shoal_core::step::ReconcileStep;
use shoal_proto::time::Timestamp;
use tokio::sync::Mutex;
use tokio::task::JoinError;

use crate::raft::RaftHandle;

/// A step that takes longer is considered stuck. The value is Swarm's; a first full pass over 100,000 tasks
/// takes about 0.25 s.
const STEP_DEADLINE: Duration = Duration::from_secs(30);

/// A reconcile function, which keeps its caches from step to step. `Seen` is the leader's in-memory record of
/// agent liveness and task progress.
pub type ReconcileFn = Box<dyn FnMut(&State, &Seen, Timestamp) -> ReconcileStep + Send>;

/// Runs reconcile steps one at a time, across all leadership terms of this manager.
pub struct StepRunner {
    factory: Box<dyn Fn() -> ReconcileFn + Send>,
    deadline: Duration,
    reconcile: Option<ReconcileFn>,
    /// Held by the thread that runs a step. A stuck thread cannot be killed, so this lock keeps a second one
    /// from starting.
    step_lock: Arc<Mutex<()>>,
}

impl StepRunner {
    /// Creates a runner for the core's reconciler. Each new reconciler gets a new id source.
    pub fn for_core() -> Self {
        Self::new(STEP_DEADLINE, || {
            let mut leader = Leader::new(IdSource::from_entropy(rand::random()));
            Box::new(move |state, seen, now| leader.step(state, seen, now))
        })
    }

    pub(crate) fn new(deadline: Duration, factory: impl Fn() -> ReconcileFn + Send + 'static) -> Self {
        Self {
            factory: Box::new(factory),
            deadline,
            reconcile: None,
            step_lock: Arc::default(),
        }
    }

    /// Drops the reconciler's caches, so that the next step does a full resync.
    pub(crate) fn reset(&mut self) {
        self.reconcile = None;
    }

    /// Runs one step. While the step is overdue, repeatedly tries to transfer leadership to another manager.
    ///
    /// Fails if the step panics. The next step then does a full resync.
    pub(crate) async fn step(
        &mut self,
        raft: &RaftHandle,
        state: Arc<State>,
        seen: Seen,
        now: Timestamp,
    ) -> Result<ReconcileStep, JoinError> {
        // The reconciler moves to the blocking thread and comes back with the result. A panic drops it, so
        // the next step creates a new one.
        let mut reconcile = self.reconcile.take().unwrap_or_else(&self.factory);
        let step_lock = self.step_lock.clone();
        let mut running = std::pin::pin!(async move {
            let step_lock = step_lock.lock_owned().await;
            // The closure owns the lock, so it is held until the step ends.
            tokio::task::spawn_blocking(move || (reconcile(&state, &seen, now), reconcile, step_lock)).await
        });
        loop {
            if let Ok(result) = tokio::time::timeout(self.deadline, &mut running).await {
                let (step, reconcile, _) = result?;
                self.reconcile = Some(reconcile);
                return Ok(step);
            }
            tracing::error!(deadline = ?self.deadline, "reconcile step is stuck; transferring leadership. Restart this manager");
            raft.step_down().await;
        }
    }
}
