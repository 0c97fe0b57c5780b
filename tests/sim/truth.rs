//! The actual history of the containers, against which reported task statuses are checked.
//!
//! A task may be reported as running only after its container has started, passed its health check and run
//! its post-start hooks. A failure may be attributed to the task only if its process exited, its health check
//! failed, or the Engine rejected one of its operations.

use std::collections::BTreeSet;

use shoal_agent::task::{Action, Outcome};
use shoal_core::state::{Applied, Object};
use shoal_proto::id::TaskId;
use shoal_proto::task::{Fault, Task, TaskState};

use crate::world::World;

/// The tasks that have reached each point in their container's lifecycle.
#[derive(Debug, Default)]
pub(crate) struct Truth {
    started: BTreeSet<TaskId>,
    /// Tasks that have completed their post-start hooks.
    hooked: BTreeSet<TaskId>,
    healthy: BTreeSet<TaskId>,
    at_fault: BTreeSet<TaskId>,
}

impl Truth {
    /// Records the outcome of an Engine operation.
    pub(crate) fn performed(&mut self, action: &Action, outcome: &Outcome) {
        match (action, outcome) {
            (Action::Start(task, _), Outcome::Done) => drop(self.started.insert(*task)),
            (Action::PostStart(task, _), Outcome::Done) => drop(self.hooked.insert(*task)),
            (
                Action::Prepare(task) | Action::Start(task, _) | Action::PostStart(task, _),
                Outcome::Failed(error),
            ) if !error.is_silence() => {
                self.at_fault.insert(*task);
            }
            _ => {}
        }
    }

    /// Records a passed health check.
    pub(crate) fn passed(&mut self, task: TaskId) {
        self.healthy.insert(task);
    }

    /// Records that a container exited by itself or failed its health check.
    pub(crate) fn failed(&mut self, task: TaskId) {
        self.at_fault.insert(task);
    }
}

impl World {
    /// Checks the task status changes of an entry against the containers' actual history.
    pub(crate) fn check_truth(&self, applied: &Applied) {
        for event in &applied.events {
            if let (Some(Object::Task(before)), Some(Object::Task(after))) = (event.before(), event.after()) {
                self.check_word(before, after);
            }
        }
    }

    fn check_word(&self, before: &Task, after: &Task) {
        let (truth, id) = (&self.oracle.truth, after.id);
        if before.status.state < TaskState::Running && after.status.state == TaskState::Running {
            let template = self.front().template_of(after);
            let container = template.map(|template| &template.container);
            let checked = container.is_some_and(|container| container.health.is_some());
            let hooked = container.is_some_and(|container| !container.hooks.post_start.is_empty());
            if !truth.started.contains(&id) {
                self.fail(&format!("task {id} is said to run and was never started"));
            }
            if checked && !truth.healthy.contains(&id) {
                self.fail(&format!("task {id} is said to run and never was healthy"));
            }
            if hooked && !truth.hooked.contains(&id) {
                self.fail(&format!("task {id} is said to run before its hooks have"));
            }
        }
        let ended = !before.status.state.is_terminal() && after.status.state.is_terminal();
        if ended && after.status.fault == Fault::Own && !truth.at_fault.contains(&id) {
            let reason = &after.status.reason;
            self.fail(&format!(
                "task {id} is blamed for an end that was not its own: {reason:?}"
            ));
        }
    }
}
