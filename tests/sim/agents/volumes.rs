//! Runs the agent's code for volumes on a host's fake Engine, at the points where the executor calls it.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use shoal_agent::engine::ContainerPlan;
use shoal_agent::engine::fake::FakeEngine;
use shoal_agent::task::{JobOutcome, TaskAction};
use shoal_agent::volumes::{self, VolumeError};

use super::Agent;

impl Agent {
    /// Performs an action with the executor's checks of the task's data. Like the executor, they use the assignment
    /// with which the job began.
    pub(super) fn perform(&mut self, action: &TaskAction, plan: Option<ContainerPlan>) -> JobOutcome {
        let task = action.task();
        let is_checked = matches!(action, TaskAction::Prepare(_) | TaskAction::Start(..));
        let Some(input) = self.job_inputs.get(&task).filter(|_| is_checked).cloned() else {
            return self.engine.perform_on(action, plan, &self.local, &self.node_info);
        };
        let current = self.local.assignments.tasks.insert(task, input);
        let outcome = self.engine.perform_on(action, plan, &self.local, &self.node_info);
        match current {
            Some(current) => self.local.assignments.tasks.insert(task, current),
            None => self.local.assignments.tasks.remove(&task),
        };
        outcome
    }

    pub(crate) fn remove_volume(&mut self, name: &str) -> Result<(), VolumeError> {
        let cluster = self.node_info.cluster;
        self.call(async |engine| volumes::remove(engine, cluster, name).await)
    }

    /// Needs no runtime, because the fake Engine responds at once.
    fn call<T>(&mut self, work: impl AsyncFnOnce(&FakeEngine) -> T) -> T {
        let engine = FakeEngine::new(std::mem::take(&mut self.engine));
        let Poll::Ready(result) = pin!(work(&engine)).poll(&mut Context::from_waker(Waker::noop())) else {
            panic!("a call to the fake Engine blocks");
        };
        self.engine = engine.with(std::mem::take);
        result
    }
}
