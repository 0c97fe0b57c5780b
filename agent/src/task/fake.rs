//! Runs task actions on the fake Engine. It replaces the executor in tests and in the simulation.

use futures::FutureExt as _;

use super::executor::VolumeCheck;
use super::plan::NodeInfo;
use super::reconcile::LocalState;
use super::{JobOutcome, TaskAction};
use crate::engine::data::keep_written;
use crate::engine::fake::{FakeCore, FakeEngine};
use crate::engine::{ContainerPlan, EngineError, EngineResult};

impl FakeCore {
    /// Executes an agent action synchronously. `plan` is the container that `TaskAction::Prepare` creates.
    pub fn perform(&mut self, action: &TaskAction, plan: Option<ContainerPlan>) -> JobOutcome {
        let done = |result: EngineResult<()>| result.map_or_else(JobOutcome::Failed, |()| JobOutcome::Done);
        if self.hangs(action, plan.as_ref()) {
            return JobOutcome::Failed(EngineError::Unreachable("the call timed out".to_owned()));
        }
        match action {
            TaskAction::Cancel(_) => JobOutcome::Cancelled,
            TaskAction::Prepare(_) => match plan.map(|plan| self.prepare(plan)) {
                Some(Ok(container)) => JobOutcome::Prepared(container),
                Some(Err(error)) => JobOutcome::Failed(error),
                None => JobOutcome::Failed(EngineError::Rejected("no plan".to_owned())),
            },
            TaskAction::Start(_, container) => done(self.start(container)),
            TaskAction::PostStart(_, container) => done(self.post_start(container)),
            TaskAction::Stop(_, container) => done(self.stop(container)),
            TaskAction::Remove(_, container) => done(self.remove_keeping(container, &keep_written())),
        }
    }

    /// Like [`Self::perform`], with the executor's steps for the task's data: it checks the volumes and host paths,
    /// creates the volumes, and follows the task's `kept_data`.
    pub fn perform_on(
        &mut self,
        action: &TaskAction,
        mut plan: Option<ContainerPlan>,
        local: &LocalState,
        node_info: &NodeInfo,
    ) -> JobOutcome {
        if self.hangs(action, plan.as_ref()) {
            return self.perform(action, plan);
        }
        let assigned = local.assignments.tasks.get(&action.task());
        let check = assigned.map(|assigned| VolumeCheck::new(assigned, local, node_info));
        let checked = match (action, check, &mut plan) {
            (TaskAction::Remove(task, container), ..) => {
                let removed = self.remove_keeping(container, &local.retention(*task));
                return removed.map_or_else(JobOutcome::Failed, |()| JobOutcome::Done);
            }
            (TaskAction::Prepare(_), Some(check), Some(plan)) => self.call_now(async |engine| {
                check.run(engine).await?;
                engine.with(|core| core.pull_if_missing(&plan.image))?;
                check.settle_mounts(engine, plan).await?;
                engine.with(|core| plan.volumes.iter().for_each(|volume| core.add_volume(volume)));
                Ok(())
            }),
            (TaskAction::Start(_, container), Some(check), _) => {
                let checked = self.call_now(async |engine| check.run_before_start(engine).await);
                checked.inspect_err(|_| drop(self.remove_keeping(container, &keep_written())))
            }
            _ => Ok(()),
        };
        checked.err().unwrap_or_else(|| self.perform(action, plan))
    }

    /// Runs asynchronous code on this Engine without a runtime. Code that would wait is deferred.
    fn call_now(
        &mut self,
        work: impl AsyncFnOnce(&FakeEngine) -> Result<(), JobOutcome>,
    ) -> Result<(), JobOutcome> {
        let engine = FakeEngine::new(std::mem::take(self));
        let result = work(&engine).now_or_never();
        *self = engine.with(std::mem::take);
        result.unwrap_or_else(|| {
            Err(JobOutcome::Deferred(
                "the Docker Engine does not respond".to_owned(),
            ))
        })
    }

    /// Returns whether an action concerns a hung container or volume.
    fn hangs(&self, action: &TaskAction, plan: Option<&ContainerPlan>) -> bool {
        let mut volumes = plan.iter().flat_map(|plan| &plan.volumes);
        let mut containers = self.hung.iter().filter_map(|id| self.container(id));
        volumes.any(|volume| self.hung.contains(&volume.name))
            || containers.any(|container| container.task == action.task())
    }
}
