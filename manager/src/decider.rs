//! Takes a leader's steps on a thread of their own, and watches over them: a mistake in the decisions must not leave a
//! manager that answers, leads, and decides nothing.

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

/// A step that takes longer is stuck. Swarm's number; the first look at 100,000 tasks takes a quarter of a second.
const STEP_DEADLINE: Duration = Duration::from_secs(30);

/// What decides, with what it remembers from step to step.
pub type Decide = Box<dyn FnMut(&State, &Seen, Timestamp) -> Step + Send>;

/// Decides for every leadership of this manager, one step at a time.
pub struct Decider {
    make: Box<dyn Fn() -> Decide + Send>,
    deadline: Duration,
    decide: Option<Decide>,
    /// Held by the thread of a step. One that is stuck cannot be ended, but gets no second beside it.
    turn: Arc<Mutex<()>>,
}

impl Decider {
    /// The core's decisions, each time with a fresh source of ids.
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

    /// The next step looks at everything anew.
    pub(crate) fn forget(&mut self) {
        self.decide = None;
    }

    /// One step. For as long as it is overdue, the leadership is offered to the other managers.
    ///
    /// # Errors
    /// When it panicked; what it remembered is forgotten then.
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
