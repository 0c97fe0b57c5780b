//! The progress of a service and the handovers of its slots, as clients display them while they wait.

use std::fmt;
use std::sync::Arc;

use shoal_proto::id::TaskId;
use shoal_proto::object::convergence::{ObservedTask, ServiceProgress, SlotCounts};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::Service;
use shoal_proto::object::task::{Task, TaskState};

use super::{ServiceStatus, StatusEvaluator};
use crate::orchestrator::context::ServiceContext;
use crate::state::State;
use crate::state::predicates::lost_since;

struct StoredTask<'a> {
    scope: &'a ServiceContext<'a>,
    task: &'a Task,
}

impl ObservedTask for StoredTask<'_> {
    fn task(&self) -> &Task {
        self.task
    }

    fn role(&self) -> TaskRole {
        self.scope.service.role_of(&self.task.plan)
    }

    fn is_up_to_date(&self) -> bool {
        self.scope.is_up_to_date(self.task)
    }

    fn is_status_known(&self) -> bool {
        lost_since(self.scope.state, self.task).is_none()
    }
}

impl StatusEvaluator<'_> {
    /// Returns `None` for a job and for an unpromoted release, which store their own state.
    pub fn progress(&self, service: &Arc<Service>, status: &ServiceStatus) -> Option<ServiceProgress> {
        let has_own_progress = service.job.is_some() || service.unpromoted_release().is_some();
        let scope = &ServiceContext::new(self.state, service).filter(|_| !has_own_progress)?;
        let tasks = self.state.tasks_of_service(service.id);
        let tasks = tasks.map(|task| StoredTask { scope, task });
        let counts = SlotCounts {
            desired: status.desired,
            updated: status.health.updated,
            is_monitored: self.monitor_left_ms(service, status).is_some(),
        };
        let replicas = Vec::from_iter(tasks.filter(StoredTask::is_replica));
        Some(ServiceProgress::of(service, counts, &replicas))
    }
}

/// A task's takeover from an older task of its slot, which is still alive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Takeover<'a> {
    pub old: TaskId,
    /// Set once the new task is prepared or running, and waits for the old one.
    pub wait: Option<TakeoverWait<'a>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TakeoverWait<'a> {
    /// The old task has no permit to stop yet.
    Held(&'a Reason),
    /// An update keeps the old task until the new one has proved itself.
    Proving,
    Draining,
    Stopping,
}

impl fmt::Display for TakeoverWait<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Held(reason) => reason.fmt(f),
            Self::Proving => f.write_str("monitoring the new task beside the old one"),
            Self::Draining => f.write_str("draining the old task's connections"),
            Self::Stopping => f.write_str("waiting for the old task to stop"),
        }
    }
}

impl<'a> Takeover<'a> {
    pub fn by(state: &'a State, new: &Task) -> Option<Self> {
        let service = state.service(new.plan.service)?;
        let is_live = |task: &Task| {
            task.plan.node.is_some()
                && !task.status.state.is_terminal()
                && service.role_of(&task.plan) == TaskRole::Live
                && lost_since(state, task).is_none()
        };
        let slot = state.tasks_of_slot(service.id, new.plan.slot);
        let old = (slot.filter(|old| old.id < new.id && is_live(old))).min_by_key(|old| old.id)?;
        let wait = if !old.plan.desired.wants_to_run() {
            Some(TakeoverWait::Stopping)
        } else if old.plan.connection_drain.is_some() {
            Some(TakeoverWait::Draining)
        } else {
            let is_proving = new.status.state == TaskState::Running
                && matches!(new.plan.replaces(), Some((_, Reason::Updated)));
            let held = old.plan.pending.as_deref().map(TakeoverWait::Held);
            held.or(is_proving.then_some(TakeoverWait::Proving))
        };
        let is_waiting = is_live(new) && matches!(new.status.state, TaskState::Ready | TaskState::Running);
        Some(Self {
            old: old.id,
            wait: wait.filter(|_| is_waiting),
        })
    }
}
