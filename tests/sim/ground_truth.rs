//! The actual history of the containers, against which reported task statuses are checked.
//!
//! A task may be reported as running only after its container has started, passed its health check and run
//! its post-start hooks. A failure may be attributed to the task only if its process exited, its health check
//! failed, or the Engine rejected one of its operations. While calls about one container or volume hang, the agent
//! must still notice every other exit.

use std::collections::BTreeSet;

use shoal_agent::engine::ContainerState;
use shoal_agent::task::{JobOutcome, TaskAction};
use shoal_core::state::{Applied, Object};
use shoal_proto::id::TaskId;
use shoal_proto::object::task::{Fault, Task, TaskState};
use shoal_proto::spec::container::ContainerSpec;

use crate::world::World;

/// The tasks that have reached each point in their container's lifecycle.
#[derive(Debug, Default)]
pub(crate) struct GroundTruth {
    started: BTreeSet<TaskId>,
    /// Tasks that have completed their post-start hooks.
    hooks_done: BTreeSet<TaskId>,
    healthy: BTreeSet<TaskId>,
    at_fault: BTreeSet<TaskId>,
}

impl GroundTruth {
    /// Records the outcome of an Engine operation.
    pub(crate) fn record_action(&mut self, action: &TaskAction, outcome: &JobOutcome) {
        match (action, outcome) {
            (TaskAction::Start(task, _), JobOutcome::Done) => drop(self.started.insert(*task)),
            (TaskAction::PostStart(task, _), JobOutcome::Done) => drop(self.hooks_done.insert(*task)),
            (
                TaskAction::Prepare(task) | TaskAction::Start(task, _) | TaskAction::PostStart(task, _),
                JobOutcome::Failed(error),
            ) if !error.is_unreachable() => {
                self.at_fault.insert(*task);
            }
            _ => {}
        }
    }

    /// Records a passed health check.
    pub(crate) fn record_healthy(&mut self, task: TaskId) {
        self.healthy.insert(task);
    }

    /// Records that a container exited by itself or failed its health check.
    pub(crate) fn record_failure(&mut self, task: TaskId) {
        self.at_fault.insert(task);
    }
}

/// Returns whether a container has a health check. That of a release's check task is disabled.
pub(crate) fn has_health_check(spec: &ContainerSpec) -> bool {
    spec.health.as_ref().is_some_and(|health| health.test != ["NONE"])
}

impl World {
    /// Checks the task status changes of an entry against the containers' actual history.
    pub(crate) fn check_reported_statuses(&self, applied: &Applied) {
        for event in &applied.events {
            if let (Some(Object::Task(before)), Some(Object::Task(after))) = (event.before(), event.after()) {
                self.check_status_change(before, after);
            }
        }
    }

    /// Checks, after a reconcile pass on a host with a hung call, that no task with an exited container counts as
    /// running and healthy, and that a task whose container cannot be inspected names it.
    pub(crate) fn check_statuses_are_current(&self, agent: usize) {
        let host = &self.agents[agent];
        if host.engine.hung.is_empty() {
            return;
        }
        for container in host.engine.all() {
            let task = container.task;
            let Some(record) = host.local.records.get(&task) else {
                continue;
            };
            let status = &record.status;
            if status.state != TaskState::Running || !host.local.assignments.tasks.contains_key(&task) {
                continue;
            }
            let is_unreadable = host.local.unreadable.contains_key(&task);
            if is_unreadable
                && !(host.engine.hung.contains(&container.id) && status.message.contains(&container.name))
            {
                self.fail(&format!(
                    "task {task} is held up, with the message {:?}",
                    status.message
                ));
            }
            // A job or a short wait for the cause of a kill ends with another pass.
            let is_busy = record.job.is_some() || record.not_before.is_some();
            if container.state == ContainerState::Exited && status.healthy != Some(false) && !is_busy {
                self.fail(&format!(
                    "task {task} counts as running, but its container has exited"
                ));
            }
        }
    }

    fn check_status_change(&self, before: &Task, after: &Task) {
        let (truth, id) = (&self.oracle.ground_truth, after.id);
        if before.status.state < TaskState::Running && after.status.state == TaskState::Running {
            let template = self.committed_state().template_of(after);
            let container = template.map(|template| &template.container);
            let is_checked = container.is_some_and(has_health_check);
            let has_hooks = container.is_some_and(|container| !container.hooks.post_start.is_empty());
            if !truth.started.contains(&id) {
                self.fail(&format!("task {id} is reported as running but was never started"));
            }
            if is_checked && !truth.healthy.contains(&id) {
                self.fail(&format!("task {id} is reported as running but was never healthy"));
            }
            if has_hooks && !truth.hooks_done.contains(&id) {
                self.fail(&format!(
                    "task {id} is reported as running before its hooks finished"
                ));
            }
        }
        let ended = !before.status.state.is_terminal() && after.status.state.is_terminal();
        if ended && after.status.fault == Fault::Own && !truth.at_fault.contains(&id) {
            let reason = &after.status.reason;
            self.fail(&format!(
                "task {id} is blamed for a failure that it did not cause: {reason:?}"
            ));
        }
    }
}
